use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use svcnet_model::types::PodCidr;
use tempfile::TempDir;

use super::*;

fn attachment(n: u8) -> Attachment {
    Attachment::new(&format!("c{n}"), "eth0").unwrap()
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn cidrs() -> Vec<PodCidr> {
    vec![
        "10.244.1.0/28".parse().unwrap(),
        "fd00:10:244:1::/64".parse().unwrap(),
    ]
}

fn sets() -> Vec<RangeSet> {
    cidrs().into_iter().map(RangeSet::whole).collect()
}

fn reserve_with(ipam: &mut Ipam, n: u8, runtime: &RuntimeConfig) -> Result<Lease, Error> {
    let request = AddressRequest {
        attachment: &attachment(n),
        network: "svcnet",
        netns: Path::new("/run/netns/x"),
        pod: None,
        runtime,
        unpinned: false,
    };
    let (lease, unsynced) = ipam.reserve(&request, &sets())?;
    unsynced.sync()?;
    Ok(lease)
}

fn reserve(ipam: &mut Ipam, n: u8) -> Result<Lease, Error> {
    reserve_with(ipam, n, &RuntimeConfig::default())
}

fn reserve_addresses(ipam: &mut Ipam, n: u8, ips: &[&str]) -> Result<Vec<IpAddr>, Error> {
    let runtime = RuntimeConfig {
        ips: ips.iter().copied().map(ip).collect(),
        ..RuntimeConfig::default()
    };
    Ok(reserve_with(ipam, n, &runtime)?.addresses)
}

#[test]
fn addresses_are_reused_after_all_others() {
    let dir = TempDir::new().unwrap();
    let mut ipam = Ipam::open(dir.path()).unwrap();

    let first = reserve(&mut ipam, 0).unwrap();
    assert_eq!(first.addresses[0], ip("10.244.1.2"));
    assert_eq!(first.addresses[1], ip("fd00:10:244:1::2"));

    for n in 3..15 {
        ipam.release(&attachment(0)).unwrap();
        drop(ipam);
        ipam = Ipam::open(dir.path()).unwrap();
        assert_eq!(
            reserve(&mut ipam, 0).unwrap().addresses[0],
            IpAddr::from([10, 244, 1, n])
        );
    }

    ipam.release(&attachment(0)).unwrap();
    assert_eq!(reserve(&mut ipam, 0).unwrap().addresses[0], ip("10.244.1.2"));
}

#[test]
fn a_second_reservation_keeps_the_first() {
    let dir = TempDir::new().unwrap();
    let mut ipam = Ipam::open(dir.path()).unwrap();

    let first = reserve(&mut ipam, 1).unwrap();
    let second = reserve_with(&mut ipam, 1, &RuntimeConfig::default()).unwrap();
    assert_eq!(second, first);

    assert!(ipam.release(&attachment(1)).unwrap().is_some());
    assert!(ipam.release(&attachment(1)).unwrap().is_none());
}

#[test]
fn exhaustion_is_reported_like_host_local() {
    let dir = TempDir::new().unwrap();
    let mut ipam = Ipam::open(dir.path()).unwrap();
    for n in 0..13 {
        reserve(&mut ipam, n).unwrap();
    }

    let error = reserve(&mut ipam, 13).unwrap_err().to_string();
    let expected =
        "failed to allocate for range 0: no IP addresses available in range set: 10.244.1.1-10.244.1.14";
    assert_eq!(error, expected);

    ipam.release(&attachment(7)).unwrap();
    assert_eq!(reserve(&mut ipam, 13).unwrap().addresses[0], ip("10.244.1.9"));
}

#[test]
fn requested_addresses() {
    let dir = TempDir::new().unwrap();
    let mut ipam = Ipam::open(dir.path()).unwrap();

    assert_eq!(
        reserve_addresses(&mut ipam, 1, &["10.244.1.9"]).unwrap(),
        ["10.244.1.9", "fd00:10:244:1::2"].map(ip)
    );
    assert_eq!(
        reserve_addresses(&mut ipam, 2, &["fd00:10:244:1::77", "10.244.1.10"]).unwrap(),
        ["10.244.1.10", "fd00:10:244:1::77"].map(ip)
    );

    let taken = "failed to allocate for range 0: requested IP address 10.244.1.9 is not available in \
                 range set 10.244.1.1-10.244.1.14: allocated to eth0 of container c1";
    assert_eq!(
        reserve_addresses(&mut ipam, 3, &["10.244.1.9"])
            .unwrap_err()
            .to_string(),
        taken
    );

    for (requested, unallocated) in [
        (&["10.9.9.9"][..], "10.9.9.9"),
        (&["10.244.1.1"], "10.244.1.1"),
        (&["10.244.1.12", "10.244.1.13"], "10.244.1.13"),
    ] {
        assert_eq!(
            reserve_addresses(&mut ipam, 3, requested)
                .unwrap_err()
                .to_string(),
            format!("failed to allocate all requested IPs: {unallocated}")
        );
    }
    assert_eq!(ipam.leases().count(), 2, "a refused request reserves nothing");

    // Automatic allocation skips a requested address after its release.
    ipam.release(&attachment(2)).unwrap();
    assert_ne!(reserve(&mut ipam, 4).unwrap().addresses[0], ip("10.244.1.10"));
}

#[test]
fn the_address_that_was_free_for_longest_comes_first() {
    let dir = TempDir::new().unwrap();
    let mut ipam = Ipam::open(dir.path()).unwrap();
    for n in 0..13 {
        reserve(&mut ipam, n).unwrap();
    }

    for n in [7, 3, 9] {
        ipam.release(&attachment(n)).unwrap();
    }

    let mut assigned = Vec::new();
    for n in [20, 21, 22] {
        assigned.push(reserve(&mut ipam, n).unwrap().addresses[0]);
    }
    assert_eq!(assigned, ["10.244.1.9", "10.244.1.5", "10.244.1.11"].map(ip));
    assert!(ipam.check_free(&sets()).is_err());
}

#[test]
fn a_lease_of_an_older_version_is_read() {
    let dir = TempDir::new().unwrap();
    let mut ipam = Ipam::open(dir.path()).unwrap();
    reserve(&mut ipam, 1).unwrap();
    drop(ipam);

    let old = r#"{
        "serial": 1,
        "attachment": { "container": "c1", "ifname": "eth0" },
        "addresses": ["10.244.1.2"],
        "netns": "/run/netns/x"
    }"#;
    fs::write(dir.path().join("leases/c1@eth0"), old).unwrap();

    let ipam = Ipam::open(dir.path()).unwrap();
    let lease = ipam.get(&attachment(1)).unwrap();
    assert_eq!(lease.network, "svcnet");
    assert_eq!(lease.runtime, RuntimeConfig::default());
}

#[test]
fn leases_are_locked_and_unreadable_ones_are_reported() {
    let dir = TempDir::new().unwrap();
    let ipam = Ipam::open(dir.path()).unwrap();
    assert!(matches!(Ipam::open(dir.path()), Err(Error::Locked(_))));
    drop(ipam);

    fs::write(dir.path().join("leases").join(LAST), "{").unwrap();
    drop(Ipam::open(dir.path()).unwrap());

    fs::write(dir.path().join("leases/c9@eth0"), "{").unwrap();
    let ipam = Ipam::open(dir.path()).unwrap();
    assert_eq!(ipam.damaged().collect::<Vec<_>>(), [&attachment(9)]);
    assert_eq!(ipam.leases().count(), 0);
}

/// A power failure may empty a lease that was not synced, and terminates its container.
#[test]
fn empty_leases_are_deleted() {
    let dir = TempDir::new().unwrap();
    let mut ipam = Ipam::open(dir.path()).unwrap();
    let kept = reserve(&mut ipam, 0).unwrap();
    let lost = reserve(&mut ipam, 1).unwrap();
    drop(ipam);

    for name in [file_name(&lost.attachment).as_str(), LAST] {
        File::create(dir.path().join("leases").join(name)).unwrap();
    }

    let mut ipam = Ipam::open(dir.path()).unwrap();
    assert_eq!(ipam.leases().collect::<Vec<_>>(), [&kept]);
    assert_eq!(reserve(&mut ipam, 1).unwrap().addresses, lost.addresses);

    drop(ipam);
    assert_eq!(Ipam::open(dir.path()).unwrap().leases().count(), 2);
}

/// The process is killed between writing a lease and syncing it.
#[test]
fn a_lease_that_was_not_synced_can_be_synced_by_the_next_process() {
    let dir = TempDir::new().unwrap();
    let runtime = RuntimeConfig::default();
    let attachment = attachment(0);
    let request = AddressRequest {
        attachment: &attachment,
        network: "svcnet",
        netns: Path::new("/run/netns/x"),
        pod: None,
        runtime: &runtime,
        unpinned: false,
    };

    let mut ipam = Ipam::open(dir.path()).unwrap();
    let (reserved, unsynced) = ipam.reserve(&request, &sets()).unwrap();
    drop(ipam);
    drop(unsynced);

    let mut ipam = Ipam::open(dir.path()).unwrap();
    let (second, unsynced) = ipam.reserve(&request, &sets()).unwrap();
    assert_eq!(second, reserved);
    unsynced.sync().unwrap();
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Reserve(u8),
    Release(u8),
    /// The process is killed after it has written this many bytes of a container's lease.
    KilledWriting(u8, usize),
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..20u8).prop_map(Step::Reserve),
        3 => (0..20u8).prop_map(Step::Release),
        1 => (0..20u8, 0..200usize).prop_map(|(n, bytes)| Step::KilledWriting(n, bytes)),
        1 => Just(Step::Restart),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Compares with a model: no address is assigned twice, none is lost, and none is reused immediately,
    /// whenever the process is killed.
    #[test]
    fn no_address_is_assigned_twice(steps in prop::collection::vec(step(), 1..60)) {
        let dir = TempDir::new().unwrap();
        let mut ipam = Ipam::open(dir.path()).unwrap();
        let mut model: BTreeMap<u8, Vec<IpAddr>> = BTreeMap::new();
        let mut assigned: BTreeSet<IpAddr> = BTreeSet::new();
        let mut last_assigned = None;
        // Tracked only since the last start, because the order of earlier releases is not stored.
        let mut last_released = None;

        for step in steps {
            match step {
                Step::Reserve(n) => match reserve(&mut ipam, n) {
                    Ok(lease) => {
                        if let Some(existing) = model.get(&n) {
                            prop_assert_eq!(existing, &lease.addresses);
                            continue;
                        }

                        let v4 = lease.addresses[0];
                        prop_assert!(!model.values().any(|a| a.contains(&v4)));
                        // Reused immediately, also across restarts, only after all have been used once.
                        prop_assert!(last_assigned != Some(v4) || assigned.len() == 13);
                        // Reused right after its release only if no other is free.
                        prop_assert!(last_released != Some(v4) || model.len() == 12);

                        assigned.insert(v4);
                        last_assigned = Some(v4);
                        model.insert(n, lease.addresses);
                    }
                    Err(error) => {
                        let exhausted = matches!(error, Error::Exhausted { .. });
                        prop_assert!(exhausted);
                        prop_assert_eq!(model.len(), 13);
                    }
                },

                Step::Release(n) => {
                    let released = ipam.release(&attachment(n)).unwrap().map(|l| l.addresses);
                    last_released = released.as_ref().map(|a| a[0]).or(last_released);
                    prop_assert_eq!(released, model.remove(&n));
                }

                Step::KilledWriting(n, bytes) => {
                    drop(ipam);
                    let encoded = serde_json::to_vec(&Lease {
                        serial: 1 << 40,
                        attachment: attachment(n),
                        addresses: vec!["10.244.1.2".parse().unwrap()],
                        netns: "/run/netns/x".into(),
                        pod: None,
                        network: default_network(),
                        runtime: RuntimeConfig::default(),
                        unpinned: false,
                    }).unwrap();

                    let temp_path = dir.path().join(format!("leases/.{}", file_name(&attachment(n))));
                    fs::write(temp_path, &encoded[..bytes.min(encoded.len())]).unwrap();
                    ipam = Ipam::open(dir.path()).unwrap();
                    last_released = None;
                }

                Step::Restart => {
                    drop(ipam);
                    last_released = None;
                    ipam = Ipam::open(dir.path()).unwrap();
                }
            }

            let mut observed: Vec<_> = ipam.leases().map(|l| l.addresses.clone()).collect();
            let mut expected: Vec<_> = model.values().cloned().collect();
            observed.sort();
            expected.sort();
            prop_assert_eq!(observed, expected);
        }
    }
}

//! ClusterNetworkPolicies in the kernel's tables, and the addresses of their domains.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use serde_json::{Value, json};
use svcnet_model::connection_policy::ConnectionPolicy as _;
use svcnet_model::domain_policy::{DomainPolicy as _, ResolvedName};
use svcnet_model::types::Protocol;
use svcnet_netlink::netns::NetNs;
use svcnet_policy::attach::AttachError;
use svcnet_policy::domains::allowed_lookups;
use svcnet_policy::tiers::PolicyUpdate;
use svcnet_poll::wait_until;
use svcnet_runtime::Change;

use crate::{
    Cluster, RunningRole, attachment, base_chain_count, cluster, is_in_set, namespace, nft_list, object, pod,
    run_successfully, table_handle,
};

const WEB: &str = "10.0.0.1";
const DOMAIN_SET: &str = "domains/example.test";

fn allowlist() -> Value {
    json!({
        "metadata": {"name": "allowlist"},
        "spec": {
            "tier": "Admin",
            "priority": 1,
            "subject": {"pods": {"podSelector": {"matchLabels": {"app": "web"}}}},
            "ingress": [{
                "name": "a \"quoted\" name",
                "action": "Pass",
                "from": [{"namespaces": {}}],
                "protocols": [{"destinationNamedPort": "http"}],
            }],
            "egress": [
                {
                    "action": "Accept",
                    "to": [{"domainNames": ["*.example.test"]}],
                    "protocols": [{"tcp": {"destinationPort": {"number": 443}}}],
                },
                {"action": "Deny", "to": [{"nodes": {}}, {"networks": ["0.0.0.0/0", "::/0"]}]},
            ],
        },
    })
}

fn cluster_with_allowlist() -> Cluster {
    Cluster {
        policies: Vec::new(),
        cluster_policies: vec![allowlist()],
        ..cluster()
    }
}

/// Resolves a name below `example.test` as the DNS server does.
fn resolve(ns: &NetNs, running: &RunningRole, address: &str) {
    let client: IpAddr = WEB.parse().unwrap();
    let addresses = vec![address.parse().unwrap()];
    let resolved = ResolvedName::new(
        client,
        "www.example.test".to_string(),
        addresses,
        Duration::from_secs(600),
    );

    let domains = &running.domains;
    assert!(domains.applies_to(client));
    assert!(!domains.try_allow(&resolved));
    ns.run(|| domains.allow(&resolved)).unwrap();
}

fn is_granted(ns: &NetNs, address: &str) -> bool {
    is_in_set(ns, DOMAIN_SET, &format!("{WEB} . {address}"))
}

#[test]
fn the_tiers_survive_a_restart_and_a_reload_and_leave_nothing_behind() {
    let ns = namespace();
    let run_dir = tempfile::tempdir().unwrap();
    let cluster = cluster_with_allowlist();
    let running = RunningRole::start_in(&ns, run_dir.path()).with_objects(&cluster);
    resolve(&ns, &running, "192.0.2.1");

    let text = run_successfully(
        &ns,
        "nft list table ip svcnet-policy && nft -j list ruleset > /dev/null",
    );
    for line in [
        "10.0.0.1 : jump admin-out/allowlist",
        "goto ingress-passed comment \"a _quoted_ name: Pass from all pods in any namespace, tcp http\"",
        "ct label set",
        "10.96.0.10 . udp . 53",
        "type filter hook input",
    ] {
        assert!(text.contains(line), "{line}\n{text}");
    }

    // The next process keeps the exemption of a relay that its proxy has not opened yet.
    running
        .evaluator
        .set_relay("0.0.0.0:30080".parse().unwrap(), Protocol::Tcp, true);
    wait_until("the relay is exempt", || is_in_set(&ns, "exempt-ports", "30080"));

    let first = table_handle(&ns);
    drop(running);
    let running = RunningRole::start_in(&ns, run_dir.path()).with_objects(&cluster);
    assert_eq!(table_handle(&ns), first, "intact tables are not rebuilt");
    run_successfully(
        &ns,
        "saved=$(nft list ruleset) && printf 'flush ruleset\\n%s\\n' \"$saved\" | nft -f -",
    );

    running
        .cluster_policies
        .blocking_send(PolicyUpdate::Changed(Change::Delete(object(&allowlist()))))
        .unwrap();
    wait_until("nothing of the policy is left", || {
        let text = nft_list(&ns, "table ip svcnet-policy");
        !["subjects", "domain", "input", "exempt"]
            .iter()
            .any(|word| text.contains(word))
            && text.contains("egress-pods")
            && base_chain_count(&text) == 0
    });
}

#[test]
fn resolved_addresses_survive_restarts_and_rebuilds() {
    let ns = namespace();
    let run_dir = tempfile::tempdir().unwrap();
    let mut cluster = cluster_with_allowlist();
    let running = RunningRole::start_in(&ns, run_dir.path()).with_objects(&cluster);

    resolve(&ns, &running, "192.0.2.1");
    resolve(&ns, &running, "2001:db8::1");
    assert!(is_granted(&ns, "192.0.2.1"));
    assert!(nft_list(&ns, "table ip6 svcnet-policy").contains("fd00::1 . 2001:db8::1"));
    assert!(!running.domains.applies_to("10.0.1.1".parse().unwrap()));

    // The next process serves lookups before it has its lists, and then rebuilds the tables.
    drop(running);
    let running = RunningRole::start_in(&ns, run_dir.path());
    resolve(&ns, &running, "192.0.2.2");

    let first = table_handle(&ns);
    cluster.cluster_policies[0]["spec"]["tier"] = json!("Baseline");
    let _running = running.with_objects(&cluster);
    assert_ne!(table_handle(&ns), first);
    assert!(is_granted(&ns, "192.0.2.1"));
    assert!(is_granted(&ns, "192.0.2.2"));

    run_successfully(&ns, "nft flush ruleset");
    wait_until("the addresses are restored", || is_granted(&ns, "192.0.2.1"));
}

#[test]
fn the_addresses_of_the_previous_process_make_room_first() {
    let ns = namespace();
    let run_dir = tempfile::tempdir().unwrap();
    let cluster = cluster_with_allowlist();
    let running = RunningRole::start_in(&ns, run_dir.path()).with_objects(&cluster);

    let addresses = (0..4096).map(|host| Ipv4Addr::from_bits(0xc612_0000 + host).into());
    let name = "www.example.test".to_string();
    let resolved = ResolvedName::new(
        WEB.parse().unwrap(),
        name,
        addresses.collect(),
        Duration::from_secs(600),
    );
    ns.run(|| running.domains.allow(&resolved)).unwrap();
    drop(running);

    // The next process learns of those addresses only after its first lookup.
    let running = RunningRole::start_in(&ns, run_dir.path());
    resolve(&ns, &running, "192.0.2.1");
    let running = running.with_objects(&cluster);
    resolve(&ns, &running, "192.0.2.2");
    assert!(is_granted(&ns, "192.0.2.1"));
}

#[test]
fn a_new_pod_is_a_subject_before_it_starts_and_inherits_no_address() {
    let ns = namespace();
    let run_dir = tempfile::tempdir().unwrap();
    let running = RunningRole::start_in(&ns, run_dir.path()).with_objects(&cluster_with_allowlist());
    running.attacher.restore(Vec::new());
    resolve(&ns, &running, "192.0.2.1");

    // The API still lists the pod `web` with this address.
    running.apply_pod(&pod("web2", &json!({"app": "web"}), &[], "n1"));
    running
        .attacher
        .attach(attachment("web2", Some("uid-web2"), WEB))
        .unwrap();
    assert!(is_in_set(&ns, "egress-subjects", WEB));
    assert!(!is_granted(&ns, "192.0.2.1"));

    running.attacher.detach("veth-web2");
    running.apply_pod(&pod("zoo", &json!({}), &[], "n1"));
    running
        .attacher
        .attach(attachment("zoo", Some("uid-zoo"), WEB))
        .unwrap();
    assert!(!is_in_set(&ns, "egress-subjects", WEB));
}

#[test]
fn no_pod_starts_while_the_policies_are_defined_but_unknown() {
    let ns = namespace();
    let running = RunningRole::start(&ns).with_objects(&cluster());
    running.attacher.restore(Vec::new());
    let updates = &running.cluster_policies;
    updates.blocking_send(PolicyUpdate::Unknown).unwrap();
    wait_until("the role has the update", || {
        updates.capacity() == updates.max_capacity()
    });

    let web = attachment("web", Some("uid-web"), WEB);
    assert_eq!(running.attacher.attach(web.clone()), Err(AttachError::NotListed));

    running.apply_pod(&pod("web2", &json!({"app": "web"}), &["10.0.0.3"], "n1"));
    wait_until("NetworkPolicies are still updated", || {
        is_in_set(&ns, "ingress-pods", "10.0.0.3")
    });

    let list = Change::Reset(vec![object(&allowlist())]);
    updates.blocking_send(PolicyUpdate::Changed(list)).unwrap();
    running.attacher.attach(web).unwrap();
    assert!(is_in_set(&ns, "egress-subjects", WEB));
}

#[test]
fn a_name_opens_neither_a_pod_nor_the_local_link() {
    let ns = namespace();
    let run_dir = tempfile::tempdir().unwrap();
    let mut cluster = cluster_with_allowlist();
    cluster.pods.push(pod("stray", &json!({}), &["10.1.0.1"], "n2"));
    let running = RunningRole::start_in(&ns, run_dir.path()).with_objects(&cluster);

    let addresses = [
        "10.0.1.9",
        "10.1.0.1",
        "169.254.1.1",
        "127.0.0.1",
        "fe80::1",
        "192.0.2.1",
    ];
    let addresses = Vec::from(addresses.map(|address| address.parse().unwrap()));
    let name = "www.example.test".to_string();
    let resolved = ResolvedName::new(WEB.parse().unwrap(), name, addresses, Duration::ZERO);
    ns.run(|| running.domains.allow(&resolved)).unwrap();

    let lookups = ns.run(allowed_lookups).unwrap().unwrap();
    let granted: Vec<String> = lookups.iter().map(|lookup| lookup.address.to_string()).collect();
    assert_eq!(granted, ["192.0.2.1"]);
}

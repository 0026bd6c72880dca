use svcnet_netlink::link::Kind;

use super::*;

fn link(name: &str) -> Link {
    Link {
        index: 2,
        name: name.to_string(),
        mac: Some([2, 0, 0, 0, 0, 1]),
        mtu: 1500,
        up: true,
        lower_up: true,
        loopback: false,
        no_arp: false,
        master: None,
        lower: None,
        peer_netns: None,
        kind: Kind::Device,
        port: None,
    }
}

fn unusable(link: &Link) -> SkipReason {
    usable_mac(link, &Config::default()).unwrap_err()
}

#[test]
fn links_that_cannot_be_used_have_a_reason() {
    let eth0 = link("eth0");
    assert!(usable_mac(&eth0, &Config::default()).is_ok());

    let lo = Link {
        loopback: true,
        ..link("lo")
    };
    assert_eq!(unusable(&lo), SkipReason::Loopback);

    let tun = Link {
        mac: None,
        ..link("tun0")
    };
    assert_eq!(unusable(&tun), SkipReason::NotEthernet);

    let without_arp = Link {
        no_arp: true,
        ..eth0.clone()
    };
    assert_eq!(unusable(&without_arp), SkipReason::NoArp);

    let bridge_port = Link {
        master: Some(7),
        ..eth0.clone()
    };
    assert_eq!(unusable(&bridge_port), SkipReason::Enslaved);

    let without_carrier = Link {
        lower_up: false,
        ..eth0
    };
    assert_eq!(unusable(&without_carrier), SkipReason::Down);

    for name in ["svcnet0", "svcnet.1", "veth1a2b", "docker0", "cni0"] {
        assert_eq!(unusable(&link(name)), SkipReason::Excluded, "{name}");
    }
}

#[test]
fn configured_interfaces_are_the_only_ones() {
    let config = Config {
        interfaces: vec!["veth*".parse().unwrap()],
        ..Config::default()
    };
    let found = announcing_links(&[link("eth0"), link("veth7")], &config);

    assert_eq!(
        found.iter().map(|c| c.name.as_str()).collect::<Vec<_>>(),
        ["veth7"]
    );
    assert_eq!(
        selected(&found, &Links::Named(["eth0".to_string()].into())).count(),
        0
    );
}

fn other_link(name: &str) -> Link {
    Link {
        index: 9,
        ..link(name)
    }
}

/// Whether a change of the link affects a node that announces on eth0.
fn is_affected(kind: ChangeKind, changed: Link) -> bool {
    affects_eth0(&Event::Link(kind, Box::new(changed)))
}

fn affects_eth0(event: &Event) -> bool {
    let config = Config::default();
    let known = announcing_links(&[link("eth0")], &config);
    affects(event, &known, &config)
}

#[test]
fn only_changes_of_usable_links_matter() {
    assert!(!is_affected(ChangeKind::Set, link("eth0")));
    assert!(is_affected(ChangeKind::Deleted, link("eth0")));
    assert!(is_affected(ChangeKind::Set, link("renamed")));

    let down = Link {
        up: false,
        ..link("eth0")
    };
    assert!(is_affected(ChangeKind::Set, down));

    let another_mac = Link {
        mac: Some([2, 0, 0, 0, 0, 9]),
        ..link("eth0")
    };
    assert!(is_affected(ChangeKind::Set, another_mac));
    assert!(is_affected(ChangeKind::Set, other_link("eth1")));

    // Links of pods never matter.
    assert!(!is_affected(ChangeKind::Set, other_link("veth0123456789")));
    assert!(!is_affected(ChangeKind::Deleted, other_link("veth0123456789")));

    assert!(affects_eth0(&Event::Lost));
}

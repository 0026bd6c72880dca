use ipnet::IpNet;

use super::*;
use crate::scheduler::Scheduler;

fn at(text: &str, protocol: Protocol) -> Virtual {
    let at: SocketAddr = text.parse().unwrap();
    Virtual {
        ip: at.ip(),
        protocol: protocol.number(),
        port: at.port(),
    }
}

fn endpoint(at: &str, local: bool) -> Endpoint {
    Endpoint {
        at: at.parse().unwrap(),
        local,
        weight: 1,
    }
}

fn local() -> Endpoint {
    endpoint("10.244.0.1:80", true)
}

fn remote() -> Endpoint {
    endpoint("10.244.1.1:80", false)
}

fn balance(endpoints: &[Endpoint]) -> Action {
    Action::Balance(endpoints.to_vec())
}

fn frontend(action: Action, outside: Option<Action>) -> Frontend {
    Frontend {
        key: FrontendKey::Address {
            ip: "203.0.113.7".parse().unwrap(),
            protocol: Protocol::Tcp,
            port: 80,
        },
        name: "a/b".into(),
        action,
        outside,
        scheduler: Scheduler::Sh,
        affinity_seconds: Some(60),
        masquerade: Masquerade::OwnOnly,
        inside: false,
        sources: None,
        draining: Box::default(),
    }
}

fn tcp_service(frontend: &Frontend) -> DesiredService {
    desired_service(at("203.0.113.7:80", Protocol::Tcp), frontend, &Host::default())
}

fn endpoints_of(desired: &DesiredService) -> Vec<SocketAddr> {
    desired.destinations.keys().copied().collect()
}

fn lists(desired: &DesiredService) -> Vec<List> {
    desired
        .element_keys
        .iter()
        .filter_map(|element_key| match element_key {
            ElementKey::Frontend(list, _) => Some(*list),
            _ => None,
        })
        .collect()
}

#[test]
fn policy_local_uses_local_endpoints_if_there_are_any() {
    let with_local = tcp_service(&frontend(
        balance(&[local(), remote()]),
        Some(balance(&[local()])),
    ));
    assert_eq!(endpoints_of(&with_local), [local().at]);
    assert_eq!(lists(&with_local), [List::Frontends]);

    let without_local = tcp_service(&frontend(balance(&[remote()]), Some(Action::Drop)));
    assert_eq!(
        endpoints_of(&without_local),
        [remote().at],
        "pods and this node still reach the endpoint"
    );
    assert_eq!(lists(&without_local), [List::Frontends, List::DroppedOutside]);
}

#[test]
fn frontends_without_endpoints_refuse_and_those_without_local_ones_drop() {
    assert_eq!(
        lists(&tcp_service(&frontend(Action::Reject, None))),
        [List::Frontends, List::Refused]
    );
    assert_eq!(
        lists(&tcp_service(&frontend(Action::Drop, None))),
        [List::Frontends, List::Dropped]
    );
}

#[test]
fn affinity_uses_the_full_client_address() {
    let v4 = tcp_service(&frontend(balance(&[local()]), None));
    assert_eq!(
        v4.persistence,
        Some(Persistence {
            seconds: 60,
            prefix: 32
        })
    );

    let at = at("[fd00::1]:80", Protocol::Tcp);
    let v6 = desired_service(
        at,
        &frontend(balance(&[endpoint("[fd00::2]:80", true)]), None),
        &Host::default(),
    );
    assert_eq!(
        v6.persistence,
        Some(Persistence {
            seconds: 60,
            prefix: 128
        })
    );
    assert!(
        v6.element_keys
            .contains(&ElementKey::Hairpin("fd00::2".parse().unwrap()))
    );
}

#[test]
fn a_node_port_is_a_virtual_service_on_each_node_address() {
    let ips = ["10.0.0.1", "172.30.0.11", "fd00::11"].map(|ip| ip.parse().unwrap());
    let host = Host {
        node_ports_on: ips.into(),
        ..Host::default()
    };
    let key = FrontendKey::NodePort {
        family: Family::Ip,
        protocol: Protocol::Udp,
        port: 30053,
    };
    let expected = ["10.0.0.1:30053", "172.30.0.11:30053"].map(|text| at(text, Protocol::Udp));

    assert_eq!(virtuals(key, &host), expected);
    assert_eq!(
        frontend_of(expected[0], &host, |existing| *existing == key),
        Some(key)
    );

    let elsewhere = at("10.0.0.9:30053", Protocol::Udp);
    assert_eq!(frontend_of(elsewhere, &host, |existing| *existing == key), None);
}

fn cidr(text: &str) -> IpNet {
    text.parse().unwrap()
}

/// The networks that the tables allow for a frontend with this source range.
fn allowed_sources(range: IpNet, host: &Host) -> Vec<IpNet> {
    let frontend = Frontend {
        sources: Some([range].into()),
        ..frontend(balance(&[local()]), None)
    };

    desired_service(at("203.0.113.7:80", Protocol::Tcp), &frontend, host)
        .element_keys
        .into_iter()
        .filter_map(|element_key| match element_key {
            ElementKey::Source(_, net) => Some(net),
            _ => None,
        })
        .collect()
}

#[test]
fn source_ranges_that_contain_the_node_admit_its_own_connections() {
    let host = Host {
        node: ["172.30.0.11".parse().unwrap(), "fd00:30::11".parse().unwrap()].into(),
        ..Host::default()
    };

    let without_node = cidr("10.0.0.0/8");
    assert_eq!(allowed_sources(without_node, &host), [without_node]);

    let with_node = cidr("172.30.0.0/24");
    assert_eq!(
        allowed_sources(with_node, &host),
        [with_node, cidr("203.0.113.7/32")]
    );

    // One range that covers both: nf_tables rejects overlapping ones.
    let everything = cidr("0.0.0.0/0");
    assert_eq!(allowed_sources(everything, &host), [everything]);
}

fn udp_frontend(scheduler: Scheduler) -> Frontend {
    Frontend {
        key: FrontendKey::Address {
            ip: "203.0.113.7".parse().unwrap(),
            protocol: Protocol::Udp,
            port: 80,
        },
        scheduler,
        draining: [remote()].into(),
        ..frontend(balance(&[local()]), None)
    }
}

fn udp_service(frontend: &Frontend) -> DesiredService {
    desired_service(at("203.0.113.7:80", Protocol::Udp), frontend, &Host::default())
}

#[test]
fn draining_destinations_have_weight_zero() {
    let weights: Vec<u32> = udp_service(&udp_frontend(Scheduler::Rr))
        .destinations
        .into_values()
        .collect();
    assert_eq!(weights, [1, 0]);

    let weights: Vec<u32> = udp_service(&udp_frontend(Scheduler::Dh))
        .destinations
        .into_values()
        .collect();
    assert_eq!(
        weights,
        [1],
        "dh would send new connections to a draining endpoint"
    );
}

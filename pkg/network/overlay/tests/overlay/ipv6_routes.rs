//! IPv6 routes whose gateway already has a route over another link.

use std::sync::Arc;

use k8s_openapi::api::core::v1::NodeAddress;
use svcnet_netlink::route::{PROTOCOL_SVCNET, RouteFilter};
use svcnet_overlay::Mode;
use svcnet_overlay::observe::Links;
use svcnet_poll::wait_until;
use svcnet_runtime::Change;

use crate::kernel::dual_stack_node;
use crate::world::{Machine, OverlayThread, connect, pings};

fn assert_peer_is_reached_despite(existing_route: &str) {
    let mut a = Machine::new("a");
    let mut b = Machine::new("b");
    connect(&mut a, "eth0", &mut b, "eth0", None, None);
    a.add_address("eth0", "172.30.0.11/24");
    b.add_address("eth0", "172.30.0.12/24");
    assert!(a.run(&format!("ip -6 route add {existing_route}")).success);

    let nodes = vec![
        dual_stack_node(1, "172.30.0.11"),
        dual_stack_node(2, "172.30.0.12"),
    ];
    let running = [OverlayThread::start(&a.ns, 1), OverlayThread::start(&b.ns, 2)];
    for overlay in &running {
        overlay.send(Change::Reset(nodes.clone()));
    }

    wait_until("the overlay is ready", || running[0].is_ready());
    wait_until("node to node", || pings(&a, "fd00:10:244:2::"));
    let routes = a.run("ip -6 route show root fd00:10:244:2::/64").stdout;
    assert!(
        routes.starts_with("fd00:10:244:2::/64 via fd00:10:244:2:: dev svcnet.1"),
        "{routes}"
    );
    assert_eq!(routes.lines().count(), 1, "{routes}");
}

#[test]
fn a_route_of_the_host_may_cover_the_pod_networks() {
    assert_peer_is_reached_despite("fd00::/8 via fe80::1 dev eth0");
}

#[test]
fn vxlan_replaces_the_route_of_another_mode() {
    assert_peer_is_reached_despite(&format!(
        "fd00:10:244:2::/64 via fe80::1 dev eth0 onlink proto {PROTOCOL_SVCNET}"
    ));
}

/// As with Ethernet and Wi-Fi in one LAN, where the overlay uses the link with the higher metric.
#[test]
fn a_direct_route_may_have_a_gateway_that_another_link_reaches_too() {
    let mut a = Machine::new("a");
    let mut b = Machine::new("b");
    connect(&mut a, "eth0", &mut b, "eth0", None, None);
    connect(&mut a, "eth1", &mut b, "eth1", None, None);
    a.add_address("eth0", "172.30.0.11/24");
    a.add_address("eth0", "2001:db8::11/64");
    a.add_address("eth1", "2001:db8::21/128");
    assert!(a.run("ip route add 2001:db8::/64 dev eth1 metric 100").success);
    assert!(a.run("ip route add default via 172.30.0.1").success);

    let nodes = [1, 2].map(|number| {
        let mut node = Arc::unwrap_or_clone(dual_stack_node(number, &format!("172.30.0.1{number}")));
        let addresses = node.status.as_mut().unwrap().addresses.as_mut().unwrap();
        addresses.push(NodeAddress {
            type_: "InternalIP".to_string(),
            address: format!("2001:db8::1{number}"),
        });
        Arc::new(node)
    });
    let overlay = OverlayThread::start_in(&a.ns, 1, Mode::Direct);
    overlay.send(Change::Reset(nodes.to_vec()));
    wait_until("the overlay is ready", || overlay.is_ready());

    let routes = a.run("ip -6 route show fd00:10:244:2::/64").stdout;
    assert!(routes.contains("via 2001:db8::12 dev eth0"), "{routes}");

    // The overlay recognizes the route, so it does not replace it at every sync.
    let rt = &mut a.rt;
    let links = Links {
        vxlan: None,
        underlay: rt.link("eth0").unwrap().unwrap().index,
        bridge: None,
        wireguard: [None; 3],
    };
    let filter = RouteFilter {
        protocol: Some(PROTOCOL_SVCNET),
        link: Some(links.underlay),
    };
    let found = rt.routes(filter).unwrap();
    assert_eq!(
        found.iter().filter_map(|route| links.entry(route)).count(),
        2,
        "{found:?}"
    );
}

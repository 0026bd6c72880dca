//! IPv6 routes over VXLAN, whose gateway already has a route over another link.

use svcnet_netlink::route::PROTOCOL_SVCNET;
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

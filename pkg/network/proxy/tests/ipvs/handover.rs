//! Nftables mode takes over from IPVS, and open connections survive.

use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use serde_json::json;
use svcnet_proxy::ipvs::{self, Drained, LINK};
use svcnet_proxy::{FrontendKey, Nftables, Protocol};

use crate::world::{
    self, A, B, C, Server, TIMEOUT, World, connect, connect_udp, request, request_on, request_udp, service,
    with_node_ports,
};
use crate::{NODE_PORT, VIP, backend, listing, reached_endpoints, web, weights};

/// A world with a Service that also has a node port, and open connections to it from outside, a pod and the
/// node.
struct Handover {
    world: World,
    open: Vec<Connection>,
}

struct Connection {
    stream: TcpStream,
    server: Server,
}

impl Handover {
    fn new() -> Self {
        let mut world = web(&[A, B, C]);
        world.apply_service(service(
            "web",
            "10.96.1.1",
            with_node_ports(json!({ "type": "NodePort" })),
        ));

        let from = [
            (&world.client, VIP),
            (&world.client, NODE_PORT),
            (&world.a, VIP),
            (&world.node, VIP),
        ];
        let open = from.map(|(from, to)| {
            let mut stream = connect(from, to, TIMEOUT).unwrap();
            let server = request_on(&mut stream).unwrap().server;
            Connection { stream, server }
        });
        Self {
            world,
            open: open.into(),
        }
    }

    fn switch_to_nftables(&mut self) {
        let services = world::settings().service_cidrs;
        let backend = self
            .world
            .node
            .run(|| Nftables::open(&world::pod_networks(), &services).unwrap())
            .unwrap();
        self.world.switch(Box::new(backend));
    }

    fn drain_ipvs(&self) -> Drained {
        self.world.node.run(|| ipvs::drain().unwrap()).unwrap().drained
    }

    fn assert_connections_survive(&mut self) {
        for Connection { stream, server } in &mut self.open {
            assert_eq!(
                request_on(stream).unwrap().server,
                *server,
                "the connection survives"
            );
        }
    }
}

#[test]
#[ignore = "needs IPVS: test/vm/run ipvs-kernel"]
fn nftables_takes_over_and_open_connections_go_on() {
    let mut handover = Handover::new();
    let listener = handover
        .world
        .node
        .run(|| TcpListener::bind("0.0.0.0:2222").unwrap())
        .unwrap();
    let udp_client = connect_udp(&handover.world.client, VIP);
    request_udp(&udp_client, TIMEOUT).unwrap();

    handover.switch_to_nftables();
    for _ in 0..2 {
        assert_eq!(
            handover.drain_ipvs(),
            Drained::Pending(2),
            "{}",
            listing(&handover.world)
        );
        handover.assert_connections_survive();
    }

    let keys: Vec<FrontendKey> = handover.world.engine().desired().map(|f| f.key).collect();
    let world = &handover.world;
    world
        .node
        .run(|| svcnet_proxy::nftables::forget(keys.iter().copied()).unwrap())
        .unwrap();
    assert!(
        weights(world, VIP, Protocol::Tcp)
            .iter()
            .all(|(_, weight)| *weight == 0)
    );
    assert!(
        weights(world, VIP, Protocol::Udp).is_empty(),
        "UDP has no connections to keep"
    );
    request_udp(&udp_client, TIMEOUT).unwrap();

    for from in [&world.client, &world.a, &world.node] {
        request(from, VIP).unwrap();
        request(from, NODE_PORT).unwrap();
        let error = connect(from, "10.96.1.1:2222", TIMEOUT).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "a port of the host");
    }
    drop(listener);
}

#[test]
#[ignore = "needs IPVS: test/vm/run ipvs-kernel"]
fn connections_taken_over_by_nftables_return_or_end() {
    let mut handover = Handover::new();
    handover.switch_to_nftables();
    assert_eq!(handover.drain_ipvs(), Drained::Pending(2));

    let previous = handover.world.node.run(backend).unwrap();
    handover.world.switch(previous);
    assert!(
        handover
            .world
            .node
            .run(|| svcnet_proxy::nftables::cleanup().unwrap())
            .unwrap()
    );
    assert!(
        weights(&handover.world, VIP, Protocol::Tcp)
            .iter()
            .all(|(_, weight)| *weight == 1)
    );
    handover.assert_connections_survive();
    assert_eq!(
        reached_endpoints(&handover.world.client, VIP),
        [Server::A, Server::B, Server::C]
    );

    handover.switch_to_nftables();
    assert_eq!(handover.drain_ipvs(), Drained::Pending(2));

    // Closed by a reset, which the kernel soon forgets.
    for Connection { stream, .. } in handover.open.drain(..) {
        let linger = socket2::SockRef::from(&stream);
        linger.set_linger(Some(Duration::ZERO)).unwrap();
    }

    let deadline = Instant::now() + 4 * TIMEOUT;
    while handover.drain_ipvs() != Drained::Done {
        assert!(Instant::now() < deadline, "{}", listing(&handover.world));
        std::thread::sleep(Duration::from_millis(500));
    }
    assert_eq!(handover.drain_ipvs(), Drained::Nothing);

    let world = &handover.world;
    let links = world::run(&world.node, "ip", &["-br", "link"]);
    assert!(!links.contains(LINK), "{links}");
    let tables = world::run(&world.node, "nft", &["list", "tables"]);
    assert!(!tables.contains("svcnet-ipvs"), "{tables}");
    request(&world.client, VIP).unwrap();
}

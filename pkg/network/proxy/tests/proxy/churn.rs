//! Clients connect without pause while endpoints change. One packet takes several map lookups, and must find
//! an entry even if the maps change between two of them.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};
use svcnet_netlink::netns::OwnedNetNs;

use crate::world::{self, B, NODE, Server, TIMEOUT, World, reached_endpoints, request_on, service, slice};

const VIP: &str = "10.96.1.1:80";
const ROUNDS: usize = 120;
/// A client's source ports, each used once: for a reused port, conntrack would repeat the earlier
/// connection's translation.
const PORTS: std::ops::Range<u16> = 1024..65_000;
/// Pause between a client's connections, so that its ports last.
const PAUSE: Duration = Duration::from_micros(500);

/// The endpoints of the Service in one round.
fn endpoints_in(round: usize) -> &'static [Server] {
    const ROTATION: [&[Server]; 6] = [
        &[Server::A],
        &[Server::A, Server::B],
        &[Server::B],
        &[Server::B, Server::C],
        &[Server::A, Server::B, Server::C],
        &[Server::C],
    ];
    ROTATION[round % ROTATION.len()]
}

fn slice_in(round: usize) -> Value {
    let addresses: Vec<&str> = endpoints_in(round)
        .iter()
        .map(|server| server.address())
        .collect();
    slice("web", &addresses)
}

/// Progress of the changes.
#[derive(Default)]
struct Progress {
    /// The last round whose changes may have reached the kernel.
    started: AtomicUsize,
    /// The last round whose changes are in the kernel.
    done: AtomicUsize,
    stopped: AtomicBool,
}

/// Opens connections one after another.
struct Client(JoinHandle<usize>);

impl Client {
    fn start(ns: &OwnedNetNs, progress: &Arc<Progress>) -> Self {
        let progress = progress.clone();
        // A thread stays in the network namespace it was created in.
        let spawned = ns.run(|| {
            let thread = std::thread::Builder::new().name(ns.name().to_string());
            thread.spawn(move || connect_until_stopped(&progress))
        });
        Self(spawned.unwrap().unwrap())
    }

    fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    /// Returns the number of connections made.
    fn join(self) -> usize {
        self.0.join().unwrap()
    }
}

fn connect_until_stopped(progress: &Progress) -> usize {
    let mut count = 0;
    for port in PORTS {
        if progress.stopped.load(Ordering::SeqCst) {
            break;
        }

        let oldest = progress.done.load(Ordering::SeqCst);
        let mut stream = match connect_from(port) {
            Ok(stream) => stream,
            // The port is taken by another process.
            Err(error) if error.kind() == ErrorKind::AddrInUse => continue,
            Err(error) => panic!("connection {count} from port {port}, in round {oldest}: {error}"),
        };

        let server = request_on(&mut stream).unwrap().server;
        let newest = progress.started.load(Ordering::SeqCst);
        assert!(
            (oldest..=newest).any(|round| endpoints_in(round).contains(&server)),
            "{server:?} answered in rounds {oldest} to {newest}, when it was not an endpoint"
        );

        // Close with a reset: a client has few ports, and TIME_WAIT would hold each for a minute.
        let no_linger = libc::linger {
            l_onoff: 1,
            l_linger: 0,
        };
        setsockopt(&stream, sockopt::Linger, &no_linger).unwrap();
        count += 1;
        drop(stream);
        std::thread::sleep(PAUSE);
    }
    count
}

fn connect_from(port: u16) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())?;
    let vip: SocketAddr = VIP.parse().unwrap();
    socket.connect_timeout(&vip.into(), TIMEOUT)?;

    let stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Changes a Service's endpoints under clients. All backends listen throughout, so a failed connection was
/// sent to a missing endpoint.
fn churn(mut after_round: impl FnMut(&mut World, usize)) -> World {
    let mut world = World::new();
    world.apply_service(web());
    world.apply_slice(slice_in(0));

    let progress = Arc::new(Progress::default());
    // Clients on the node, outside it, and on the endpoints, which may reach themselves while they are being
    // removed.
    world::ip(&world.client, &format!("route add 10.96.0.0/12 via {NODE}"));
    let sources = [&world.node, &world.client, &world.a, &world.b];
    let clients = sources.map(|ns| Client::start(ns, &progress));

    for round in 1..=ROUNDS {
        progress.started.store(round, Ordering::SeqCst);
        world.apply_slice(slice_in(round));
        progress.done.store(round, Ordering::SeqCst);
        after_round(&mut world, round);
        // A client has failed or run out of ports.
        if clients.iter().any(Client::is_finished) {
            break;
        }
    }

    progress.stopped.store(true, Ordering::SeqCst);
    for client in clients {
        assert!(client.join() > 0);
    }
    world
}

fn web() -> Value {
    service("web", "10.96.1.1", json!({}))
}

#[test]
fn no_connection_is_lost_while_endpoints_come_and_go() {
    let mut world = churn(|world, round| {
        if round % 100 == 0 {
            world.restart();
            let report = world.apply_all(vec![web()], vec![slice_in(round)]);
            assert_eq!(report.operations, 0);
        }
    });

    world.apply_slice(slice("web", &[B]));
    assert_eq!(
        reached_endpoints(&world.a, VIP),
        [Server::B],
        "removed endpoints get none"
    );
}

/// A change adds map entries before anything refers to them: a packet in flight still sees the old rules.
#[test]
fn slow_no_connection_is_lost_in_a_new_chain() {
    churn(|world, _| {
        // As in production, cleanup runs long after all packets that saw the old rules.
        std::thread::sleep(Duration::from_millis(2));
        world.collect_garbage();
    });
}

//! Connections between pods and from the LAN, in a lab with `--fast-path` and in one without.
//!
//! One thread drives both ends of a connection, so the kernel processes each packet within a system call and
//! nothing waits for a wake-up. Each figure is the best of many short, alternating batches.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::json;
use socket2::SockRef;
use svcnet_e2e::{Lab, wait_until};
use svcnet_netlink::netns::NetNs;

use crate::stats::{Spread, ratios, row};

const PORT: u16 = 7000;
/// The address of n1, at which connections from the LAN enter.
const ENTRY_NODE: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 11);
/// The node ports of the pod on the entry node, and of the one on the other node.
const NEAR_PORT: u16 = 30_001;
const FAR_PORT: u16 = 30_002;
const BATCHES: usize = 40;
const TRIPS: u32 = 500;
const CONNECTIONS: u32 = 100;
/// It fits into the socket buffers, so that one thread can write it and then read it.
const BLOCK: usize = 64 << 10;
const BLOCKS: u32 = 200;
/// Long enough for a flow to be cached.
const WARM_UP: Duration = Duration::from_millis(200);

/// The client and the server of the measured connections.
struct Route {
    client: NetNs,
    listener: TcpListener,
    address: SocketAddr,
}

#[derive(Clone, Copy)]
enum Target {
    Pod,
    Service,
    /// From the LAN to a program on the entry node.
    Node,
    /// From the LAN to a pod on the entry node.
    NearPod,
    /// From the LAN to a pod on the other node.
    FarPod,
}

/// Both ends of a TCP connection.
struct Connection {
    client: TcpStream,
    server: TcpStream,
}

/// Measures operations per second.
type Batch = fn(&Route, &mut Connection) -> io::Result<f64>;

/// A row of the output.
struct Metric {
    name: &'static str,
    batch: Batch,
    /// Converts the batch's result to the unit in `name`.
    factor: f64,
    digits: usize,
}

const METRICS: [Metric; 3] = [
    Metric {
        name: "round trips per second",
        batch: round_trips,
        factor: 1.0,
        digits: 0,
    },
    Metric {
        name: "Gbit/s",
        batch: stream,
        factor: 1e-9,
        digits: 1,
    },
    Metric {
        name: "new connections per second",
        batch: connect,
        factor: 1.0,
        digits: 0,
    },
];

pub(crate) fn measure(rounds: usize) -> Result<()> {
    let fast = start_lab(true);
    let plain = start_lab(false);

    for (target, via) in [
        (Target::Pod, "pod to pod"),
        (Target::Service, "through a ClusterIP"),
        (Target::NearPod, "from the LAN to a pod on the entry node"),
        (Target::FarPod, "from the LAN to a pod on another node"),
    ] {
        let mut routes = vec![Route::new(&fast, target)?, Route::new(&plain, target)?];
        if matches!(target, Target::NearPod | Target::FarPod) {
            routes.push(Route::new(&plain, Target::Node)?);
        }

        for metric in METRICS {
            compare(&routes, &metric, via, rounds)?;
        }
    }
    Ok(())
}

/// Compares the first route with each of the others.
fn compare(routes: &[Route], metric: &Metric, via: &str, rounds: usize) -> Result<()> {
    let mut rates = vec![Vec::new(); routes.len()];
    for _ in 0..rounds {
        let best = routes[0].client.run(|| best_rates(routes, metric.batch))??;
        for (rates, best) in rates.iter_mut().zip(best) {
            rates.push(best);
        }
    }

    for (peer_rates, peer) in rates[1..].iter().zip(["without", "the node itself"]) {
        row(
            &format!("{}, {via}: with --fast-path, {peer}", metric.name),
            &Spread::scaled(&rates[0], metric.factor, metric.digits).to_string(),
            &Spread::scaled(peer_rates, metric.factor, metric.digits).to_string(),
            &Spread::new(&ratios(&rates[0], peer_rates), 2).to_string(),
        );
    }
    Ok(())
}

/// Switches the calling thread between the clients' namespaces.
fn best_rates(routes: &[Route], batch: Batch) -> Result<Vec<f64>> {
    let mut connections = Vec::new();
    for route in routes {
        route.client.enter_this_thread()?;
        let mut connection = route.connect()?;
        let start_time = Instant::now();
        while start_time.elapsed() < WARM_UP {
            round_trips(route, &mut connection)?;
        }
        connections.push(connection);
    }

    let mut best = vec![0.0_f64; routes.len()];
    for _ in 0..BATCHES {
        for ((route, connection), best) in routes.iter().zip(&mut connections).zip(&mut best) {
            route.client.enter_this_thread()?;
            *best = best.max(batch(route, connection)?);
        }
    }
    Ok(best)
}

fn start_lab(fast_path: bool) -> Lab {
    let lab = Lab::up(&["--nodes=2", &format!("--agent-arg=--fast-path={fast_path}")]);

    for (name, node, node_port) in [("near", "n1", NEAR_PORT), ("far", "n2", FAR_PORT)] {
        lab.pod(name, node, &format!("app={name}"));
        let ports = json!([
            {"name": "http", "port": 80},
            {"name": "measured", "port": PORT, "nodePort": node_port},
        ]);
        let manifest = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": name},
            "spec": {"type": "NodePort", "selector": {"app": name}, "ports": ports},
        });
        lab.apply(&manifest.to_string());
        lab.reaches("near", &format!("http://{}/", lab.cluster_ip(name)), &[name]);
    }

    if fast_path {
        for node in ["n1", "n2"] {
            wait_until("the self-test has passed", || {
                let status = lab.curl(node, "http://127.0.0.1:10249/status");
                status.out.contains("tested with")
            });
        }
    }
    lab
}

impl Route {
    fn new(lab: &Lab, target: Target) -> Result<Self> {
        match target {
            Target::Pod => Self::between(lab, "near", "far", lab.pod_ip("far").parse()?, PORT),
            Target::Service => Self::between(lab, "near", "far", lab.cluster_ip("far").parse()?, PORT),
            Target::Node => Self::between(lab, "client", "n1", ENTRY_NODE, PORT),
            Target::NearPod => Self::between(lab, "client", "near", ENTRY_NODE, NEAR_PORT),
            Target::FarPod => Self::between(lab, "client", "far", ENTRY_NODE, FAR_PORT),
        }
    }

    fn between(lab: &Lab, client: &str, server: &str, address: Ipv4Addr, port: u16) -> Result<Self> {
        let server = NetNs::open(&lab.namespace(server))?;
        Ok(Self {
            client: NetNs::open(&lab.namespace(client))?,
            listener: server.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)))??,
            address: (address, port).into(),
        })
    }

    fn connect(&self) -> io::Result<Connection> {
        let client = TcpStream::connect(self.address)?;
        let (server, _) = self.listener.accept()?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        Ok(Connection { client, server })
    }
}

fn rate(count: u32, mut operation: impl FnMut() -> io::Result<()>) -> io::Result<f64> {
    let start_time = Instant::now();
    for _ in 0..count {
        operation()?;
    }
    Ok(f64::from(count) / start_time.elapsed().as_secs_f64())
}

fn round_trip(Connection { client, server }: &mut Connection) -> io::Result<()> {
    client.write_all(&[0])?;
    server.read_exact(&mut [0])?;
    server.write_all(&[0])?;
    client.read_exact(&mut [0])
}

fn round_trips(_: &Route, connection: &mut Connection) -> io::Result<f64> {
    rate(TRIPS, || round_trip(connection))
}

/// Bits per second.
fn stream(_: &Route, Connection { client, server }: &mut Connection) -> io::Result<f64> {
    let mut block = vec![0; BLOCK];
    let blocks = rate(BLOCKS, || {
        client.write_all(&block)?;
        server.read_exact(&mut block)
    })?;
    Ok(blocks * (BLOCK * 8) as f64)
}

/// Each connection has one round trip. A cached connection is open meanwhile, so the programs do their
/// lookups.
fn connect(route: &Route, open: &mut Connection) -> io::Result<f64> {
    round_trip(open)?;
    rate(CONNECTIONS, || {
        let mut connection = route.connect()?;
        // A reset leaves no port in TIME_WAIT.
        SockRef::from(&connection.client).set_linger(Some(Duration::ZERO))?;
        round_trip(&mut connection)
    })
}

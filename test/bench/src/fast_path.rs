//! Pod to pod across two nodes, in a lab with `--fast-path` and in one without.
//!
//! One thread drives both ends of a connection, so the kernel processes each packet within a system call and
//! nothing waits for a wake-up. Each figure is the best of many short, alternating batches.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::json;
use socket2::SockRef;
use svcnet_e2e::Lab;
use svcnet_netlink::netns::NetNs;

use crate::lab::wait_until;
use crate::stats::{Spread, ratios, row};

const PORT: u16 = 7000;
const BATCHES: usize = 40;
const TRIPS: u32 = 500;
const CONNECTIONS: u32 = 100;
/// It fits into the socket buffers, so that one thread can write it and then read it.
const BLOCK: usize = 64 << 10;
const BLOCKS: u32 = 200;
/// Long enough for a flow to be cached.
const WARM_UP: Duration = Duration::from_millis(200);

struct Side {
    client: NetNs,
    listener: TcpListener,
    pod: SocketAddr,
    service: SocketAddr,
    _lab: Lab,
}

/// The address that the client connects to.
#[derive(Clone, Copy)]
enum Target {
    Pod,
    Service,
}

/// Both ends of a TCP connection.
struct Connection {
    client: TcpStream,
    server: TcpStream,
}

/// Measures operations per second.
type Batch = fn(&Side, SocketAddr, &mut Connection) -> io::Result<f64>;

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
    let fast = Side::new(true)?;
    let plain = Side::new(false)?;

    for (target, via) in [
        (Target::Pod, "pod to pod"),
        (Target::Service, "through a ClusterIP"),
    ] {
        for metric in METRICS {
            let mut fast_rates = Vec::new();
            let mut plain_rates = Vec::new();
            for _ in 0..rounds {
                let [fast_rate, plain_rate] = fast
                    .client
                    .run(|| best_rates([&fast, &plain], target, metric.batch))??;
                fast_rates.push(fast_rate);
                plain_rates.push(plain_rate);
            }

            row(
                &format!("{}, {via}: with --fast-path, without", metric.name),
                &Spread::scaled(&fast_rates, metric.factor, metric.digits).to_string(),
                &Spread::scaled(&plain_rates, metric.factor, metric.digits).to_string(),
                &Spread::new(&ratios(&fast_rates, &plain_rates), 2).to_string(),
            );
        }
    }
    Ok(())
}

/// Switches the calling thread between the clients' namespaces.
fn best_rates(sides: [&Side; 2], target: Target, batch: Batch) -> Result<[f64; 2]> {
    let mut connections = Vec::new();
    for side in sides {
        side.client.enter_this_thread()?;
        let mut connection = side.connect(side.address(target))?;
        let start_time = Instant::now();
        while start_time.elapsed() < WARM_UP {
            round_trips(side, side.address(target), &mut connection)?;
        }
        connections.push(connection);
    }

    let mut best = [0.0_f64; 2];
    for _ in 0..BATCHES {
        for ((side, connection), best) in sides.iter().zip(&mut connections).zip(&mut best) {
            side.client.enter_this_thread()?;
            *best = best.max(batch(side, side.address(target), connection)?);
        }
    }
    Ok(best)
}

impl Side {
    fn new(fast_path: bool) -> Result<Self> {
        let lab = Lab::up(&["--nodes=2", &format!("--agent-arg=--fast-path={fast_path}")]);
        lab.pod("server", "n2", "app=server");
        lab.pod("visitor", "n1", "app=visitor");

        let ports = [80, PORT].map(|port| json!({"name": format!("p{port}"), "port": port}));
        let manifest = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "server"},
            "spec": {"selector": {"app": "server"}, "ports": ports},
        });
        lab.apply(&manifest.to_string());

        let pod = lab.pod_ip("server");
        let service = lab.cluster_ip("server");
        lab.reaches("visitor", &format!("http://{service}/"), &["server"]);
        if fast_path {
            for node in ["n1", "n2"] {
                wait_until("the self-test has passed", || {
                    let status = lab.curl(node, "http://127.0.0.1:10249/status");
                    status.out.contains("tested with")
                });
            }
        }

        let server = NetNs::open(&lab.namespace("server"))?;
        Ok(Self {
            client: NetNs::open(&lab.namespace("visitor"))?,
            listener: server.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)))??,
            pod: SocketAddr::new(pod.parse()?, PORT),
            service: SocketAddr::new(service.parse()?, PORT),
            _lab: lab,
        })
    }

    fn address(&self, target: Target) -> SocketAddr {
        match target {
            Target::Pod => self.pod,
            Target::Service => self.service,
        }
    }

    fn connect(&self, to: SocketAddr) -> io::Result<Connection> {
        let client = TcpStream::connect(to)?;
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

fn round_trips(_: &Side, _: SocketAddr, connection: &mut Connection) -> io::Result<f64> {
    rate(TRIPS, || round_trip(connection))
}

/// Bits per second.
fn stream(_: &Side, _: SocketAddr, Connection { client, server }: &mut Connection) -> io::Result<f64> {
    let mut block = vec![0; BLOCK];
    let blocks = rate(BLOCKS, || {
        client.write_all(&block)?;
        server.read_exact(&mut block)
    })?;
    Ok(blocks * (BLOCK * 8) as f64)
}

/// Each connection has one round trip. A cached connection is open meanwhile, so the programs do their
/// lookups.
fn connect(side: &Side, to: SocketAddr, open: &mut Connection) -> io::Result<f64> {
    round_trip(open)?;
    rate(CONNECTIONS, || {
        let mut connection = side.connect(to)?;
        // A reset leaves no port in TIME_WAIT.
        SockRef::from(&connection.client).set_linger(Some(Duration::ZERO))?;
        round_trip(&mut connection)
    })
}

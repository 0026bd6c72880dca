//! A client, a node and a pod, each in a network namespace, and the proxy on the node: the cost of going
//! through a ClusterIP for a connection and a stream, with few Services loaded and with many.
//!
//! ```text
//! client 10.244.2.2 --- 10.244.2.1 node 10.244.1.1 --- 10.244.1.2 pod
//! ```
//! The pod also has the addresses 10.244.1.3 to 10.244.1.5, which are behind the ClusterIP.
//!
//! The client has a pod address too: nothing is masqueraded, so the two paths differ only in the translation.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_netlink::sysctl;
use svcnet_proxy::Engine;

use crate::stats::{Spread, median, ratios, row};
use crate::synthetic::{self, Lists};

const VIP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 80);
/// Not one of the addresses behind the ClusterIP: conntrack must not confuse connections of the two paths.
pub(crate) const DIRECT: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 2);
const ENDPOINT_IPS: [Ipv4Addr; 3] = [
    Ipv4Addr::new(10, 244, 1, 3),
    Ipv4Addr::new(10, 244, 1, 4),
    Ipv4Addr::new(10, 244, 1, 5),
];
/// Echoes each byte.
const ECHO: u16 = 80;
/// Reads everything, and acknowledges end-of-file with one byte.
const SINK: u16 = 81;
const TIMEOUT: Duration = Duration::from_secs(10);

/// The three namespaces, with a programmed proxy.
pub(crate) struct Path {
    client: OwnedNetNs,
    node: OwnedNetNs,
    _pod: OwnedNetNs,
    _engine: Engine,
}

/// Rates per second.
#[derive(Default)]
pub(crate) struct Rates {
    pub(crate) vip: Vec<f64>,
    pub(crate) direct: Vec<f64>,
}

impl Rates {
    /// The median of the rounds' ratios.
    pub(crate) fn ratio(&self) -> f64 {
        median(&self.ratios())
    }

    fn ratios(&self) -> Vec<f64> {
        ratios(&self.vip, &self.direct)
    }
}

/// Prints the cost of going through a ClusterIP, with one Service loaded and with `services`.
pub(crate) fn measure(rounds: usize, connections: u32, seconds: f64, services: u32) -> Result<()> {
    let few = Path::new(0, synthetic::nftables)?;
    let many = Path::new(services, synthetic::nftables)?;
    let mut few_rates = Rates::default();
    let mut many_rates = Rates::default();
    let mut streams = Rates::default();
    for _ in 0..rounds {
        few.connect_both(&mut few_rates, connections)?;
        many.connect_both(&mut many_rates, connections)?;
        many.stream_both(&mut streams, seconds)?;
    }

    for (rates, loaded) in [(&few_rates, 1), (&many_rates, services + 1)] {
        row(
            &format!("connections per second, {loaded} services loaded: through the ClusterIP, straight"),
            &Spread::new(&rates.vip, 0).to_string(),
            &Spread::new(&rates.direct, 0).to_string(),
            &format!("{}; bar 0.9", Spread::new(&rates.ratios(), 2)),
        );
    }
    row(
        &format!(
            "connections per second through the ClusterIP: {} services loaded, 1",
            services + 1
        ),
        &Spread::new(&many_rates.vip, 0).to_string(),
        &Spread::new(&few_rates.vip, 0).to_string(),
        &Spread::new(&ratios(&many_rates.vip, &few_rates.vip), 2).to_string(),
    );
    row(
        &format!(
            "throughput, {} services loaded: through the ClusterIP, straight",
            services + 1
        ),
        &gigabits(&streams.vip).to_string(),
        &gigabits(&streams.direct).to_string(),
        &format!("{}; bar 0.9", Spread::new(&streams.ratios(), 2)),
    );
    Ok(())
}

/// Formats bits per second.
fn gigabits(rates: &[f64]) -> Spread<'_> {
    Spread::scaled(rates, 1e-9, 1).unit(" Gbit/s")
}

impl Path {
    /// With one Service for the pod and `others` more. `open` creates the proxy in the node's namespace.
    pub(crate) fn new(others: u32, open: impl FnOnce() -> Result<Engine> + Send) -> Result<Self> {
        let client = OwnedNetNs::unique("bench")?;
        let node = OwnedNetNs::unique("bench")?;
        let pod = OwnedNetNs::unique("bench")?;

        node.run(|| sysctl::set("net/ipv4/ip_forward", "1"))??;
        attach_host(
            &node,
            &client,
            "c",
            Ipv4Addr::new(10, 244, 2, 1),
            &[Ipv4Addr::new(10, 244, 2, 2)],
        )?;
        attach_host(
            &node,
            &pod,
            "p",
            Ipv4Addr::new(10, 244, 1, 1),
            &[&[DIRECT], &ENDPOINT_IPS[..]].concat(),
        )?;
        pod.run(serve)??;

        let engine = node.run(|| -> Result<_> {
            let mut engine = open()?;
            let mut lists = Lists::new(others)?;
            lists.add("target", VIP, &[ECHO, SINK], &ENDPOINT_IPS)?;
            lists.load(&mut engine)?;
            Ok(engine)
        })??;
        Ok(Self {
            client,
            node,
            _pod: pod,
            _engine: engine,
        })
    }

    pub(crate) fn node(&self) -> &OwnedNetNs {
        &self.node
    }

    /// Connections per second, directly to the pod.
    pub(crate) fn connect(&self, connections: u32) -> Result<f64> {
        self.client.run(|| connection_rate(DIRECT, connections))?
    }

    /// Bits per second, directly to the pod.
    pub(crate) fn stream(&self, seconds: f64) -> Result<f64> {
        self.client
            .run(|| stream_to(DIRECT, Duration::from_secs_f64(seconds)))?
    }

    /// One round of connections on each path.
    pub(crate) fn connect_both(&self, rates: &mut Rates, connections: u32) -> Result<()> {
        for (rate, address) in [(&mut rates.vip, VIP), (&mut rates.direct, DIRECT)] {
            rate.push(self.client.run(|| connection_rate(address, connections))??);
        }
        Ok(())
    }

    pub(crate) fn stream_both(&self, rates: &mut Rates, seconds: f64) -> Result<()> {
        let time = Duration::from_secs_f64(seconds);
        for (rate, address) in [(&mut rates.vip, VIP), (&mut rates.direct, DIRECT)] {
            rate.push(self.client.run(|| stream_to(address, time))??);
        }
        Ok(())
    }
}

/// Connects a host with these addresses to the node by a veth, with the node as default gateway.
fn attach_host(
    node: &OwnedNetNs,
    host: &OwnedNetNs,
    link: &str,
    gateway: Ipv4Addr,
    addresses: &[Ipv4Addr],
) -> Result<()> {
    ip(
        node,
        &format!("link add {link} type veth peer name eth0 netns {}", host.name()),
    )?;
    ip(node, &format!("address add {gateway}/24 dev {link}"))?;
    ip(node, &format!("link set {link} up"))?;
    for address in addresses {
        ip(host, &format!("address add {address}/24 dev eth0"))?;
    }
    ip(host, "link set eth0 up")?;
    ip(host, &format!("route add default via {gateway}"))
}

/// Runs `ip` in the namespace.
pub(crate) fn ip(netns: &OwnedNetNs, arguments: &str) -> Result<()> {
    let output = netns.run(|| Command::new("ip").args(arguments.split(' ')).output())??;
    ensure!(
        output.status.success(),
        "ip {arguments}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// Starts the pod's echo and sink servers, on threads that run until the process exits.
pub(crate) fn serve() -> Result<()> {
    for (port, handler) in [(ECHO, echo as fn(TcpStream) -> _), (SINK, sink)] {
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?;
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A client that disconnects is not an error here.
                let _: std::io::Result<()> = handler(stream);
            }
        });
    }
    Ok(())
}

/// The client closes first, so that TIME_WAIT keeps it from reusing the port soon.
fn echo(mut stream: TcpStream) -> std::io::Result<()> {
    let mut byte = [0];
    while stream.read(&mut byte)? > 0 {
        stream.write_all(&byte)?;
    }
    Ok(())
}

fn sink(mut stream: TcpStream) -> std::io::Result<()> {
    let mut buffer = vec![0; 1 << 18];
    while stream.read(&mut buffer)? > 0 {}
    stream.write_all(&[0])
}

/// Sequential connections per second, each with one request and reply.
fn connection_rate(address: Ipv4Addr, connections: u32) -> Result<f64> {
    let target = SocketAddr::new(address.into(), ECHO);
    let start_time = Instant::now();
    for _ in 0..connections {
        let mut stream = TcpStream::connect_timeout(&target, TIMEOUT).context("connecting")?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(&[7])?;
        let mut reply = [0];
        stream.read_exact(&mut reply)?;
        ensure!(reply == [7], "not answered by the pod");
    }
    Ok(f64::from(connections) / start_time.elapsed().as_secs_f64())
}

/// One-byte round trips per second on a single connection.
pub(crate) fn round_trips(address: Ipv4Addr, count: u32) -> Result<f64> {
    let target = SocketAddr::new(address.into(), ECHO);
    let mut stream = TcpStream::connect_timeout(&target, TIMEOUT).context("connecting")?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_nodelay(true)?;

    let start_time = Instant::now();
    for _ in 0..count {
        stream.write_all(&[7])?;
        stream.read_exact(&mut [0])?;
    }
    Ok(f64::from(count) / start_time.elapsed().as_secs_f64())
}

/// Bits per second of one stream, counted when fully received.
pub(crate) fn stream_to(address: Ipv4Addr, time: Duration) -> Result<f64> {
    let target = SocketAddr::new(address.into(), SINK);
    let mut stream = TcpStream::connect_timeout(&target, TIMEOUT).context("connecting")?;
    stream.set_read_timeout(Some(TIMEOUT))?;

    let block = vec![0; 1 << 18];
    let start_time = Instant::now();
    let mut blocks = 0u32;
    while start_time.elapsed() < time {
        stream.write_all(&block)?;
        blocks += 1;
    }

    stream.shutdown(std::net::Shutdown::Write)?;
    stream.read_exact(&mut [0])?;

    let bits = f64::from(blocks) * (block.len() * 8) as f64;
    Ok(bits / start_time.elapsed().as_secs_f64())
}

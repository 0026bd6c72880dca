//! Requests through `svcnet ingress`, against nginx and haproxy, in a network namespace of its own.

mod latency;
mod load;
mod programs;
mod reload;
mod svcnet;

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use socket2::{Domain, Socket, Type};
use svcnet_netlink::Rtnl;
use svcnet_netlink::netns::OwnedNetNs;

use self::load::{Clients, Load, Run};
use self::programs::Program;
use crate::memory::{SETTLE, anonymous_mb};
use crate::stats::{Spread, median, ratios, row};

/// The API rejects endpoints in 127.0.0.0/8, so the loopback link also gets this address.
const BACKEND: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 8000);
const SVCNET: Ports = Ports {
    http: 10080,
    https: 10443,
};
const NGINX: Ports = Ports {
    http: 8002,
    https: 8012,
};
const HAPROXY: Ports = Ports {
    http: 8003,
    https: 8013,
};
const HOST: &str = "bench.test";
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: bench.test\r\n\r\n";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The ingress accepts a quarter of the process's file descriptor limit, and a quarter of those from one
/// client.
const IDLE_CONNECTIONS: u16 = 4000;
const IDLE_CLIENTS: u16 = 8;

#[derive(clap::Args)]
pub(crate) struct Plan {
    /// Rounds; each measures all proxies, in alternating batches.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Seconds of each load for each proxy in a round. The latency is measured twice as long.
    #[arg(long, default_value_t = 3)]
    seconds: u32,
    /// Concurrent requests.
    #[arg(long, default_value_t = 32)]
    connections: u32,
    /// What to measure [default: everything].
    #[arg(long, value_delimiter = ',', env = "SVCNET_BENCH_LOADS")]
    loads: Vec<Measurement>,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Measurement {
    Http,
    Https,
    Http2,
    Http2Pages,
    Handshakes,
    Downloads,
    Uploads,
    Latency,
    Idle,
    Reload,
}

#[derive(Clone, Copy)]
struct Ports {
    http: u16,
    https: u16,
}

struct Proxy {
    program: Program,
    ports: Ports,
}

/// One value each for svcnet, nginx and haproxy.
type PerProxy<T> = [T; 3];

pub(crate) fn measure(plan: &Plan) -> Result<()> {
    // Raises the limit on open files, which the idle connections would exceed.
    svcnet_runtime::connections::files_max();
    let netns = OwnedNetNs::unique("svcnet-bench-ingress")?;
    netns.run(|| measure_in_namespace(plan))?
}

fn measure_in_namespace(plan: &Plan) -> Result<()> {
    Rtnl::open()?.set_loopback_up()?;
    let status = Command::new("ip")
        .args(["address", "add", &BACKEND.ip().to_string(), "dev", "lo"])
        .status()?;
    ensure!(status.success(), "cannot add the backend's address");

    let directory = tempfile::tempdir()?;
    let directory = directory.path();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = rcgen::CertificateParams::new([HOST.to_string()])?
        .self_signed(&key)?
        .pem();
    let key = key.serialize_pem();
    load::write_files(directory)?;

    // The proxies get a core of their own. Otherwise their cost and latency depend on whether the scheduler
    // puts them beside the client or the backend. Programs inherit the cores of this thread.
    let this_thread = Pid::from_raw(0);
    let all_cores = sched_getaffinity(this_thread)?;
    let (proxy_core, other_cores) = split_cores(all_cores)?;
    sched_setaffinity(this_thread, &other_cores).context("this benchmark needs two cores")?;
    let _backend = programs::backend(directory)?;
    let _server = svcnet::server(directory, &certificate, &key)?;

    sched_setaffinity(this_thread, &proxy_core)?;
    let proxies = [
        (svcnet::proxy(directory)?, SVCNET),
        (programs::nginx(directory, &certificate, &key)?, NGINX),
        (programs::haproxy(directory, &certificate, &key)?, HAPROXY),
    ]
    .map(|(program, ports)| Proxy { program, ports });
    let [ours, nginx, _] = &proxies;
    sched_setaffinity(this_thread, &other_cores)?;

    let clients = Clients {
        connections: plan.connections,
        directory,
    };
    let compare = |load| compare(load, plan, clients, &proxies);
    for measurement in Measurement::value_variants() {
        if !plan.loads.is_empty() && !plan.loads.contains(measurement) {
            continue;
        }

        match measurement {
            Measurement::Http => compare(Load::Http)?,
            Measurement::Https => compare(Load::Https)?,
            Measurement::Http2 => compare(Load::Http2)?,
            Measurement::Http2Pages => compare(Load::Http2Pages)?,
            Measurement::Handshakes => compare(Load::Handshakes)?,
            Measurement::Downloads => compare(Load::Downloads)?,
            Measurement::Uploads => compare(Load::Uploads)?,
            Measurement::Latency => latency::compare(plan, &proxies, peak_rate(nginx, plan, clients)? / 2.0)?,
            Measurement::Idle => measure_idle_connections(ours)?,
            Measurement::Reload => {
                // Its client polls without a pause.
                sched_setaffinity(this_thread, &all_cores)?;
                reload::compare(plan.runs, directory)?;
            }
        }
    }
    Ok(())
}

/// Returns the last core, and the others.
fn split_cores(mut cores: CpuSet) -> Result<(CpuSet, CpuSet)> {
    let index = (0..CpuSet::count())
        .rfind(|index| cores.is_set(*index) == Ok(true))
        .context("no core is available")?;

    let mut last = CpuSet::new();
    last.set(index)?;
    cores.unset(index)?;
    Ok((last, cores))
}

/// The index of the proxy for each batch. The order rotates, so that no proxy is always the first.
fn alternate(batches_per_proxy: u32) -> impl Iterator<Item = usize> {
    (0..batches_per_proxy as usize).flat_map(|batch| (batch..batch + 3).map(|index| index % 3))
}

fn compare(load: Load, plan: &Plan, clients: Clients<'_>, proxies: &PerProxy<Proxy>) -> Result<()> {
    let mut rounds = vec![PerProxy::<Run>::default(); plan.runs];
    for round in &mut rounds {
        for index in alternate(plan.seconds) {
            round[index].add_second(&proxies[index], load, clients)?;
        }
    }

    print(&rounds, Run::rate, &format!("{} per second", load.name()), 0);
    print(&rounds, Run::cost, "CPU time for each in us, kernel included", 2);
    Ok(())
}

fn peak_rate(proxy: &Proxy, plan: &Plan, clients: Clients<'_>) -> Result<f64> {
    let mut rates = Vec::new();
    for _ in 0..plan.runs {
        let mut run = Run::default();
        run.add_second(proxy, Load::Http, clients)?;
        rates.push(run.rate());
    }
    Ok(median(&rates))
}

fn print<T>(rounds: &[PerProxy<T>], value: impl Fn(&T) -> f64, what: &str, digits: usize) {
    let [ours, nginx, haproxy]: PerProxy<Vec<f64>> =
        std::array::from_fn(|index| rounds.iter().map(|round| value(&round[index])).collect());

    for (name, theirs) in [("nginx", nginx), ("haproxy", haproxy)] {
        row(
            &format!("{what}: svcnet, {name}"),
            &Spread::new(&ours, digits).to_string(),
            &Spread::new(&theirs, digits).to_string(),
            &Spread::new(&ratios(&ours, &theirs), 2).to_string(),
        );
    }
}

/// Prints the memory that a client's connection takes after a request.
fn measure_idle_connections(proxy: &Proxy) -> Result<()> {
    let pid = proxy.program.pid();
    std::thread::sleep(SETTLE);
    let before = anonymous_mb(pid)?;

    let mut connections = Vec::new();
    for n in 0..IDLE_CONNECTIONS {
        let client = Ipv4Addr::from(u32::from(Ipv4Addr::LOCALHOST) + u32::from(n % IDLE_CLIENTS));
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((client, 0)).into())?;
        socket.connect(&SocketAddr::from((Ipv4Addr::LOCALHOST, proxy.ports.http)).into())?;

        let mut stream = TcpStream::from(socket);
        request(&mut stream)?;
        connections.push(stream);
    }

    std::thread::sleep(SETTLE);
    let kilobytes = (anonymous_mb(pid)? - before) * 1000.0 / f64::from(IDLE_CONNECTIONS);
    row(
        "memory for an idle client connection",
        &format!("{kilobytes:.1} kB"),
        "",
        "",
    );
    Ok(())
}

/// Sends one request, which must succeed.
fn request(stream: &mut TcpStream) -> Result<()> {
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(REQUEST)?;

    let mut received = Vec::new();
    while !read_response(stream, &mut received)? {}
    Ok(())
}

/// Reads once, and returns whether the response is complete.
fn read_response(stream: &mut TcpStream, received: &mut Vec<u8>) -> Result<bool> {
    const STATUS: &[u8] = b"HTTP/1.1 200 ";

    let mut buffer = [0; 1024];
    let length = stream.read(&mut buffer)?;
    ensure!(length > 0, "the proxy closed the connection");

    received.extend_from_slice(&buffer[..length]);
    let is_success = received.len() < STATUS.len() || received.starts_with(STATUS);
    ensure!(is_success, "a request failed: {}", received.escape_ascii());
    Ok(received.ends_with(programs::BODY.as_bytes()))
}

//! Requests through the ingress, against nginx and haproxy, in a network namespace of its own.

mod latency;
mod load;
mod programs;
mod reload;

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use anyhow::Result;
use serde_json::json;
use socket2::{Domain, Socket, Type};
use svcnet_api::connection_policy::HostNetworkPod;
use svcnet_api::types::ObjectKey;
use svcnet_ingress::certificate::Certificate;
use svcnet_ingress::desired::desired;
use svcnet_ingress::request::Scheme;
use svcnet_ingress::view::{Ingress, Service, Slice, View};
use svcnet_ingress::wire::{Config, Listener, Names, Server};
use svcnet_netlink::Rtnl;
use svcnet_netlink::netns::OwnedNetNs;

use self::load::{Clients, Load, Run};
use self::programs::Program;
use crate::cpu;
use crate::memory::{SETTLE, resident_mb};
use crate::stats::{Spread, median, ratios, row};

const BACKEND: u16 = 8000;
/// The ports of the proxies for HTTP. The port for HTTPS is [`TLS`] higher.
const SVCNET: u16 = 8001;
const NGINX: u16 = 8002;
const HAPROXY: u16 = 8003;
const TLS: u16 = 10;
const HOST: &str = "bench.test";
/// The ingress accepts a quarter of the process's file descriptor limit, and a quarter of those from one
/// client.
const IDLE_CONNECTIONS: u16 = 4000;
const IDLE_CLIENTS: u16 = 8;

/// The runs of each proxy, one for each round.
#[derive(Default)]
struct Runs {
    svcnet: Vec<Run>,
    nginx: Vec<Run>,
    haproxy: Vec<Run>,
}

struct Peers {
    nginx: Program,
    haproxy: Program,
}

pub(crate) fn measure(rounds: usize, seconds: u32, connections: u32) -> Result<()> {
    let netns = OwnedNetNs::unique("svcnet-bench-ingress")?;
    netns.run(|| {
        Rtnl::open()?.set_loopback_up()?;
        let directory = tempfile::tempdir()?;
        let pair = rcgen::generate_simple_self_signed([HOST.to_string()])?;
        let certificate = pair.cert.pem();
        let key = pair.signing_key.serialize_pem();

        load::write_files(directory.path())?;
        let _backend = programs::backend(directory.path())?;
        let peers = Peers {
            nginx: programs::nginx(directory.path(), &certificate, &key)?,
            haproxy: programs::haproxy(directory.path(), &certificate, &key)?,
        };
        let (server, _listeners) = svcnet(Certificate::parse(certificate.as_bytes(), key.as_bytes())?)?;

        let clients = Clients {
            seconds,
            connections,
            directory: directory.path(),
        };
        let peak = compare(Load::Http, rounds, clients, &peers)?;
        for load in [
            Load::Https,
            Load::Http2,
            Load::Handshakes,
            Load::Downloads,
            Load::Uploads,
        ] {
            compare(load, rounds, clients, &peers)?;
        }
        latency::compare(rounds, seconds, peak / 2.0)?;

        let idle = idle_connection_kb()?;
        row(
            "memory for an idle client connection",
            &format!("{idle:.1} kB"),
            "",
            "target: 2 kB",
        );

        reload::compare(rounds, &server, directory.path())?;
        server.shutdown();
        Ok(())
    })?
}

/// Prints the results of one load, and returns nginx's rate.
fn compare(load: Load, rounds: usize, clients: Clients<'_>, peers: &Peers) -> Result<f64> {
    let nginx = peers.nginx.pid();
    let haproxy = peers.haproxy.pid();

    let mut runs = Runs::default();
    for _ in 0..rounds {
        let [mut ours, mut of_nginx, mut of_haproxy] = [Run::default(); 3];
        for _ in 0..clients.seconds {
            ours.add_second(SVCNET, load, clients, || cpu::of_threads("ingress"))?;
            of_nginx.add_second(NGINX, load, clients, || cpu::of_process_tree(nginx))?;
            of_haproxy.add_second(HAPROXY, load, clients, || cpu::of_process_tree(haproxy))?;
        }

        runs.svcnet.push(ours);
        runs.nginx.push(of_nginx);
        runs.haproxy.push(of_haproxy);
    }

    print(&runs, Run::rate, &format!("{} per second", load.name()), 0);
    print(&runs, Run::cost, "CPU time for each in us, kernel included", 2);

    let nginx_rates: Vec<f64> = runs.nginx.iter().map(Run::rate).collect();
    Ok(median(&nginx_rates))
}

fn print(runs: &Runs, value: fn(&Run) -> f64, what: &str, digits: usize) {
    let ours: Vec<f64> = runs.svcnet.iter().map(value).collect();
    for (name, peer) in [("nginx", &runs.nginx), ("haproxy", &runs.haproxy)] {
        let theirs: Vec<f64> = peer.iter().map(value).collect();
        row(
            &format!("{what}: svcnet, {name}"),
            &Spread::new(&ours, digits).to_string(),
            &Spread::new(&theirs, digits).to_string(),
            &Spread::new(&ratios(&ours, &theirs), 2).to_string(),
        );
    }
}

/// Resident memory in kB that a client's connection takes after a request.
fn idle_connection_kb() -> Result<f64> {
    let pid = std::process::id();
    std::thread::sleep(SETTLE);
    let before = resident_mb(pid)?;

    let mut connections = Vec::new();
    for n in 0..IDLE_CONNECTIONS {
        let client = Ipv4Addr::from(u32::from(Ipv4Addr::LOCALHOST) + u32::from(n % IDLE_CLIENTS));
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((client, 0)).into())?;
        socket.connect(&SocketAddr::from((Ipv4Addr::LOCALHOST, SVCNET)).into())?;

        let mut stream = TcpStream::from(socket);
        stream.write_all(b"GET / HTTP/1.1\r\nHost: bench.test\r\n\r\n")?;
        anyhow::ensure!(stream.read(&mut [0; 1024])? > 0, "no response");
        connections.push(stream);
    }

    std::thread::sleep(SETTLE);
    Ok((resident_mb(pid)? - before) * 1000.0 / f64::from(IDLE_CONNECTIONS))
}

/// The ingress with one worker and one Ingress.
fn svcnet(default_certificate: Certificate) -> Result<(Server, [Listener; 2])> {
    let server = Server::start(Config {
        threads: 1,
        names: Names::new(&[], "cluster.local")?,
        default_certificate,
        pod: HostNetworkPod {
            key: ObjectKey::new("ingress-nginx", "ingress-nginx-controller-bench"),
            labels: BTreeMap::new(),
            addresses: Vec::new(),
        },
        policy: None,
    })?;

    server.publish(desired(&view()?).table);
    let http = server.listen((Ipv4Addr::LOCALHOST, SVCNET).into(), Scheme::Http)?;
    let https = server.listen((Ipv4Addr::LOCALHOST, SVCNET + TLS).into(), Scheme::Https)?;
    Ok((server, [http, https]))
}

/// One Ingress, which routes to the backend.
fn view() -> Result<View> {
    let mut view = View::default();
    let service = json!({
        "metadata": {"name": "a"},
        "spec": {"clusterIP": "127.0.0.1", "ports": [{"port": BACKEND}]},
    });
    let slice = json!({
        "metadata": {"name": "a", "namespace": "default", "labels": {"kubernetes.io/service-name": "a"}},
        "addressType": "IPv4",
        "ports": [{"name": "", "port": BACKEND}],
        "endpoints": [{"addresses": ["127.0.0.1"]}],
    });

    let key = ObjectKey::new("default", "a");
    view.services
        .set(key.clone(), Some(Service::of(&serde_json::from_value(service)?)));
    view.slices
        .set(key.clone(), Slice::of(&serde_json::from_value(slice)?));
    view.ingresses.set(key, Some(ingress(HOST, None)?));
    Ok(view)
}

fn ingress(host: &str, redirect: Option<&str>) -> Result<Ingress> {
    let mut annotations = BTreeMap::from([("kubernetes.io/ingress.class", "nginx")]);
    if let Some(target) = redirect {
        annotations.insert("nginx.ingress.kubernetes.io/temporal-redirect", target);
    }

    let backend = json!({"service": {"name": "a", "port": {"number": BACKEND}}});
    let ingress = json!({
        "metadata": {"name": "a", "annotations": annotations},
        "spec": {
            "rules": [{
                "host": host,
                "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]},
            }],
        },
    });
    Ok(Ingress::of(&serde_json::from_value(ingress)?))
}

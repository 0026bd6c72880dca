//! How long a changed Ingress takes among many, from the event to the first response that shows it. nginx
//! reloads a configuration with as many servers, as it does in ingress-nginx.
//!
//! The data plane runs in this process, so that neither time includes an API server.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::sys::signal::Signal;
use svcnet_api::connection_policy::HostNetworkPod;
use svcnet_api::types::ObjectKey;
use svcnet_ingress::desired::{Changes, desired};
use svcnet_ingress::request::Scheme;
use svcnet_ingress::view::{Ingress, Service, Slice, View};
use svcnet_ingress::wire::{Config, Names, Server, self_signed};

use super::{programs, svcnet};
use crate::stats::{Spread, ratios, row};

const INGRESSES: usize = 10_000;
const PORT: u16 = 8004;
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn compare(rounds: usize, directory: &Path) -> Result<()> {
    let mut view = view()?;
    for n in 0..INGRESSES {
        let key = ObjectKey::new("default", format!("i{n}"));
        view.ingresses
            .set(key, Some(ingress(&format!("h{n}.test"), None)?));
    }

    let server = start_server()?;
    let listener = server.listen((Ipv4Addr::LOCALHOST, 0).into(), Scheme::Http)?;
    let mut desired = desired(&view);
    server.publish(desired.table.clone());
    let directory = directory.join("many");
    let nginx = programs::start_nginx(&directory, &servers(0), PORT)?;

    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for round in 1..=rounds {
        let target = format!("http://r{round}.test");
        let changed = ingress("h1.test", Some(&target))?;

        let start = Instant::now();
        let update = view.ingresses.set(ObjectKey::new("default", "i1"), Some(changed));
        desired.update(&view, &Changes::of_ingresses(update));
        server.publish(desired.table.clone());
        ours.push(wait_for_redirect(start, listener.address.port(), &target)?);

        programs::write_config(&directory, &servers(round))?;
        let start = Instant::now();
        nginx.signal(Signal::SIGHUP)?;
        theirs.push(wait_for_redirect(start, PORT, &target)?);
    }

    server.shutdown();
    row(
        &format!("a changed Ingress among {INGRESSES} is served; nginx reloads as many servers"),
        &Spread::ms(&ours).to_string(),
        &Spread::ms(&theirs).to_string(),
        &Spread::new(&ratios(&theirs, &ours), 0)
            .unit(" times faster")
            .to_string(),
    );
    Ok(())
}

fn start_server() -> Result<Server> {
    Ok(Server::start(Config {
        threads: 1,
        names: Names::new(&[], "cluster.local")?,
        default_certificate: self_signed()?,
        pod: HostNetworkPod {
            key: ObjectKey::new("ingress-nginx", "ingress-nginx-controller-bench"),
            labels: BTreeMap::new(),
            addresses: Vec::new(),
        },
        policy: None,
    })?)
}

/// The Service that all Ingresses route to.
fn view() -> Result<View> {
    let key = ObjectKey::new("default", "a");
    let service = serde_json::from_value(svcnet::service())?;
    let slice = serde_json::from_value(svcnet::slice())?;

    let mut view = View::default();
    view.services.set(key.clone(), Some(Service::of(&service)));
    view.slices.set(key, Slice::of(&slice));
    Ok(view)
}

fn ingress(host: &str, redirect: Option<&str>) -> Result<Ingress> {
    let mut ingress = svcnet::ingress(host);
    if let Some(target) = redirect {
        ingress["metadata"]["annotations"]["nginx.ingress.kubernetes.io/temporal-redirect"] = target.into();
    }
    Ok(Ingress::of(&serde_json::from_value(ingress)?))
}

fn servers(round: usize) -> String {
    let mut text = String::new();
    for n in 0..INGRESSES {
        let target = if n == 1 {
            format!("http://r{round}.test")
        } else {
            "http://other.test".to_string()
        };
        // Writing to memory cannot fail.
        _ = writeln!(
            text,
            "server {{ listen 127.0.0.1:{PORT}; server_name h{n}.test; \
             location / {{ return 302 {target}; }} }}"
        );
    }
    text
}

/// Seconds until a new connection gets the redirect.
fn wait_for_redirect(start: Instant, port: u16, target: &str) -> Result<f64> {
    while start.elapsed() < TIMEOUT {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: h1.test\r\nConnection: close\r\n\r\n")?;
        let mut response = String::new();
        // A worker of nginx that stops may close the connection.
        if stream.read_to_string(&mut response).is_ok() && response.contains(target) {
            return Ok(start.elapsed().as_secs_f64());
        }
    }
    anyhow::bail!("port {port} does not redirect to {target} within {TIMEOUT:?}")
}

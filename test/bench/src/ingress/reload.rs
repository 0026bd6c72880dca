//! How long a changed Ingress takes among many, from the event to the first response that shows it. nginx
//! reloads a configuration with as many servers, as it does in ingress-nginx.

use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::sys::signal::Signal;
use svcnet_api::types::ObjectKey;
use svcnet_ingress::desired::{Changes, desired};
use svcnet_ingress::wire::Server;

use super::{SVCNET, ingress, programs, view};
use crate::stats::{Spread, ratios, row};

const INGRESSES: usize = 10_000;
const PORT: u16 = 8004;
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn compare(rounds: usize, server: &Server, directory: &Path) -> Result<()> {
    let mut view = view()?;
    for n in 0..INGRESSES {
        let key = ObjectKey::new("default", format!("i{n}"));
        view.ingresses
            .set(key, Some(ingress(&format!("h{n}.test"), None)?));
    }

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
        ours.push(wait_for_redirect(start, SVCNET, &target)?);

        programs::write_config(&directory, &servers(round))?;
        let start = Instant::now();
        nginx.signal(Signal::SIGHUP)?;
        theirs.push(wait_for_redirect(start, PORT, &target)?);
    }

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

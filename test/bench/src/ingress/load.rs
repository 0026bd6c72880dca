//! Generates requests with wrk and h2load.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::{HOST, Ports, Proxy};
use crate::cpu;

/// The size of a download or an upload.
const LARGE_BYTES: usize = 4 << 20;
/// Few transfers are incomplete, and so not counted, when the client stops.
const LARGE_CONNECTIONS: u32 = 4;
/// The concurrent requests on an HTTP/2 connection.
const STREAMS: u32 = 8;
const UPLOAD_SCRIPT: &str = "upload.lua";

/// The kind of traffic that the clients generate.
#[derive(Debug, Clone, Copy)]
pub(super) enum Load {
    Http,
    Https,
    Http2,
    Http2Pages,
    /// One request for each connection.
    Handshakes,
    Downloads,
    Uploads,
}

/// The clients of one measurement.
#[derive(Clone, Copy)]
pub(super) struct Clients<'a> {
    pub(super) connections: u32,
    /// The directory of [`write_files`].
    pub(super) directory: &'a Path,
}

/// The totals of one proxy in one round.
#[derive(Clone, Copy, Default)]
pub(super) struct Run {
    requests: f64,
    seconds: f64,
    cpu_seconds: f64,
}

/// Writes the file that the backend serves, and wrk's script for uploads.
pub(super) fn write_files(directory: &Path) -> Result<()> {
    // nginx's workers do not run as root.
    fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    fs::write(directory.join("large"), vec![b'x'; LARGE_BYTES])?;

    let script = format!("wrk.method = 'POST'\nwrk.body = string.rep('x', {LARGE_BYTES})\n");
    Ok(fs::write(directory.join(UPLOAD_SCRIPT), script)?)
}

impl Load {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Http => "HTTP requests",
            Self::Https => "HTTPS requests",
            Self::Http2 => "HTTP/2 requests",
            Self::Http2Pages => "HTTP/2 requests for 2 KiB",
            Self::Handshakes => "new TLS connections",
            Self::Downloads => "downloads of 4 MiB",
            Self::Uploads => "uploads of 4 MiB",
        }
    }

    fn url(self, Ports { http, https }: Ports) -> String {
        match self {
            Self::Http => format!("http://127.0.0.1:{http}/"),
            Self::Https | Self::Http2 | Self::Handshakes => format!("https://127.0.0.1:{https}/"),
            Self::Http2Pages => format!("https://127.0.0.1:{https}/page"),
            Self::Downloads => format!("http://127.0.0.1:{http}/large"),
            Self::Uploads => format!("http://127.0.0.1:{http}/upload"),
        }
    }
}

impl Run {
    /// Loads a proxy for a second. The proxies alternate that often, because the machine's speed varies.
    pub(super) fn add_second(&mut self, proxy: &Proxy, load: Load, clients: Clients<'_>) -> Result<()> {
        let url = load.url(proxy.ports);
        let before = cpu::of_process_tree(proxy.program.pid())?;
        let second = match load {
            Load::Http2 | Load::Http2Pages => h2load(&url, clients)?,
            _ => wrk(&url, load, clients)?,
        };

        self.cpu_seconds += cpu::of_process_tree(proxy.program.pid())? - before;
        self.requests += second.requests;
        self.seconds += second.seconds;
        Ok(())
    }

    pub(super) fn rate(&self) -> f64 {
        self.requests / self.seconds
    }

    /// Microseconds of CPU time for a request, including the kernel.
    pub(super) fn cost(&self) -> f64 {
        self.cpu_seconds / self.requests * 1e6
    }
}

fn wrk(url: &str, load: Load, clients: Clients<'_>) -> Result<Run> {
    let connections = match load {
        Load::Downloads | Load::Uploads => LARGE_CONNECTIONS,
        _ => clients.connections,
    };

    let mut command = Command::new("wrk");
    command
        .args(["-t", "1", "-d", "1", "-c", &connections.to_string()])
        .args(["-H", &format!("Host: {HOST}")]);
    if let Load::Handshakes = load {
        command.args(["-H", "Connection: close"]);
    }
    if let Load::Uploads = load {
        command.arg("-s").arg(clients.directory.join(UPLOAD_SCRIPT));
    }

    let output = command
        .arg(url)
        .output()
        .context("wrk does not start (Debian: wrk)")?;
    let report = String::from_utf8_lossy(&output.stdout);
    let requests = number_before(&report, " requests in ")?;
    // wrk can count the requested close of a TLS connection as a read error.
    let has_socket_errors = report.contains("Socket errors") && !matches!(load, Load::Handshakes);
    let is_served = requests > 0.0 && !has_socket_errors && !report.contains("Non-2xx");
    ensure!(is_served, "{url} fails: {report}");

    let rate = number_before(&report, "\nTransfer/sec")?;
    Ok(Run {
        requests,
        seconds: requests / rate,
        cpu_seconds: 0.0,
    })
}

fn h2load(url: &str, clients: Clients<'_>) -> Result<Run> {
    let connections = clients.connections.div_ceil(STREAMS);
    let output = Command::new("h2load")
        .args([
            "-D",
            "1",
            "-c",
            &connections.to_string(),
            "-m",
            &STREAMS.to_string(),
        ])
        .args(["-H", &format!(":authority: {HOST}"), url])
        .output()
        .context("h2load does not start (Debian: nghttp2-client)")?;

    let report = String::from_utf8_lossy(&output.stdout);
    let requests = number_before(&report, " succeeded")?;
    let expected = ["protocol: h2", " 0 failed, 0 errored", " 0 3xx, 0 4xx, 0 5xx"];
    let is_served = requests > 0.0 && expected.iter().all(|part| report.contains(part));
    ensure!(is_served, "{url} fails: {report}");

    Ok(Run {
        requests,
        seconds: 1.0,
        cpu_seconds: 0.0,
    })
}

fn number_before(report: &str, label: &str) -> Result<f64> {
    report
        .split_once(label)
        .and_then(|(before, _)| before.split_whitespace().last()?.parse().ok())
        .with_context(|| format!("no number precedes {label:?} in: {report}"))
}

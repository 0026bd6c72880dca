//! The process of a device: `svcnet wireguard-device NAME PORT SOCKET`, started by the agent.

use std::ffi::OsString;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};

use anyhow::{Context as _, bail};
use svcnet_netlink::listening_process::{ListeningProcess, listening_processes};
use svcnet_sync::Mutex;

use super::Server;

/// The first argument of the process.
pub const COMMAND: &str = "wireguard-device";
/// The optional last argument: the device exists, and its process is to be replaced.
const TAKE_OVER: &str = "take-over";
/// The process prints one line: this one, or an error.
const READY: &str = "ready";

/// Runs a device until its link is deleted. `args` follow [`COMMAND`].
pub fn main(args: &[OsString]) -> ExitCode {
    let opened = open(args);
    let line = match &opened {
        Ok(_) => READY.to_string(),
        Err(error) => format!("{error:#}"),
    };
    // Fails if the agent has stopped meanwhile. The next one finds the device.
    _ = writeln!(std::io::stdout(), "{line}");

    // Without one of its threads, the device would silently drop packets. If the process exits, the agent
    // recreates the device.
    std::panic::set_hook(Box::new(|_| std::process::abort()));
    match opened.map(Server::run) {
        Ok(Ok(())) => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

fn open(args: &[OsString]) -> anyhow::Result<Server> {
    let [name, port, socket, rest @ ..] = args else {
        bail!("usage: svcnet {COMMAND} NAME PORT SOCKET; the agent starts it itself");
    };

    let port = port.to_string_lossy().parse().context("PORT")?;
    if rest == [TAKE_OVER] {
        return Server::take_over(port, Path::new(socket));
    }
    Server::open(&name.to_string_lossy(), port, Path::new(socket))
}

/// Starts the process, and waits until its link exists.
pub(crate) fn start(name: &str, port: u16, socket: &Path) -> anyhow::Result<()> {
    spawn(name, port, socket, &[])
}

/// Starts a process that replaces the running one, and waits until it has the link.
pub(crate) fn take_over(name: &str, port: u16, socket: &Path) -> anyhow::Result<()> {
    spawn(name, port, socket, &[TAKE_OVER])
}

fn spawn(name: &str, port: u16, socket: &Path, extra_args: &[&str]) -> anyhow::Result<()> {
    let mut child = Command::new("/proc/self/exe")
        .arg0("svcnet")
        .args([COMMAND, name, &port.to_string()])
        .arg(std::path::absolute(socket)?)
        .args(extra_args)
        .env_clear()
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        // Ctrl-C is for the agent alone.
        .process_group(0)
        .spawn()
        .with_context(|| format!("start the process of {name}"))?;

    let line = child
        .stdout
        .take()
        .and_then(|out| BufReader::new(out).lines().next());
    reap_later(child);

    match line.transpose()?.as_deref() {
        Some(READY) => Ok(()),
        Some(error) => bail!("{error}"),
        None => bail!("the process of {name} exited immediately"),
    }
}

/// Reaps the earlier processes that have exited, and keeps this one for the next call. No thread may wait for
/// it, because that would prevent the agent from forking its keeper process.
fn reap_later(child: Child) {
    static CHILDREN: Mutex<Vec<Child>> = Mutex::new(Vec::new());

    let mut children = CHILDREN.lock();
    children.push(child);
    children.retain_mut(|child| matches!(child.try_wait(), Ok(None)));
}

pub(crate) fn port_in_use(port: u16) -> String {
    let processes = listening_processes(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)));
    let advice = match processes.into_iter().find(ListeningProcess::is_udp) {
        Some(process) => format!("by {process}: stop that program"),
        None => "by another WireGuard interface: remove it (flannel's: svcnet cleanup --foreign flannel)"
            .to_string(),
    };
    format!("UDP port {port} is in use {advice}, or choose another --wireguard-port")
}

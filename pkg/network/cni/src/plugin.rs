//! The plugin that runtimes run: it forwards the request to the daemon and prints the result.

use std::env;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use svcnet_model::wellknown::{DEFAULT_DATA_DIR, DEFAULT_RUN_DIR};
use svcnet_netlink::Rtnl;
use svcnet_runtime::backoff::Backoff;

use crate::client::{Client, Error};
use crate::daemon::{delete_links, detach_without_daemon};
use crate::ipam::{self, Ipam};
use crate::protocol::{Attachment, CniError, Command, Context, Invocation, PluginConf, Version, code};
use crate::{leases_dir, loopback, socket_path};

/// How long STATUS waits for an agent that is restarting. Otherwise, a kubelet would report the node as not
/// ready.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
const RESTART_POLL: Duration = Duration::from_millis(50);
/// How long DEL waits for the leases. A kubelet gives the runtime two minutes, and `svcnet cleanup` one.
const LEASES_TIMEOUT: Duration = Duration::from_secs(45);
const LEASES_POLL_FIRST: Duration = Duration::from_millis(5);
const LEASES_POLL_MAX: Duration = Duration::from_millis(100);

/// Reads the request from the environment and standard input, and prints the result.
pub fn main() -> ExitCode {
    let mut stdin = Vec::new();
    let result = match io::stdin().lock().read_to_end(&mut stdin) {
        Ok(_) => run(|name| env::var(name).ok(), &stdin),
        Err(e) => Err(CniError::new(code::IO, "failed to read the network configuration").because(e)),
    };

    let (text, exit) = match result {
        Ok(Value::Null) => (String::new(), ExitCode::SUCCESS),
        Ok(value) => (format!("{value}\n"), ExitCode::SUCCESS),
        Err(error) => (
            format!("{}\n", error.render(&version_of(&stdin))),
            ExitCode::FAILURE,
        ),
    };

    // This only fails if the runtime has exited.
    let _ = io::stdout().lock().write_all(text.as_bytes());
    exit
}

/// The CNI version in which to report errors.
fn version_of(stdin: &[u8]) -> String {
    let config: Value = serde_json::from_slice(stdin).unwrap_or_default();
    PluginConf::of(&config)
        .cni_version
        .unwrap_or_else(|| Version::V1_0_0.to_string())
}

/// Handles a call, and returns the value to print, or null for none.
pub fn run(env: impl Fn(&str) -> Option<String>, stdin: &[u8]) -> Result<Value, CniError> {
    let invocation = Invocation::from_env(&env, stdin)?;
    let config = PluginConf::of(&invocation.config);
    if invocation.command == Command::Version {
        let version = config.cni_version.as_deref().unwrap_or(Version::V1_1_0.as_str());
        return Ok(json!({
            "cniVersion": version,
            "supportedVersions": Version::ALL.map(Version::as_str),
        }));
    }

    let request = invocation.parse()?;
    if config.plugin.as_deref() == Some(loopback::NAME) {
        return loopback::serve(&request);
    }

    let paths = Paths::of(config, &env);
    if request.command == Command::Del
        && let Some(attachment) = &request.attachment
    {
        return delete(&invocation, attachment, &paths);
    }

    match call(&Client::new(&paths.socket), &invocation) {
        Ok(result) if has_thin_multus(&env) => Ok(downgrade_for_multus(result)),
        Ok(value) => Ok(value),
        Err(Error::Refused(error)) => Err(error),
        Err(unavailable) if request.command == Command::Status => {
            Err(CniError::new(code::UNAVAILABLE, "the svcnet agent is not available").because(unavailable))
        }
        Err(unavailable) => Err(unavailable.into_cni()),
    }
}

/// Whether the variant of Multus without a daemon is among the runtime's plugins.
fn has_thin_multus(env: impl Fn(&str) -> Option<String>) -> bool {
    let dirs = env("CNI_PATH").unwrap_or_default();
    dirs.split(':')
        .any(|dir| !dir.is_empty() && Path::new(dir).join("multus").exists())
}

/// Labels a result of version 1.1.0 as 1.0.0, to which it only adds optional fields. Multus selects 1.1.0
/// from `cniVersions`, and passes the result unconverted to a runtime that has requested 1.0.0 and may reject
/// it, as containerd 1.6 does. Omitting `cniVersions` once Multus appears would be too late, because Multus
/// copies the configuration when it starts.
fn downgrade_for_multus(mut result: Value) -> Value {
    if let Some(version) = result.get_mut("cniVersion")
        && version == Version::V1_1_0.as_str()
    {
        *version = Version::V1_0_0.as_str().into();
    }
    result
}

fn call(client: &Client, invocation: &Invocation) -> Result<Value, Error> {
    let deadline = Instant::now() + RESTART_TIMEOUT;
    loop {
        match client.call(invocation) {
            Err(Error::Away { .. } | Error::Broken { .. })
                if invocation.command == Command::Status && Instant::now() < deadline =>
            {
                thread::sleep(RESTART_POLL);
            }
            result => return result,
        }
    }
}

/// The daemon's paths: from the configuration that it has written, or the defaults.
struct Paths {
    socket: PathBuf,
    /// The data directory; `None` if the configuration specifies only a socket.
    data_dir: Option<PathBuf>,
}

impl Paths {
    fn of(config: PluginConf, env: impl Fn(&str) -> Option<String>) -> Self {
        let PluginConf { socket, data_dir, .. } = config;
        if let Some(socket) = socket {
            return Self { socket, data_dir };
        }

        let run_dir = env("SVCNET_RUN_DIR").map_or(DEFAULT_RUN_DIR.into(), PathBuf::from);
        let data_dir =
            data_dir.unwrap_or_else(|| env("SVCNET_DATA_DIR").map_or(DEFAULT_DATA_DIR.into(), PathBuf::from));
        Self {
            socket: socket_path(&run_dir),
            data_dir: Some(data_dir),
        }
    }
}

/// Handles DEL, even while the agent is down, because some runtimes never repeat the request.
///
/// Locked leases are used by another DEL, or by a daemon that is starting or stopping. So each attempt tries
/// the daemon first, and then the lock. At startup, the daemon frees leases that the plugin could not find,
/// because their link and namespace no longer exist.
fn delete(invocation: &Invocation, attachment: &Attachment, paths: &Paths) -> Result<Value, CniError> {
    let client = Client::new(&paths.socket);
    let dir = paths
        .data_dir
        .as_deref()
        .map(leases_dir)
        .filter(|dir| dir.exists());
    let deadline = Instant::now() + LEASES_TIMEOUT;
    let mut backoff = Backoff::new(LEASES_POLL_FIRST, LEASES_POLL_MAX);

    loop {
        let unavailable = match client.call(invocation) {
            Ok(value) => return Ok(value),
            Err(Error::Refused(error)) => return Err(error),
            Err(unavailable) => unavailable,
        };

        // Delete the links before taking the lock: it takes tens of milliseconds, and would serialise
        // concurrent calls.
        let mut rt = Rtnl::open().context(code::KERNEL, "failed to delete the link")?;
        delete_links(&mut rt, attachment)?;

        match dir.as_deref().map(Ipam::open).transpose() {
            Ok(mut leases) => {
                detach_without_daemon(&mut rt, leases.as_mut(), attachment)?;
                return Ok(Value::Null);
            }
            Err(ipam::Error::Locked(_)) if Instant::now() < deadline => {
                thread::sleep(backoff.next_jittered_delay());
            }
            Err(ipam::Error::Locked(_)) => return Err(unavailable.into_cni()),
            Err(error) => return Err(CniError::new(code::IO, "failed to release the address").because(error)),
        }
    }
}

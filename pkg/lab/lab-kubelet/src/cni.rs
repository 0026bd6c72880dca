//! Pod networking: one network namespace per pod, connected by calling the CNI plugin as a container runtime
//! does.

use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use serde::Deserialize;
use serde_json::{Value, json};
use svcnet_netlink::link::Change;
use svcnet_netlink::netns::{self, NetNs};
use svcnet_netlink::{Rtnl, rt, sysctl};
use svcnet_runtime::backoff::Backoff;

/// The first port that any user may listen on. Container runtimes set it to 0 in the namespaces of pods.
const UNPRIVILEGED_PORTS: &str = "net/ipv4/ip_unprivileged_port_start";
/// The delays between calls of ADD while the agent is starting or down. Each call starts a process.
const AGENT_RETRY_FIRST: Duration = Duration::from_millis(20);
const AGENT_RETRY_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum CniError {
    #[error("run the CNI plugin")]
    Run(#[source] io::Error),
    #[error("CNI {command}: {message} (code {code})")]
    Refused {
        command: &'static str,
        /// The error code, as in the CNI specification.
        code: u32,
        message: String,
    },
    #[error("CNI {command} answered {answer:?}")]
    Answer { command: &'static str, answer: String },
}

impl CniError {
    #[deprecated(note = "renamed to `is_transient`")]
    pub fn is_passing(&self) -> bool {
        self.is_transient()
    }

    /// Whether the agent may still be starting: codes 5 (I/O), 11 (try again), 50 and 51 (not available).
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Refused {
                code: 5 | 11 | 50 | 51,
                ..
            }
        )
    }
}

/// A pod's network attachment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attachment {
    /// Name of the pod's network namespace.
    pub netns: String,
    /// The pod's id for the plugin.
    pub container_id: String,
    pub namespace: String,
    pub pod: String,
    /// Empty if the API has no such pod.
    pub uid: String,
    /// `runtimeConfig` of the CNI specification, such as host ports.
    pub runtime_config: Value,
}

/// The parts of ADD's result that are used here.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Added {
    ips: Vec<AddedIp>,
    #[serde(default)]
    dns: Dns,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct AddedIp {
    /// The address with its prefix length, as in 10.244.1.2/32.
    address: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Dns {
    nameservers: Vec<String>,
    search: Vec<String>,
    options: Vec<String>,
}

#[derive(Deserialize)]
struct ErrorResult {
    code: u32,
    msg: String,
    #[serde(default)]
    details: String,
}

impl Added {
    /// The pod's addresses, the primary one first.
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.ips
            .iter()
            .filter_map(|ip| ip.address.split('/').next())
            .filter_map(|text| text.parse().ok())
            .collect()
    }

    /// The pod's `/etc/resolv.conf`; none if the result has no name servers.
    pub fn resolv_conf(&self) -> Option<String> {
        if self.dns.nameservers.is_empty() {
            return None;
        }

        let mut text = String::new();
        if !self.dns.search.is_empty() {
            text += &format!("search {}\n", self.dns.search.join(" "));
        }
        for server in &self.dns.nameservers {
            text += &format!("nameserver {server}\n");
        }
        if !self.dns.options.is_empty() {
            text += &format!("options {}\n", self.dns.options.join(" "));
        }

        Some(text)
    }
}

/// Prepares the new network namespace of a pod and calls ADD. Retries transient errors while `keep_waiting`
/// returns true.
pub fn connect(
    netns: &NetNs,
    attachment: &Attachment,
    run_dir: &Path,
    keep_waiting: impl Fn() -> bool,
) -> anyhow::Result<Added> {
    prepare(netns).with_context(|| format!("prepare {}", attachment.netns))?;

    let mut is_first = true;
    let mut backoff = Backoff::new(AGENT_RETRY_FIRST, AGENT_RETRY_MAX);
    loop {
        match add(attachment, run_dir) {
            Ok(added) => return Ok(added),
            Err(error) if error.is_transient() && keep_waiting() => {
                std::thread::sleep(backoff.failed_quietly("waiting for the agent", &error.to_string()));
            }
            // The pod may still hold a lease for a namespace that is gone, as after a reboot.
            Err(CniError::Refused { .. }) if is_first => del(attachment, run_dir)?,
            Err(error) => return Err(error.into()),
        }
        is_first = false;
    }
}

/// Calls DEL and deletes the pod's network namespace. Idempotent.
pub fn disconnect(attachment: &Attachment, run_dir: &Path) -> anyhow::Result<()> {
    del(attachment, run_dir)?;
    match netns::delete(&attachment.netns) {
        Err(error) if !error.is_gone() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Prepares the new namespace of a pod.
pub fn prepare(netns: &NetNs) -> anyhow::Result<()> {
    set_loopback_up(netns)?;
    match netns.run(|| sysctl::set(UNPRIVILEGED_PORTS, "0"))? {
        Err(error) if !error.is_gone() => Err(error.into()),
        _ => Ok(()),
    }
}

fn set_loopback_up(netns: &NetNs) -> Result<(), rt::Error> {
    let mut rtnl = Rtnl::open_in(netns)?;
    match rtnl.link("lo")? {
        Some(loopback) => rtnl.change_link(loopback.index, &Change::up()),
        None => Ok(()),
    }
}

/// Calls ADD through the agent that uses this run directory.
pub fn add(attachment: &Attachment, run_dir: &Path) -> Result<Added, CniError> {
    let response = call("ADD", attachment, run_dir)?;
    serde_json::from_str(&response).map_err(|_| CniError::Answer {
        command: "ADD",
        answer: response,
    })
}

/// Calls DEL. Succeeds if the pod is not connected, as the CNI specification requires.
pub fn del(attachment: &Attachment, run_dir: &Path) -> Result<(), CniError> {
    call("DEL", attachment, run_dir).map(drop)
}

fn call(command: &'static str, attachment: &Attachment, run_dir: &Path) -> Result<String, CniError> {
    let config = json!({
        "cniVersion": "1.1.0",
        "name": "svcnet-lab",
        "type": "svcnet",
        "socket": run_dir.join("cni.sock"),
        "runtimeConfig": attachment.runtime_config,
    });
    let args = format!(
        "IgnoreUnknown=1;K8S_POD_NAMESPACE={};K8S_POD_NAME={};K8S_POD_INFRA_CONTAINER_ID={};K8S_POD_UID={}",
        attachment.namespace, attachment.pod, attachment.container_id, attachment.uid,
    );

    let netns = netns::path_of(&attachment.netns).unwrap_or_else(|_| PathBuf::new());
    let mut plugin = Command::new("/proc/self/exe")
        .arg("cni")
        .env("CNI_COMMAND", command)
        .env("CNI_CONTAINERID", &attachment.container_id)
        .env("CNI_NETNS", netns)
        .env("CNI_IFNAME", "eth0")
        .env("CNI_PATH", "/opt/cni/bin")
        .env("CNI_ARGS", args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(CniError::Run)?;
    if let Some(mut stdin) = plugin.stdin.take() {
        // The plugin may exit without reading its input; its output then contains the reason.
        _ = stdin.write_all(config.to_string().as_bytes());
    }

    let output = plugin.wait_with_output().map_err(CniError::Run)?;
    let response = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(response);
    }

    Err(match serde_json::from_str::<ErrorResult>(&response) {
        Ok(result) => CniError::Refused {
            command,
            code: result.code,
            message: match result.details.as_str() {
                "" => result.msg,
                details => format!("{}: {details}", result.msg),
            },
        },
        Err(_) => CniError::Answer {
            command,
            answer: response,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_becomes_an_address_and_a_resolv_conf() {
        let added: Added = serde_json::from_value(json!({
            "cniVersion": "1.1.0",
            "interfaces": [{"name": "eth0"}],
            "ips": [{"address": "10.244.1.2/32", "gateway": "10.244.1.1", "interface": 0}],
            "dns": {
                "nameservers": ["10.96.0.10"],
                "search": ["default.svc.cluster.local", "svc.cluster.local", "cluster.local"],
                "options": ["ndots:5"],
            },
        }))
        .unwrap();

        assert_eq!(added.addresses(), ["10.244.1.2".parse::<IpAddr>().unwrap()]);

        let text = "search default.svc.cluster.local svc.cluster.local cluster.local\n\
                    nameserver 10.96.0.10\noptions ndots:5\n";
        assert_eq!(added.resolv_conf().as_deref(), Some(text));
    }

    #[test]
    fn without_name_servers_there_is_no_resolv_conf() {
        let added: Added = serde_json::from_value(json!({"ips": []})).unwrap();

        assert!(added.addresses().is_empty());
        assert_eq!(added.resolv_conf(), None);
    }
}

//! A fault: how it is injected and reverted, and how a diagnosis must identify it.

use std::net::Ipv4Addr;
use std::{fmt, fs};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use svcnet_e2e::{CommandOutput, Lab, binary, wait_until};

use super::world::{Fixture, Node};

#[derive(Debug, Clone)]
pub(super) enum Action {
    /// A script in a member of the lab.
    Shell {
        member: String,
        script: String,
    },
    Apply(String),
    /// The arguments of `kubectl delete`.
    Delete(String),
    Signal(Node, Signal),
    /// A host process listens on a port until svcnet has reserved the port, and then exits.
    Reserve(Node, u16),
    Release(Node, u16),
    /// Waits until the controllers have recorded the claim of a namespace to a name.
    AwaitClaim {
        name: String,
        namespace: &'static str,
    },
}

impl Action {
    pub(super) fn shell(member: &str, script: String) -> Self {
        Self::Shell {
            member: member.to_string(),
            script,
        }
    }
}

/// The kind of object or component that a fault changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    Advertisement,
    Agent,
    Certificate,
    Device,
    DnsEntry,
    Harmless,
    HttpRoute,
    Ingress,
    Iptables,
    Link,
    Name,
    Neighbour,
    Nftables,
    Operator,
    Order,
    Policy,
    Port,
    Route,
    Rule,
    Service,
    Sysctl,
}

impl Class {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Advertisement => "advertisement",
            Self::Agent => "agent",
            Self::Certificate => "certificate",
            Self::Device => "device",
            Self::DnsEntry => "DNS entry",
            Self::Harmless => "harmless",
            Self::HttpRoute => "HTTPRoute",
            Self::Ingress => "ingress",
            Self::Iptables => "iptables",
            Self::Link => "link",
            Self::Name => "name",
            Self::Neighbour => "neighbor",
            Self::Nftables => "nftables",
            Self::Operator => "operator",
            Self::Order => "order",
            Self::Policy => "policy",
            Self::Port => "port",
            Self::Route => "route",
            Self::Rule => "rule",
            Self::Service => "service",
            Self::Sysctl => "sysctl",
        }
    }
}

/// The expected effect of a fault on `svcnet status`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Impact {
    /// It breaks nothing, so `status` succeeds.
    Harmless,
    /// It may be intended, or affect only clients that svcnet does not know.
    Partial,
    /// If it breaks the connection, `status` fails.
    Broken,
    /// It may be intended. If it breaks the connection, `status` has a warning with this text.
    Reported(&'static str),
}

/// What a fault changes. Two faults of a case never have the same subject.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Subject {
    /// Any object of this class.
    Any(Class),
    OnNode {
        node: Node,
        class: Class,
        name: String,
    },
    /// The isolation of a pod, for one of the `policyTypes`.
    Isolation {
        pod: String,
        policy_type: &'static str,
    },
    Neighbour {
        member: String,
        address: Ipv4Addr,
    },
}

#[derive(Debug, Clone)]
pub(super) struct Fault {
    pub(super) class: Class,
    pub(super) subject: Subject,
    pub(super) inject: Vec<Action>,
    pub(super) revert: Vec<Action>,
    /// A diagnosis names the fault if it contains all words of one of these lists.
    pub(super) names: Vec<Vec<String>>,
    pub(super) impact: Impact,
}

impl Fault {
    pub(super) fn is_named_in(&self, text: &str) -> bool {
        self.names
            .iter()
            .any(|words| words.iter().all(|word| text.contains(word)))
    }

    pub(super) fn stops_agent(&self) -> bool {
        matches!(self.inject[..], [Action::Signal(..)])
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let class = self.class.as_str();
        // The keys of Secrets would fill the report.
        if self.class == Class::Certificate {
            return write!(f, "{class}: {:?}", self.names);
        }
        write!(f, "{class}: {:?}", self.inject)
    }
}

pub(super) fn perform(fixture: &Fixture, actions: &[Action]) {
    let lab = &fixture.lab;
    for action in actions {
        match action {
            Action::Shell { member, script } => crate::faults::shell(lab, member, script),
            Action::Apply(manifest) => lab.apply(&format!("---\n{manifest}")),
            Action::Delete(object) => {
                let words: Vec<&str> = ["delete", "--wait=false"]
                    .into_iter()
                    .chain(object.split(' '))
                    .collect();
                lab.kubectl(&words).text();
            }
            Action::AwaitClaim { name, namespace } => await_claim(lab, name, namespace),
            Action::Reserve(node, port) => reserve(lab, *node, *port),
            Action::Release(node, port) => {
                ports(lab, *node, &["release", &port.to_string()]).text();
            }
            Action::Signal(node, signal) => {
                let state = lab.state();
                let mut members = state["members"].as_array().unwrap().iter();
                let member = members.find(|member| member["name"] == node.name()).unwrap();
                let pid = i32::try_from(member["pid"].as_i64().unwrap()).unwrap();
                kill(Pid::from_raw(pid), *signal).unwrap();
            }
        }
    }
}

fn await_claim(lab: &Lab, name: &str, namespace: &str) {
    wait_until(&format!("{namespace} has claimed {name}"), || {
        let output = "--output=go-template={{range .data}}{{println .}}{{end}}";
        let claims = lab.kubectl(&["get", "--namespace=kube-system", "configmap/svcnet-names", output]);
        let mut lines = claims.out.lines();
        lines.any(|line| line.starts_with(name) && line.contains(namespace))
    });
}

/// Adds a reservation to the node's ledger. A real program would have to listen for 10 minutes.
fn reserve(lab: &Lab, node: Node, port: u16) {
    let directory = format!("{}/ports", crate::faults::data_dir(lab, &node.name()));
    let lock = fs::File::open(&directory).unwrap();
    lock.lock().unwrap();

    let path = format!("{directory}/ledger.json");
    let newest = fs::read(format!("{directory}/unsynced.json")).or_else(|_| fs::read(&path));
    let mut ledger: serde_json::Value = serde_json::from_slice(&newest.unwrap()).unwrap();
    ledger["generation"] = (ledger["generation"].as_u64().unwrap() + 1).into();
    ledger["reservations"]
        .as_array_mut()
        .unwrap()
        .push(serde_json::json!({
            "port": format!("{port}/TCP"),
            "address": "0.0.0.0",
            "isInUse": false,
            "unusedHours": 0,
        }));
    fs::write(path, ledger.to_string()).unwrap();
    drop(lock);

    await_port_state(lab, node, port, "waiting");
}

fn await_port_state(lab: &Lab, node: Node, port: u16, state: &str) {
    let port = format!("{port}/TCP");
    wait_until(&format!("{} lists {port} as {state}", node.name()), || {
        let listed = ports(lab, node, &[]);
        let mut rows = listed
            .text()
            .lines()
            .map(|row| Vec::from_iter(row.split_whitespace()));
        rows.any(|row| row.first() == Some(&port.as_str()) && row.get(2) == Some(&state))
    });
}

/// Runs `svcnet ports` on a node.
fn ports(lab: &Lab, node: Node, arguments: &[&str]) -> CommandOutput {
    let binary = binary().to_string_lossy().into_owned();
    let node = node.name();
    let directory = format!("--data-dir={}", crate::faults::data_dir(lab, &node));
    lab.exec(
        &node,
        &[&[binary.as_str(), "ports", &directory], arguments].concat(),
    )
}

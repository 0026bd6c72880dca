//! The files of a lab.
//!
//! ```text
//! /run/svcnet/labs/NAME/
//!   maker.json            process id of the `lab up` that creates the lab
//!   lab.json              options of the lab, written once by `lab up`
//!   ready                 exists when `lab up` has finished
//!   NETNS.resolv.conf     resolver settings for `lab exec` in a pod that an agent runs
//!   images.json           programs that pods run in place of images, written by `lab image`
//!   engine/               real images, in a lab with `--containers`
//!   relays/               processes through which the host reaches the lab, written by themselves
//!   nodes/n1/             data/ run/ etc/ of the node's processes
//!   nodes/n1/node.json    its process and arguments, written by `lab up` and `lab node`
//!   nodes/n1/log          output of its process
//!   pods/web1/pod.json    the pod's supervisor and its arguments, written by `lab pod run`
//!   pods/web1/log         output of the supervisor and the pod's command
//! ```
//!
//! Files are written under another name and renamed, so readers never see a partial one. The directory itself
//! reserves the name against a second `lab up`: it appears with `maker.json` in it, and disappears in one
//! step.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use svcnet_files::READABLE;
use svcnet_files::tree::{Proof, remove_tree};

use crate::names::{LAN, LabName, Member, NodeId, PodName, Stack, ip_list};
use crate::process::ProcessId;
use crate::site::{self, Site, Sites};

pub const LABS_DIR: &str = "/run/svcnet/labs";

#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error(
        "there is no lab {0}: `svcnet lab up{option}` creates it, `svcnet lab list` shows the existing ones",
        option = .0.option()
    )]
    NoLab(LabName),
    #[error(
        "lab {lab} is starting (process {pid}): `svcnet lab up{option}` waits until it is ready",
        option = .lab.option()
    )]
    Starting { lab: LabName, pid: i32 },
    #[error("lab {lab} has no node {node}: it has {nodes}, n1 to n{nodes}")]
    NoNode { lab: LabName, node: NodeId, nodes: u32 },
    #[error("lab {0} exists already")]
    Exists(LabName),
    #[error("{what} {path}")]
    Io {
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{path} is damaged; `svcnet lab down` removes the lab")]
    Damaged {
        path: PathBuf,
        source: serde_json::Error,
    },
}

/// The options of a lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LabRecord {
    pub name: LabName,
    /// The number of nodes, including those in sites.
    pub nodes: u32,
    #[serde(default)]
    pub sites: Sites,
    pub stack: Stack,
    /// The svcnet binary that the lab runs.
    pub binary: PathBuf,
    pub server_args: Vec<String>,
    pub agent_args: Vec<String>,
}

impl LabRecord {
    pub fn site_of(&self, node: NodeId) -> Option<&Site> {
        self.sites.of(node, self.nodes)
    }

    /// A node's addresses, on the segment or in its site.
    pub fn addresses(&self, node: NodeId) -> Vec<IpNet> {
        let network = if self.site_of(node).is_some() {
            site::NETWORK
        } else {
            LAN
        };
        network.addresses(node.host(), self.stack)
    }

    /// The value of `--node-ip`.
    pub fn node_ips(&self, node: NodeId) -> String {
        ip_list(&self.addresses(node))
    }

    pub fn routers(&self) -> impl Iterator<Item = Member> {
        self.sites.iter().map(|site| Member::Router(site.name.clone()))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeRecord {
    /// None while the node is stopped.
    pub process: Option<ProcessId>,
    pub args: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodRecord {
    pub node: NodeId,
    /// Kubernetes namespace of the pod.
    pub namespace: String,
    /// The supervisor that was started last.
    pub process: Option<ProcessId>,
    /// Arguments of `svcnet`: `pod run …`.
    pub args: Vec<String>,
    /// Whether `lab node stop` stopped it, so that `lab node start` restarts it.
    pub resume: bool,
}

/// The directory of a lab, which may not exist.
#[derive(Debug, Clone)]
pub struct LabDir {
    path: PathBuf,
    name: LabName,
}

impl LabDir {
    pub fn of(name: &LabName) -> Self {
        Self {
            path: Path::new(LABS_DIR).join(name.as_str()),
            name: name.clone(),
        }
    }

    /// Reserves the name for this process; fails with [`StateError::Exists`] if it is taken.
    #[expect(clippy::disallowed_methods, reason = "this call created the directory")]
    pub fn claim(&self) -> Result<(), StateError> {
        let temporary = self.temporary("new");
        fs::create_dir_all(&temporary).map_err(failed("create", &temporary))?;

        let claimed = self.claim_with(&temporary);
        if claimed.is_err() {
            _ = fs::remove_dir_all(&temporary);
        }

        claimed
    }

    fn claim_with(&self, temporary: &Path) -> Result<(), StateError> {
        use io::ErrorKind::{AlreadyExists, DirectoryNotEmpty};

        write(&temporary.join("maker.json"), &ProcessId::this())?;

        // The rename only replaces an empty directory.
        match fs::rename(temporary, &self.path) {
            Err(error) if matches!(error.kind(), DirectoryNotEmpty | AlreadyExists) => {
                Err(StateError::Exists(self.name.clone()))
            }
            renamed => renamed.map_err(failed("create", &self.path)),
        }
    }

    /// A temporary directory next to the lab's. Its name is not valid for a lab, so it is never listed.
    fn temporary(&self, purpose: &str) -> PathBuf {
        Path::new(LABS_DIR).join(format!(".{}.{}.{purpose}", self.name, std::process::id()))
    }

    /// The `lab up` that is creating the lab; none if it has finished or was killed.
    pub(crate) fn creator(&self) -> Option<ProcessId> {
        if self.is_complete() {
            return None;
        }

        let creator: ProcessId = read(&self.path.join("maker.json")).ok()??;
        if creator.is_alive() { Some(creator) } else { None }
    }

    /// Whether the lab exists, complete or not.
    pub fn exists(&self) -> bool {
        self.path.is_dir()
    }

    pub fn record(&self) -> Result<LabRecord, StateError> {
        let record = read(&self.path.join("lab.json"))?;
        record.ok_or_else(|| match self.creator() {
            Some(creator) => StateError::Starting {
                lab: self.name.clone(),
                pid: creator.pid,
            },
            None => StateError::NoLab(self.name.clone()),
        })
    }

    /// Fails if the lab has no such node, or another process is creating the lab.
    pub fn expect_node(&self, node: NodeId) -> Result<(), StateError> {
        let nodes = self.record()?.nodes;
        if let Some(creator) = self.creator()
            && Some(creator) != ProcessId::this()
        {
            return Err(StateError::Starting {
                lab: self.name.clone(),
                pid: creator.pid,
            });
        }

        if NodeId::first(nodes).is_ok_and(|all| all.contains(&node)) {
            return Ok(());
        }
        Err(StateError::NoNode {
            lab: self.name.clone(),
            node,
            nodes,
        })
    }

    /// Writes the options and links the lab's binary into [`Self::programs`].
    pub fn write_record(&self, record: &LabRecord) -> Result<(), StateError> {
        let link = self.programs().join("svcnet");
        fs::create_dir_all(self.programs())
            .and_then(|()| symlink(&record.binary, &link))
            .map_err(failed("write", link))?;
        write(&self.path.join("lab.json"), record)
    }

    /// A file of the BGP router.
    pub(crate) fn bird(&self, extension: &str) -> PathBuf {
        self.path.join(format!("bird.{extension}"))
    }

    /// First directory on the PATH of members; contains the lab's `svcnet`.
    pub fn programs(&self) -> PathBuf {
        self.path.join("bin")
    }

    /// Whether `lab up` has finished.
    pub fn is_complete(&self) -> bool {
        self.path.join("ready").exists()
    }

    pub fn mark_complete(&self) -> Result<(), StateError> {
        let path = self.path.join("ready");
        fs::write(&path, "").map_err(failed("write", path))
    }

    pub fn name(&self) -> &LabName {
        &self.name
    }

    pub fn node(&self, node: NodeId) -> NodeDir {
        NodeDir {
            path: self.path.join("nodes").join(node.to_string()),
        }
    }

    pub fn pod(&self, pod: &PodName) -> PodDir {
        PodDir {
            path: self.path.join("pods").join(pod.as_str()),
        }
    }

    /// The pods that were started and not removed, including those that exited.
    pub fn pods(&self) -> Vec<PodName> {
        children(&self.path.join("pods"))
    }

    /// A copy of the `/etc/resolv.conf` of a pod's containers.
    pub(crate) fn resolv_conf(&self, netns: &str) -> PathBuf {
        self.path.join(format!("{netns}.resolv.conf"))
    }

    pub(crate) fn relays(&self) -> PathBuf {
        self.path.join("relays")
    }

    pub fn images(&self) -> PathBuf {
        self.path.join("images.json")
    }

    pub fn engine(&self) -> PathBuf {
        self.path.join("engine")
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.node(NodeId::SERVER).etc().join("kubeconfig.yaml")
    }

    /// The server's own token.
    pub fn token(&self) -> PathBuf {
        self.node(NodeId::SERVER).data().join("token")
    }

    pub fn log(&self, member: &Member) -> Option<PathBuf> {
        match member {
            Member::Node(node) => Some(self.node(*node).log()),
            Member::Pod(pod) => Some(self.pod(pod).log()),
            Member::Client | Member::Lan | Member::Router(_) => None,
        }
    }

    /// Removes all files of the lab, and parent directories that become empty.
    pub fn remove(&self) -> Result<(), StateError> {
        let temporary = self.temporary("old");
        // A user may have mounted a folder into a node's files.
        let removed = fs::rename(&self.path, &temporary).and_then(|()| {
            remove_tree(&temporary, Proof::Recorded(&[temporary.clone()].into()), &|| {
                false
            })?
            .complete()
        });
        match removed {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(failed("remove", &self.path)(e)),
            _ => {}
        }

        // Fails while other labs exist.
        _ = fs::remove_dir(LABS_DIR).and_then(|()| fs::remove_dir(svcnet_model::wellknown::DEFAULT_RUN_DIR));
        Ok(())
    }
}

/// All labs, complete or not.
pub fn labs() -> Vec<LabName> {
    children(Path::new(LABS_DIR))
}

#[derive(Debug, Clone)]
pub struct NodeDir {
    path: PathBuf,
}

impl NodeDir {
    /// `--data-dir` of its process.
    pub fn data(&self) -> PathBuf {
        self.path.join("data")
    }

    /// `--run-dir` of its process.
    pub fn run(&self) -> PathBuf {
        self.path.join("run")
    }

    /// Replaces /etc/svcnet of a host.
    pub fn etc(&self) -> PathBuf {
        self.path.join("etc")
    }

    /// The join token.
    pub fn token(&self) -> PathBuf {
        self.etc().join("token")
    }

    pub fn log(&self) -> PathBuf {
        self.path.join("log")
    }

    pub fn create(&self) -> Result<(), StateError> {
        for path in [self.data(), self.run(), self.etc()] {
            fs::create_dir_all(&path).map_err(failed("create", path))?;
        }
        Ok(())
    }

    /// None if the node was never started.
    pub fn record(&self) -> Result<Option<NodeRecord>, StateError> {
        read(&self.path.join("node.json"))
    }

    pub fn write_record(&self, record: &NodeRecord) -> Result<(), StateError> {
        write(&self.path.join("node.json"), record)
    }
}

#[derive(Debug, Clone)]
pub struct PodDir {
    path: PathBuf,
}

impl PodDir {
    pub fn log(&self) -> PathBuf {
        self.path.join("log")
    }

    pub fn create(&self) -> Result<(), StateError> {
        fs::create_dir_all(&self.path).map_err(failed("create", &self.path))
    }

    pub fn record(&self) -> Result<Option<PodRecord>, StateError> {
        read(&self.path.join("pod.json"))
    }

    pub fn write_record(&self, record: &PodRecord) -> Result<(), StateError> {
        write(&self.path.join("pod.json"), record)
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the directory has only a record and a log"
    )]
    pub fn remove(&self) -> Result<(), StateError> {
        match fs::remove_dir_all(&self.path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(failed("remove", &self.path)(e)),
            _ => Ok(()),
        }
    }
}

/// Reads a JSON file; none if it does not exist.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, StateError> {
    let text = match fs::read(path) {
        Ok(text) => text,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(failed("read", path)(e)),
    };

    serde_json::from_slice(&text)
        .map(Some)
        .map_err(|source| StateError::Damaged {
            path: path.to_path_buf(),
            source,
        })
}

/// Replaces a JSON file in one step.
pub(crate) fn write<T: Serialize>(path: &Path, value: &T) -> Result<(), StateError> {
    let text = serde_json::to_vec_pretty(value).map_err(|source| StateError::Damaged {
        path: path.to_path_buf(),
        source,
    })?;
    svcnet_files::replace(path, &text, READABLE).map_err(failed("write", path))
}

pub(crate) fn failed(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> StateError {
    let path = path.into();
    move |source| StateError::Io { what, path, source }
}

/// The directory's entries that are valid names; empty if it does not exist.
fn children<T: std::str::FromStr + Ord>(path: &Path) -> Vec<T> {
    let Ok(entries) = fs::read_dir(path) else {
        return Vec::new();
    };

    let mut names: Vec<T> = entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    names.sort();
    names
}

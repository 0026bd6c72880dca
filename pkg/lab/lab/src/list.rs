//! `lab list`: labs and the state of their members.

use std::path::PathBuf;

use serde::Serialize;
use svcnet_netlink::netns;

use crate::cluster_pods::{self, ClusterPod};
use crate::names::{LabName, Member, NodeId, SiteName};
use crate::plan::server_url;
use crate::pod::cleanup_record::{CleanupRecord, Stage};
use crate::process::{self, ProcessId};
use crate::state::{self, LabDir, LabRecord, PodRecord};
use crate::{router, segment};

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LabView {
    pub name: LabName,
    /// Whether `lab up` finished.
    pub complete: bool,
    /// Process id of a `lab up` that is still running.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub starting: Option<i32>,
    /// URL of its API server, as seen from its members.
    pub server: String,
    pub kubeconfig: String,
    pub members: Vec<MemberView>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberView {
    pub name: String,
    pub kind: Kind,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    pub netns: String,
    pub state: State,
    /// The agent (and server) of a node, or the supervisor of a pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid: Option<i32>,
    /// All processes in the member's network namespace.
    pub pids: Vec<i32>,
    /// Site of a node that is behind NAT.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<SiteName>,
    /// Node of a pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// Kubernetes namespace of a pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// `--data-dir` of a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_dir: Option<PathBuf>,
    /// `--run-dir` of a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run_dir: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// The node with the server.
    Server,
    Agent,
    /// The host outside the cluster.
    Client,
    /// Connects a site to the segment.
    Router,
    Pod,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The member's process is running. The client and routers are always running.
    Running,
    /// Running, with its cable cut.
    Cut,
    Stopped,
    /// A pod that is not listening yet.
    Starting,
    Ready,
    /// A pod that was ready before.
    NotReady,
}

impl State {
    pub fn word(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Cut => "cut",
            Self::Stopped => "stopped",
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::NotReady => "not ready",
        }
    }
}

pub fn list() -> Vec<LabView> {
    state::labs().iter().map(view).collect()
}

pub fn view(name: &LabName) -> LabView {
    let dir = LabDir::of(name);
    let record = dir.record().ok();
    let cut_members = segment::cut_cables(name);

    let mut members = Vec::new();
    if let Some(record) = &record {
        for id in NodeId::first(record.nodes).unwrap_or_default() {
            members.push(node_view(&dir, record, id, &cut_members));
        }
    }
    members.push(host_view(&dir, Member::Client, Kind::Client, &cut_members));

    for site in record.iter().flat_map(|record| record.sites.iter()) {
        members.push(router_view(&dir, &site.name, &cut_members));
    }

    for pod in dir.pods() {
        if let Ok(Some(record)) = dir.pod(&pod).record()
            && let Some(view) = pod_view(&dir, Member::Pod(pod), &record)
        {
            members.push(view);
        }
    }
    members.extend(cluster_pods::list(name).iter().map(cluster_pod_view));

    LabView {
        name: name.clone(),
        starting: dir.creator().map(|creator| creator.pid),
        complete: dir.is_complete(),
        server: server_url(),
        kubeconfig: dir.kubeconfig().display().to_string(),
        members,
    }
}

fn base_view(dir: &LabDir, member: Member, kind: Kind) -> MemberView {
    let netns = dir.name().netns(&member);
    let processes = process::in_netns(&netns);

    MemberView {
        kind,
        address: member.segment_address().map(|address| address.to_string()),
        netns,
        state: State::Stopped,
        pid: None,
        pids: processes.into_iter().map(|process| process.pid).collect(),
        site: None,
        node: None,
        namespace: None,
        data_dir: None,
        run_dir: None,
        log: dir.log(&member).map(|path| path.display().to_string()),
        name: member.to_string(),
    }
}

/// A member without a process of its own.
fn host_view(dir: &LabDir, name: Member, kind: Kind, cut_members: &[String]) -> MemberView {
    let is_cut = cut_members.contains(&name.to_string());
    MemberView {
        state: if is_cut { State::Cut } else { State::Running },
        ..base_view(dir, name, kind)
    }
}

fn router_view(dir: &LabDir, site: &SiteName, cut_members: &[String]) -> MemberView {
    MemberView {
        address: router::address(dir.name(), site).ok().map(|ip| ip.to_string()),
        ..host_view(dir, Member::Router(site.clone()), Kind::Router, cut_members)
    }
}

fn node_view(dir: &LabDir, lab: &LabRecord, id: NodeId, cut_members: &[String]) -> MemberView {
    let kind = if id == NodeId::SERVER {
        Kind::Server
    } else {
        Kind::Agent
    };
    let running_process = dir
        .node(id)
        .record()
        .ok()
        .flatten()
        .and_then(|record| record.process)
        .filter(|process| process.is_alive());

    MemberView {
        pid: running_process.map(|process| process.pid),
        state: match running_process {
            None => State::Stopped,
            Some(_) if cut_members.contains(&id.to_string()) => State::Cut,
            Some(_) => State::Running,
        },
        address: lab.addresses(id).first().map(|net| net.addr().to_string()),
        site: lab.site_of(id).map(|site| site.name.clone()),
        data_dir: Some(dir.node(id).data()),
        run_dir: Some(dir.node(id).run()),
        ..base_view(dir, Member::Node(id), kind)
    }
}

/// Returns `None` if the pod exited and left nothing behind, for example because its Pod object was deleted.
fn pod_view(dir: &LabDir, name: Member, record: &PodRecord) -> Option<MemberView> {
    let running_process = record.process.filter(|process: &ProcessId| process.is_alive());
    let netns = dir.name().netns(&name);
    let has_netns = netns::path_of(&netns).is_ok_and(|path| path.exists());
    if running_process.is_none() && !has_netns && !record.resume {
        return None;
    }

    let current = CleanupRecord::read(&dir.node(record.node).run(), &netns)
        .ok()
        .flatten();

    Some(MemberView {
        pid: running_process.map(|process| process.pid),
        address: current
            .as_ref()
            .and_then(|current| current.address)
            .map(|address| address.to_string()),
        state: match (running_process, current.map(|current| current.stage)) {
            (None, _) => State::Stopped,
            (Some(_), Some(Stage::Ready)) => State::Ready,
            (Some(_), Some(Stage::NotReady | Stage::Waiting)) => State::NotReady,
            (Some(_), _) => State::Starting,
        },
        node: Some(record.node),
        namespace: Some(record.namespace.clone()),
        ..base_view(dir, name, Kind::Pod)
    })
}

/// The view of a pod that an agent runs. It lacks readiness, which only the API server knows.
fn cluster_pod_view(pod: &ClusterPod) -> MemberView {
    let pids: Vec<i32> = pod.processes().into_iter().map(|process| process.pid).collect();
    MemberView {
        name: pod.of.pod.clone(),
        kind: Kind::Pod,
        address: pod.address().map(|address| address.to_string()),
        netns: pod.netns.clone(),
        state: if pids.is_empty() {
            State::Stopped
        } else {
            State::Running
        },
        pid: pids.first().copied(),
        pids,
        site: None,
        node: pod.of.node.parse().ok(),
        namespace: Some(pod.of.namespace.clone()),
        data_dir: None,
        run_dir: None,
        log: None,
    }
}

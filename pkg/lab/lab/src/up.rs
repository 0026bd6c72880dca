//! `lab up`: creates a lab and waits until its cluster works.

use std::fmt;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, ListParams};
use nix::sys::signal::Signal;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use svcnet_files::PRIVATE;
use svcnet_lab_kubelet::images::engine::{Engine, EngineKind};
use svcnet_model::read::node;
use svcnet_netlink::netns::NetNs;
use svcnet_runtime::lenient::Lenient as _;

pub use crate::compat::up::*;
use crate::names::{LabName, Member, NameError, NodeId, Stack};
use crate::plan::{LabPlan, NodePlan};
use crate::process::{Launch, ProcessId, last_lines};
use crate::site::Sites;
use crate::state::{LabDir, LabRecord, NodeRecord, StateError};
use crate::{down, interrupt, segment};

/// Each poll takes CPU time from the starting nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(8);
/// How long a lab may take to become ready. It is generous, because machines are often busy.
const TIMEOUT: Duration = Duration::from_secs(90);
const NODES_DEFAULT: u32 = 3;
const LOG_LINES: usize = 15;
/// Health endpoint of agents (`--metrics-bind-address`).
const OPS_ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 10249);

/// A command was interrupted by Ctrl-C or SIGTERM.
#[derive(Debug, thiserror::Error)]
#[error("interrupted by {0}")]
pub struct Interrupted(pub Signal);

#[derive(Debug, Clone)]
pub struct UpOptions {
    pub name: LabName,
    /// Nodes outside the sites. None for the default, or for the size of an existing lab.
    pub nodes: Option<u32>,
    pub sites: Sites,
    pub stack: Stack,
    pub binary: PathBuf,
    pub server_args: Vec<String>,
    pub agent_args: Vec<String>,
    /// Real images come from the first of these engines that works. Empty for stand-ins.
    pub engines: Vec<EngineKind>,
    /// Whether to keep a lab that fails to start, for inspection.
    pub keep: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// The process id of another `lab up` of the same name.
    Waiting(i32),
    Segment,
    Server,
    Node(NodeId),
    Cluster,
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting(pid) => write!(f, "the lab is already starting (process {pid}): waiting for it"),
            Self::Segment => f.write_str("created network namespaces and cables"),
            Self::Server => f.write_str("started the server"),
            Self::Node(node) => write!(f, "{node} is ready"),
            Self::Cluster => f.write_str("all nodes are Ready"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Made,
    /// The lab existed and is unchanged.
    WasUp,
}

/// Creates a lab and returns when it is ready. Removes it after a failure, unless `keep` is set.
pub fn up(options: UpOptions, progress: &(dyn Fn(Progress) + Sync)) -> anyhow::Result<Outcome> {
    if !nix::unistd::geteuid().is_root() {
        bail!("a lab needs root to create network namespaces (try: sudo svcnet lab up)");
    }

    let record = record(&options);
    let plan = LabPlan::of(&record)?;
    let dir = LabDir::of(&record.name);

    while let Err(error) = dir.claim() {
        if !matches!(error, StateError::Exists(_)) {
            return Err(error.into());
        }
        wait_for_creator(&dir, progress)?;
        // The other `lab up` may have failed and removed the lab.
        if dir.exists() {
            return check_existing(&dir, &options);
        }
    }

    let created = create(&dir, &record, &plan, &options.engines, progress);
    if created.is_err() && !options.keep {
        down::down(&record.name).context("the lab failed to start and could not be removed")?;
    }

    created.map(|()| Outcome::Made)
}

pub fn plan(options: &UpOptions) -> Result<LabPlan, NameError> {
    LabPlan::of(&record(options))
}

fn record(options: &UpOptions) -> LabRecord {
    let default = if options.sites.is_empty() {
        NODES_DEFAULT
    } else {
        1
    };

    LabRecord {
        name: options.name.clone(),
        nodes: options
            .nodes
            .unwrap_or(default)
            .saturating_add(options.sites.nodes()),
        sites: options.sites.clone(),
        stack: options.stack,
        binary: options.binary.clone(),
        server_args: options.server_args.clone(),
        agent_args: options.agent_args.clone(),
    }
}

/// Waits while another process creates the lab.
fn wait_for_creator(dir: &LabDir, progress: &(dyn Fn(Progress) + Sync)) -> anyhow::Result<()> {
    if let Some(creator) = dir.creator() {
        progress(Progress::Waiting(creator.pid));
    }
    while dir.creator().is_some() {
        check_interrupt()?;
        thread::sleep(POLL_INTERVAL);
    }

    Ok(())
}

/// Fails after Ctrl-C or SIGTERM.
fn check_interrupt() -> anyhow::Result<()> {
    match interrupt::received() {
        Some(signal) => Err(Interrupted(signal).into()),
        None => Ok(()),
    }
}

fn check_existing(dir: &LabDir, options: &UpOptions) -> anyhow::Result<Outcome> {
    ensure!(dir.is_complete(), incomplete_message(dir.name()));

    let record = dir.record()?;
    if !options.sites.is_empty() && options.sites != record.sites {
        bail!(
            "lab {} is already up, without these sites: remove it first, or give the new one another name \
             with --lab",
            record.name
        );
    }

    let requested = options
        .nodes
        .map(|nodes| nodes.saturating_add(record.sites.nodes()));
    if let Some(requested) = requested
        && requested != record.nodes
    {
        bail!(
            "lab {} is already up, with {} nodes instead of {requested}: remove it first, or give the new \
             one another name with --lab",
            record.name,
            record.nodes
        );
    }

    if options.stack == Stack::Dual && record.stack == Stack::Single {
        bail!(
            "lab {} is already up, without IPv6: remove it first, or give the new one another name with \
             --lab",
            record.name
        );
    }

    let engine = Engine::open(&dir.engine())?;
    if !options.engines.is_empty() && !engine.is_some_and(|engine| options.engines.contains(&engine.kind())) {
        bail!(
            "lab {} is already up, without these --containers: remove it first, or give the new one \
             another name with --lab",
            record.name
        );
    }

    // If /run is on a disk, the files survive a reboot, but nothing else does.
    ensure!(
        NetNs::open(&record.name.netns(&Member::Lan)).is_ok(),
        incomplete_message(dir.name())
    );
    Ok(Outcome::WasUp)
}

fn incomplete_message(lab: &LabName) -> String {
    let option = lab.option();
    format!(
        "lab {lab} is incomplete, because its `lab up` was killed or ran with --keep: `svcnet lab \
         down{option}` removes it, then try again"
    )
}

fn create(
    dir: &LabDir,
    record: &LabRecord,
    plan: &LabPlan,
    engines: &[EngineKind],
    progress: &(dyn Fn(Progress) + Sync),
) -> anyhow::Result<()> {
    dir.write_record(record)?;
    if !engines.is_empty() {
        Engine::create(&dir.engine(), engines)?;
    }

    segment::build(plan).context("create the lab's network; `svcnet check` shows what this host lacks")?;
    progress(Progress::Segment);

    let deadline = Instant::now() + TIMEOUT;
    for (index, node) in plan.nodes.iter().enumerate() {
        check_interrupt()?;
        start_node(dir, record, node)?;
        if index == 0 {
            create_tokens(dir, &plan.nodes[1..], deadline)?;
            progress(Progress::Server);
        }
    }

    let nodes: Vec<NodeId> = plan.nodes.iter().map(|node| node.node).collect();
    wait_for_nodes(dir, &nodes, deadline, progress)?;
    wait_for_api(dir, &nodes, deadline)?;
    progress(Progress::Cluster);
    Ok(dir.mark_complete()?)
}

pub fn start_node(dir: &LabDir, record: &LabRecord, plan: &NodePlan) -> anyhow::Result<()> {
    let node_dir = dir.node(plan.node);
    node_dir.create()?;
    fs::write(&plan.config_path, &plan.config)
        .with_context(|| format!("write {}", plan.config_path.display()))?;

    let netns = NetNs::open(&record.name.netns(&Member::Node(plan.node)))?;
    let launch = Launch {
        program: record.binary.clone(),
        args: plan.args.iter().map(Into::into).collect(),
        log: node_dir.log(),
        netns: &netns,
    };

    let child = launch.start()?;
    node_dir.write_record(&NodeRecord {
        process: i32::try_from(child.id()).ok().and_then(ProcessId::of),
        args: plan.args.clone(),
    })?;
    Ok(())
}

/// Polls until the check succeeds. Its error says why the node is not ready yet.
fn poll_node<T>(
    dir: &LabDir,
    node: NodeId,
    deadline: Instant,
    mut check: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let process = dir.node(node).record()?.and_then(|record| record.process);
    let log = dir.node(node).log();

    loop {
        let reason = match check() {
            Ok(found) => return Ok(found),
            Err(reason) => reason,
        };

        check_interrupt()?;
        if !process.is_some_and(ProcessId::is_alive) {
            bail!(
                "the process of {node} exited. Last log lines:\n{}",
                last_lines(&log, LOG_LINES)
            );
        }
        if Instant::now() > deadline {
            bail!(
                "{node} is not ready after {TIMEOUT:?}: {reason}. Last log lines:\n{}",
                last_lines(&log, LOG_LINES)
            );
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Creates a join token for each agent, valid for its node only.
fn create_tokens(dir: &LabDir, nodes: &[NodePlan], deadline: Instant) -> anyhow::Result<()> {
    // The server writes its own token once it listens.
    poll_node(dir, NodeId::SERVER, deadline, || {
        let written = fs::metadata(dir.token()).is_ok_and(|meta| meta.len() > 0);
        ensure!(written, "it has not written its token yet");
        Ok(())
    })?;

    let netns = NetNs::open(&dir.name().netns(&Member::Node(NodeId::SERVER)))?;
    for node in nodes {
        dir.node(node.node).create()?;
        let token = netns.run(|| {
            poll_node(dir, NodeId::SERVER, deadline, || {
                create_token(dir, node.node).map_err(|error| anyhow!("it cannot create a token: {error}"))
            })
        })??;

        let path = dir.node(node.node).token();
        svcnet_files::replace(&path, token.as_bytes(), PRIVATE)
            .with_context(|| format!("write {}", path.display()))?;
    }

    Ok(())
}

/// Runs one request as an administrator, in this thread's network namespace.
fn request<T>(
    dir: &LabDir,
    send: impl AsyncFnOnce(kube::Client) -> Result<T, kube::Error>,
) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let client = svcnet_runtime::connect::client(&dir.kubeconfig()).await?;
        Ok(send(client).await?)
    })
}

/// Sends a request without a body to the lab's API.
pub fn request_on_server<T: DeserializeOwned + Send>(
    dir: &LabDir,
    method: &str,
    path: &str,
) -> anyhow::Result<T> {
    let netns = NetNs::open(&dir.name().netns(&Member::Node(NodeId::SERVER)))?;
    let http_request = http::Request::builder()
        .method(method)
        .uri(path)
        .body(Vec::new())?;
    netns.run(|| request(dir, async |client| client.request(http_request).await))?
}

#[derive(Deserialize)]
struct CreatedToken {
    token: Option<String>,
}

fn create_token(dir: &LabDir, node: NodeId) -> anyhow::Result<String> {
    let body = json!({"role": "join", "node": node.to_string(), "description": "svcnet lab"});
    let post = http::Request::post("/svcnet/v1/tokens").body(body.to_string().into_bytes())?;

    let created: CreatedToken = request(dir, async |client| client.request(post).await)?;
    created.token.context("the server's response contains no token")
}

pub fn wait_for_nodes(
    dir: &LabDir,
    nodes: &[NodeId],
    deadline: Instant,
    progress: &(dyn Fn(Progress) + Sync),
) -> anyhow::Result<()> {
    thread::scope(|scope| {
        let (sender, receiver) = mpsc::channel();
        for node in nodes {
            let sender = sender.clone();
            scope.spawn(move || sender.send((*node, wait_for_node(dir, *node, deadline))));
        }
        drop(sender);

        let mut failure = None;
        for (node, result) in receiver {
            match result {
                Ok(()) => progress(Progress::Node(node)),
                Err(error) => failure = failure.or(Some(error)),
            }
        }

        failure.map_or(Ok(()), Err)
    })
}

fn wait_for_node(dir: &LabDir, node: NodeId, deadline: Instant) -> anyhow::Result<()> {
    let netns = NetNs::open(&dir.name().netns(&Member::Node(node)))?;
    netns.run(|| {
        poll_node(dir, node, deadline, || match ready(OPS_ADDRESS) {
            Ok((true, _)) => Ok(()),
            Ok((false, reason)) => Err(anyhow!(reason)),
            Err(error) => Err(anyhow!("{OPS_ADDRESS}/readyz does not respond: {error}")),
        })
    })?
}

/// Queries `/readyz` in this thread's network namespace: whether everything is ready, and what is not.
pub fn ready(address: SocketAddr) -> io::Result<(bool, String)> {
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    stream.write_all(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;

    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    let failed: Vec<&str> = body.lines().filter_map(|line| line.strip_prefix("[-]")).collect();
    Ok((head.starts_with("HTTP/1.1 200"), failed.join("; ")))
}

/// Waits until the API shows every node as Ready and with a pod network.
pub fn wait_for_api(dir: &LabDir, nodes: &[NodeId], deadline: Instant) -> anyhow::Result<()> {
    let netns = NetNs::open(&dir.name().netns(&Member::Node(NodeId::SERVER)))?;
    netns.run(|| {
        poll_node(dir, NodeId::SERVER, deadline, || {
            match unready_nodes(dir, nodes)?.first() {
                None => Ok(()),
                Some(node) => Err(anyhow!("its API does not show {node} as Ready with a podCIDR")),
            }
        })
    })?
}

fn unready_nodes(dir: &LabDir, nodes: &[NodeId]) -> anyhow::Result<Vec<NodeId>> {
    let listed = request(dir, async |client| {
        Api::<Node>::all(client)
            .list_leniently(&ListParams::default())
            .await
    })?;

    let ready: Vec<&str> = listed
        .iter()
        .filter(|node| node::is_ready(node) && !node::pod_cidrs(node).is_empty())
        .filter_map(|node| node.metadata.name.as_deref())
        .collect();
    Ok(nodes
        .iter()
        .copied()
        .filter(|id| !ready.contains(&id.to_string().as_str()))
        .collect())
}

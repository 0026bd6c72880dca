//! Containers, and who runs them.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::Stream;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

/// A container to start. Everything is resolved: the image's defaults, `$(VARIABLE)`, ConfigMaps, Secrets, paths of volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    pub pod_uid: String,
    pub name: String,
    /// How often it was restarted.
    pub attempt: u32,
    /// Name of the pod's network namespace. None for `hostNetwork`: the one that this program runs in.
    pub netns: Option<String>,
    pub hostname: String,
    /// Program and arguments.
    pub command: Vec<String>,
    pub env: Vec<(String, String)>,
    pub working_dir: PathBuf,
    pub user: User,
    /// Supplementary groups of its processes.
    pub groups: Vec<u32>,
    /// The files of a real image, in place of the host's programs. The container changes only its copies.
    #[serde(default)]
    pub root: Option<PathBuf>,
    /// Files of a stand-in. They lie over the programs of the host, which the container sees too, and it may change its copies.
    #[serde(skip)]
    pub files: Vec<ImageFile>,
    /// They lie over everything else, in this order.
    pub mounts: Vec<Mount>,
    pub read_only_root: bool,
    /// A terminal in place of three streams.
    pub terminal: bool,
    /// Whether its input stays open for `kubectl attach`.
    pub stdin: bool,
    /// Whether the first client of `attach` that ends its input ends that of the container too.
    pub stdin_once: bool,
    pub limits: Limits,
    /// Gets the output, in the format of the CRI: `TIME stdout|stderr F|P TEXT`. A file that has become too long is renamed to the
    /// same name with `.1` at its end, in place of an earlier one.
    pub log: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageFile {
    pub path: PathBuf,
    pub content: Vec<u8>,
    pub executable: bool,
}

/// A file or directory of the host that a container sees.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// May be `/proc/PID/fd/N` of this program, which is valid until [`ContainerRuntime::start`] returns.
    pub from: PathBuf,
    pub to: PathBuf,
    pub read_only: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Limits {
    /// In bytes.
    pub memory: Option<u64>,
    /// In thousandths of a core.
    pub cpu: Option<u64>,
    pub processes: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// As a shell reports it: 128 plus the signal, if one ended the process.
    pub code: i32,
    /// Whether it exceeded its memory limit.
    pub out_of_memory: bool,
}

/// Starts containers.
#[async_trait]
pub trait ContainerRuntime: Send + Sync + 'static {
    async fn start(&self, spec: &ContainerSpec) -> anyhow::Result<Arc<dyn Container>>;

    /// Like [`Self::start`], in the PID namespace of a running container of the same pod (`kubectl debug --target`).
    async fn start_beside(&self, _spec: &ContainerSpec, target: &str) -> anyhow::Result<Arc<dyn Container>> {
        anyhow::bail!("this runtime cannot share the processes of container {target}")
    }

    /// Containers that an earlier process of this program started, as long as their pods are not removed. Those that have ended since
    /// then return at once from [`Container::wait`].
    async fn running(&self) -> anyhow::Result<Vec<(ContainerSpec, Arc<dyn Container>)>>;

    /// Deletes the files of a pod whose containers have ended.
    async fn remove_pod(&self, pod_uid: &str) -> anyhow::Result<()>;
}

#[async_trait]
pub trait Container: Send + Sync {
    /// `svcnet://` and 64 hexadecimal digits, as `kubectl describe` shows it.
    fn id(&self) -> String;

    /// Waits until it has ended. Any number of callers may wait.
    async fn wait(&self) -> Exit;

    /// Sends a signal to its first process. SIGKILL ends all of them.
    async fn signal(&self, signal: nix::sys::signal::Signal) -> anyhow::Result<()>;

    /// Runs another program in it.
    async fn exec(&self, command: &[String], io: Io) -> anyhow::Result<Session>;

    /// Connects to the streams of its first process.
    async fn attach(&self, io: Io) -> anyhow::Result<Session>;
}

/// The streams that a client wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Io {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub terminal: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TerminalSize {
    pub width: u16,
    pub height: u16,
}

pub type Input = Pin<Box<dyn AsyncWrite + Send>>;
pub type Output = Pin<Box<dyn AsyncRead + Send>>;

/// A program with its streams. Dropping it closes them; a program of `exec` then gets SIGHUP, as after a lost terminal.
pub struct Session {
    pub stdin: Option<Input>,
    pub stdout: Option<Output>,
    pub stderr: Option<Output>,
    pub resize: Option<mpsc::Sender<TerminalSize>>,
    pub exit: BoxFuture<'static, Exit>,
}

/// Names a container of a pod on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerRef {
    pub namespace: String,
    pub pod: String,
    /// The UID that the API server expects, if it names one.
    pub uid: Option<String>,
    pub container: String,
}

/// The parameters of the kubelet's `/containerLogs`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogOptions {
    pub follow: bool,
    pub previous: bool,
    pub timestamps: bool,
    pub since: Option<jiff::Timestamp>,
    pub tail_lines: Option<u64>,
    pub limit_bytes: Option<u64>,
}

#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    BadRequest(String),
    #[error(transparent)]
    Failed(#[from] anyhow::Error),
}

/// What the kubelet's port asks of the pods on this node.
#[async_trait]
pub trait PodAccess: Send + Sync + 'static {
    async fn exec(&self, of: &ContainerRef, command: &[String], io: Io) -> Result<Session, AccessError>;
    async fn attach(&self, of: &ContainerRef, io: Io) -> Result<Session, AccessError>;
    async fn logs(
        &self,
        of: &ContainerRef,
        options: &LogOptions,
    ) -> Result<Pin<Box<dyn Stream<Item = std::io::Result<Bytes>> + Send>>, AccessError>;
    /// Connects to a port on the loopback address of a pod.
    async fn connect(&self, namespace: &str, pod: &str, port: u16) -> Result<TcpStream, AccessError>;
    /// The pods on this node, as `GET /pods` lists them.
    fn pods(&self) -> Vec<serde_json::Value>;
}

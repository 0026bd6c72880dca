//! The interfaces of containers and container runtimes.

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

/// A container to start. Everything is resolved: the image's defaults, `$(VARIABLE)`, ConfigMaps, Secrets,
/// paths of volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    pub pod_uid: String,
    pub name: String,
    /// The restart count.
    pub attempt: u32,
    /// Name of the pod's network namespace. `None` for `hostNetwork`, which uses the namespace of this
    /// process.
    pub netns: Option<String>,
    pub hostname: String,
    /// Program and arguments.
    pub command: Vec<String>,
    pub env: Vec<(String, String)>,
    pub working_dir: PathBuf,
    pub user: User,
    /// Supplementary groups of its processes.
    pub groups: Vec<u32>,
    /// The root file system of a real image, used instead of the host's programs. The container's writes are
    /// copy-on-write.
    #[serde(default)]
    pub root: Option<PathBuf>,
    /// The files of a stand-in. They are overlaid on the host's programs, and the container's writes are
    /// copy-on-write.
    #[serde(skip)]
    pub files: Vec<ImageFile>,
    /// Mounted on top of everything else, in this order.
    pub mounts: Vec<Mount>,
    pub read_only_root: bool,
    /// Whether to allocate a terminal instead of three pipes.
    pub terminal: bool,
    /// Whether stdin stays open for `kubectl attach`.
    pub stdin: bool,
    /// Whether stdin is closed when the first attached client closes its input.
    pub stdin_once: bool,
    pub limits: Limits,
    /// The log file, in the CRI format: `TIME stdout|stderr F|P TEXT`. A full file is rotated to the same
    /// name with the suffix `.1`, replacing an earlier one.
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

/// A file or directory of the host that is mounted into a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// May be `/proc/PID/fd/N` of this program, which is valid until [`ContainerRuntime::start`] returns.
    pub from: PathBuf,
    pub to: PathBuf,
    pub read_only: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Limits {
    /// Memory limit in bytes.
    pub memory: Option<u64>,
    /// CPU limit in millicores.
    pub cpu: Option<u64>,
    pub processes: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The exit code as a shell reports it: 128 plus the signal number if the process was killed.
    pub code: i32,
    /// Whether the container exceeded its memory limit.
    pub out_of_memory: bool,
}

/// Starts containers.
#[async_trait]
pub trait ContainerRuntime: Send + Sync + 'static {
    async fn start(&self, spec: &ContainerSpec) -> anyhow::Result<Arc<dyn Container>>;

    /// Like [`Self::start`], in the PID namespace of a running container of the same pod (`kubectl
    /// debug --target`).
    async fn start_beside(&self, _spec: &ContainerSpec, target: &str) -> anyhow::Result<Arc<dyn Container>> {
        anyhow::bail!("this runtime cannot share the processes of container {target}")
    }

    /// Lists the containers that an earlier agent started, unless their pods were removed. For those that
    /// have exited since, [`Container::wait`] returns immediately.
    async fn running(&self) -> anyhow::Result<Vec<(ContainerSpec, Arc<dyn Container>)>>;

    /// Deletes the files of a pod whose containers have exited.
    async fn remove_pod(&self, pod_uid: &str) -> anyhow::Result<()>;
}

#[async_trait]
pub trait Container: Send + Sync {
    /// The container's ID: `svcnet://` and 64 hexadecimal digits, as `kubectl describe` shows it. Empty for a
    /// plain process.
    fn id(&self) -> String;

    /// Waits until the container exits. Any number of callers may wait.
    async fn wait(&self) -> Exit;

    /// Sends a signal to the container's main process. SIGKILL kills all its processes.
    async fn signal(&self, signal: nix::sys::signal::Signal) -> anyhow::Result<()>;

    /// Runs another program in the container.
    async fn exec(&self, command: &[String], io: Io) -> anyhow::Result<Session>;

    /// Attaches to the streams of the container's main process.
    async fn attach(&self, io: Io) -> anyhow::Result<Session>;

    /// The IDs of the container's processes. Empty if it has exited, or if the runtime does not track them.
    fn processes(&self) -> Vec<u32> {
        Vec::new()
    }
}

/// The streams that a client requests.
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

/// A program with its streams. Dropping the session closes them; a program started by `exec` then receives
/// SIGHUP, as if its terminal were closed.
pub struct Session {
    pub stdin: Option<Input>,
    pub stdout: Option<Output>,
    pub stderr: Option<Output>,
    pub resize: Option<mpsc::Sender<TerminalSize>>,
    pub exit: BoxFuture<'static, Exit>,
}

/// Identifies a container of a pod on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerRef {
    pub namespace: String,
    pub pod: String,
    /// The UID that the API server expects, if it specifies one.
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

/// The operations that the kubelet's HTTPS server performs on the pods of this node.
#[async_trait]
pub trait PodAccess: Send + Sync + 'static {
    async fn exec(&self, target: &ContainerRef, command: &[String], io: Io) -> Result<Session, AccessError>;
    async fn attach(&self, target: &ContainerRef, io: Io) -> Result<Session, AccessError>;
    async fn logs(
        &self,
        target: &ContainerRef,
        options: &LogOptions,
    ) -> Result<Pin<Box<dyn Stream<Item = std::io::Result<Bytes>> + Send>>, AccessError>;
    /// Connects to a port on the loopback address of a pod.
    async fn connect(&self, namespace: &str, pod: &str, port: u16) -> Result<TcpStream, AccessError>;
    /// The pods on this node, as `GET /pods` lists them.
    fn pods(&self) -> Vec<serde_json::Value>;
    /// The last run of each container on this node, which may have exited.
    fn containers(&self) -> Vec<(ContainerRef, Arc<dyn Container>)> {
        Vec::new()
    }
}

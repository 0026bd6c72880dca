//! A client of the Container Runtime Interface (`runtime.v1` of `k8s.io/cri-api`), which knows what runs on
//! this node. Each gRPC call is one HTTP/2 request on its own connection; svcnet needs no more of gRPC.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http_body_util::Full;
use prost::Message;
use svcnet_grpc::{self as grpc, code};
use svcnet_http_client::http2;
use tokio::net::UnixStream;
use tokio::time::timeout;

/// The sockets of containerd, CRI-O, and the containerd of k3s.
pub const SOCKETS: [&str; 3] = [
    "/run/containerd/containerd.sock",
    "/run/crio/crio.sock",
    "/run/k3s/containerd/containerd.sock",
];
/// Pulling an image or stopping a container takes a while.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The kubelet's limit for responses of a container runtime.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

#[derive(Clone, PartialEq, Message)]
struct PodSandboxStatusRequest {
    #[prost(string, tag = "1")]
    pod_sandbox_id: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PodSandboxStatusResponse {
    #[prost(message, optional, tag = "1")]
    status: Option<PodSandboxStatus>,
}

#[derive(Clone, PartialEq, Message)]
struct PodSandboxStatus {
    #[prost(btree_map = "string, string", tag = "7")]
    labels: BTreeMap<String, String>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("connect to the container runtime at {path}: {source}")]
    Connect { path: PathBuf, source: io::Error },
    #[error("call {method} of the container runtime: {source}")]
    Http { method: String, source: hyper::Error },
    #[error("the container runtime does not respond to {0}")]
    TimedOut(String),
    /// The runtime rejected the call, or its response is not valid gRPC.
    #[error("{method} of the container runtime: {message} (status {status})")]
    Refused {
        method: String,
        status: u32,
        message: String,
    },
}

/// A container runtime, by its socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Runtime {
    socket: PathBuf,
}

impl Runtime {
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: socket.into(),
        }
    }

    /// The first of [`SOCKETS`] that exists.
    pub fn find() -> Option<Self> {
        SOCKETS
            .iter()
            .find(|path| Path::new(path).exists())
            .map(Self::new)
    }

    /// The labels of a pod's sandbox, without the kubelet's own. Returns `None` while the runtime does not
    /// know the sandbox, which it registers only after ADD.
    pub async fn pod_labels(&self, sandbox: &str) -> Result<Option<BTreeMap<String, String>>, Error> {
        let request = PodSandboxStatusRequest {
            pod_sandbox_id: sandbox.to_string(),
        };

        match self.call("RuntimeService/PodSandboxStatus", &request).await {
            Ok(PodSandboxStatusResponse { status }) => {
                let mut labels = status.unwrap_or_default().labels;
                labels.retain(|key, _| !key.starts_with("io.kubernetes."));
                Ok(Some(labels))
            }
            Err(Error::Refused {
                status: code::NOT_FOUND,
                ..
            }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Makes a call, as in `RuntimeService/Version`.
    pub async fn call<T: Message + Default>(&self, method: &str, request: &impl Message) -> Result<T, Error> {
        self.call_within(CALL_TIMEOUT, method, request).await
    }

    /// Like [`Self::call`], with another timeout.
    pub async fn call_within<T: Message + Default>(
        &self,
        limit: Duration,
        method: &str,
        request: &impl Message,
    ) -> Result<T, Error> {
        timeout(limit, self.exchange(method, request))
            .await
            .map_err(|_| Error::TimedOut(method.to_string()))?
    }

    async fn exchange<T: Message + Default>(&self, method: &str, request: &impl Message) -> Result<T, Error> {
        let stream = UnixStream::connect(&self.socket)
            .await
            .map_err(|source| Error::Connect {
                path: self.socket.clone(),
                source,
            })?;

        let response = async {
            let request = grpc::request(format!("http://localhost/runtime.v1.{method}"))
                .body(Full::new(grpc::frame(request)))
                .unwrap_or_default();
            let (response, _connection) = http2::start(Box::new(stream), request)
                .await
                .map_err(grpc::Error::Transport)?;
            grpc::Reader::new(response, RESPONSE_BYTES_MAX)?.unary().await
        }
        .await;
        response.map_err(|error| call_error(method, error))
    }
}

fn call_error(method: &str, error: grpc::Error) -> Error {
    let method = method.to_string();
    let (status, message) = match error {
        grpc::Error::Transport(source) => return Error::Http { method, source },
        grpc::Error::Status { code, message } => (code, message),
        error => (code::UNKNOWN, error.to_string()),
    };
    Error::Refused {
        method,
        status,
        message,
    }
}

//! A client of the Container Runtime Interface (`runtime.v1` of `k8s.io/cri-api`), which knows what runs on this node. Each
//! gRPC call is one HTTP/2 request on its own connection; svcnet needs no more of gRPC.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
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
/// Status codes of gRPC.
const UNKNOWN: u32 = 2;
const NOT_FOUND: u32 = 5;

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
    /// It refused the call, or its response is not valid gRPC.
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
        let found = SOCKETS.iter().find(|path| Path::new(path).exists());
        found.map(Self::new)
    }

    /// The labels of a pod's sandbox, without those that the kubelet adds for itself. None while the runtime does not know the
    /// sandbox: it registers it only after ADD.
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
                status: NOT_FOUND, ..
            }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Makes a call, as in `RuntimeService/Version`.
    pub async fn call<T: Message + Default>(&self, method: &str, request: &impl Message) -> Result<T, Error> {
        timeout(CALL_TIMEOUT, self.exchange(method, request))
            .await
            .map_err(|_| Error::TimedOut(method.to_string()))?
    }

    async fn exchange<T: Message + Default>(&self, method: &str, request: &impl Message) -> Result<T, Error> {
        let stream = UnixStream::connect(&self.socket).await;
        let stream = stream.map_err(|source| Error::Connect {
            path: self.socket.clone(),
            source,
        })?;
        let failed = |source| Error::Http {
            method: method.to_string(),
            source,
        };
        let io = TokioIo::new(stream);
        let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io)
            .await
            .map_err(failed)?;
        let driver = tokio::spawn(connection);
        let response = async {
            let request = Request::post(format!("http://localhost/runtime.v1.{method}"))
                .header("content-type", "application/grpc")
                .header("te", "trailers")
                .body(Full::new(framed(request)))
                .unwrap_or_default();
            let (head, body) = sender.send_request(request).await.map_err(failed)?.into_parts();
            let body = body.collect().await.map_err(failed)?;
            let trailers = body.trailers().cloned().unwrap_or_default();
            let status = status(&trailers).or_else(|| status(&head.headers));
            decode(status, &body.to_bytes()).map_err(|(status, message)| Error::Refused {
                method: method.to_string(),
                status,
                message,
            })
        };
        let response = response.await;
        driver.abort();
        response
    }
}

/// A message behind gRPC's header: a byte for "not compressed", and the length.
fn framed(message: &impl Message) -> Bytes {
    let length = u32::try_from(message.encoded_len()).unwrap_or(u32::MAX);
    [&[0], &length.to_be_bytes()[..], &message.encode_to_vec()]
        .concat()
        .into()
}

fn decode<T: Message + Default>(status: Option<(u32, String)>, body: &[u8]) -> Result<T, (u32, String)> {
    match status {
        None => Err((UNKNOWN, "the response has no gRPC status".to_string())),
        Some((0, _)) => match body.get(5..) {
            Some(message) => T::decode(message).map_err(|error| (UNKNOWN, error.to_string())),
            None => Err((UNKNOWN, "the response has no message".to_string())),
        },
        Some(refused) => Err(refused),
    }
}

fn status(headers: &HeaderMap) -> Option<(u32, String)> {
    let text = |name| headers.get(name).and_then(|v| v.to_str().ok());
    let status = text("grpc-status")?.parse().ok()?;
    Some((status, text("grpc-message").unwrap_or_default().to_string()))
}

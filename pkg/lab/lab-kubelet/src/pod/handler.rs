//! Executes probes and hooks: a program in the container, or a request to it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http::header::{HOST, LOCATION, USER_AGENT};
use http::{HeaderName, HeaderValue, Request, StatusCode, Uri};
use http_body_util::Full;
use rustls::pki_types::ServerName;
use svcnet_grpc as grpc;
use svcnet_http_client::{Body, Stream, http1, http2, start_tls};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use super::error::PodError;
use super::view::{Container as ContainerView, Handler, HttpGet};
use crate::container::{Container, Io, Output};

const PROBE_USER_AGENT: &str = concat!("kube-probe/", svcnet_model::kubernetes_version!());
/// How many redirects a probe follows.
const REDIRECTIONS_MAX: usize = 10;
/// How much of a program's output an Event shows, in bytes.
const OUTPUT_MAX: u64 = 1024;
/// Maximum size of a gRPC response, in bytes. A health check response has 7.
const GRPC_RESPONSE_MAX: usize = 4096;
/// `SERVING` in grpc.health.v1.
const SERVING: i32 = 1;

#[derive(prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(prost::Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// The container on which a handler runs.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) address: Option<IpAddr>,
    pub(crate) view: ContainerView,
    pub(crate) container: Arc<dyn Container>,
}

impl Target {
    /// Runs a handler. The error is the message of the Event.
    pub(crate) async fn handle(&self, handler: &Handler, timeout: Option<Duration>) -> Result<(), PodError> {
        let action = self.run_action(handler);
        match timeout {
            None => action.await,
            Some(timeout) => match tokio::time::timeout(timeout, action).await {
                Ok(result) => result,
                Err(_) => Err(PodError::new(format!("timed out after {}s", timeout.as_secs()))),
            },
        }
    }

    async fn run_action(&self, handler: &Handler) -> Result<(), PodError> {
        if let Some(exec) = &handler.exec {
            return self.exec(&exec.command).await;
        }

        if let Some(sleep) = &handler.sleep {
            tokio::time::sleep(Duration::from_secs(sleep.seconds)).await;
            return Ok(());
        }

        if let Some(get) = &handler.http_get {
            return self.get(get).await;
        }

        if let Some(socket) = &handler.tcp_socket {
            let address = self.address(&socket.host, self.view.port(&socket.port)).await?;
            return connect(address).await.map(drop);
        }

        match &handler.grpc {
            Some(grpc) => check_health(self.address("", Some(grpc.port)).await?, &grpc.service).await,
            None => Ok(()),
        }
    }

    /// The address to connect to: the pod's, unless the handler specifies a host.
    async fn address(&self, host: &str, port: Option<u16>) -> Result<SocketAddr, PodError> {
        let port = port.ok_or_else(|| PodError::new("the container has no port of that name"))?;
        if host.is_empty() {
            let address = self
                .address
                .ok_or_else(|| PodError::new("the pod has no address"))?;
            return Ok(SocketAddr::new(address, port));
        }

        tokio::net::lookup_host((host, port))
            .await
            .map_err(|error| PodError::new(format!("lookup {host}: {error}")))?
            .next()
            .ok_or_else(|| PodError::new(format!("lookup {host}: no address")))
    }

    async fn exec(&self, command: &[String]) -> Result<(), PodError> {
        let io = Io {
            stdout: true,
            stderr: true,
            ..Io::default()
        };
        let session = self
            .container
            .exec(command, io)
            .await
            .map_err(|error| PodError::new(format!("{error:#}")))?;
        let (exit, out, err) = tokio::join!(
            session.exit,
            read_output(session.stdout),
            read_output(session.stderr)
        );

        match exit.code {
            0 => Ok(()),
            code if out.is_empty() && err.is_empty() => {
                Err(PodError::new(format!("command exited with {code}")))
            }
            _ => Err(PodError::new(format!("{out}{err}"))),
        }
    }

    async fn get(&self, get: &HttpGet) -> Result<(), PodError> {
        let address = self.address(&get.host, self.view.port(&get.port)).await?;
        let is_tls = get.scheme.eq_ignore_ascii_case("https");
        let mut path = match get.path.as_str() {
            "" => "/".to_string(),
            path if path.starts_with('/') => path.to_string(),
            path => format!("/{path}"),
        };

        for _ in 0..=REDIRECTIONS_MAX {
            let scheme = if is_tls { "https" } else { "http" };
            let ProbeResponse { status, location } = request(address, is_tls, &path, get)
                .await
                .map_err(|message| PodError::new(format!("Get \"{scheme}://{address}{path}\": {message}")))?;
            match location.and_then(|location| local_path(&location, address)) {
                Some(next) => path = next,
                None if status.is_success() || status.is_redirection() => return Ok(()),
                None => {
                    return Err(PodError::new(format!(
                        "HTTP probe failed with statuscode: {}",
                        status.as_u16()
                    )));
                }
            }
        }

        Err(PodError::new(format!(
            "stopped after {REDIRECTIONS_MAX} redirects"
        )))
    }
}

/// Returns the start of a program's output, and discards the rest.
async fn read_output(stream: Option<Output>) -> String {
    let Some(mut stream) = stream else {
        return String::new();
    };

    let mut text = Vec::new();
    _ = (&mut stream).take(OUTPUT_MAX).read_to_end(&mut text).await;
    // The program must not block on a full pipe.
    _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;

    String::from_utf8_lossy(&text).trim_end().to_string()
}

/// Calls the health check of grpc.health.v1.
pub(crate) async fn check_health(address: SocketAddr, service: &str) -> Result<(), PodError> {
    let stream = connect(address).await?;

    let service = service.to_string();
    let request = grpc::request(format!("http://{address}/grpc.health.v1.Health/Check"))
        .header(USER_AGENT, PROBE_USER_AGENT)
        .body(Full::new(grpc::frame(&HealthCheckRequest { service })))
        .map_err(PodError::new)?;
    let (response, _connection) = http2::start(stream, request).await.map_err(PodError::new)?;

    let health = async { grpc::Reader::new(response, GRPC_RESPONSE_MAX)?.unary().await };
    match health.await {
        Ok(HealthCheckResponse { status: SERVING }) => Ok(()),
        Ok(_) => Err(PodError::new(
            "service unhealthy (responded with \"NOT_SERVING\")",
        )),
        Err(grpc::Error::Status {
            code: grpc::code::UNIMPLEMENTED,
            ..
        }) => Err(PodError::new(
            "this server does not implement the grpc health protocol",
        )),
        Err(error) => Err(PodError::new(error)),
    }
}

async fn connect(address: SocketAddr) -> Result<Box<dyn Stream>, PodError> {
    match TcpStream::connect(address).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(PodError::new(format!("dial tcp {address}: {error}"))),
    }
}

pub(crate) struct ProbeResponse {
    pub(crate) status: StatusCode,
    /// The target of a redirect.
    location: Option<String>,
}

/// Sends a GET request.
pub(crate) async fn request(
    address: SocketAddr,
    is_tls: bool,
    path: &str,
    get: &HttpGet,
) -> Result<ProbeResponse, PodError> {
    let mut stream = connect(address).await?;
    if is_tls {
        let config = Arc::new(svcnet_tls::unverified_config());
        let name = ServerName::IpAddress(address.ip().into());
        stream = start_tls(stream, config, name).await.map_err(PodError::new)?;
    }

    let mut request = Request::get(path).body(Body::empty()).map_err(PodError::new)?;
    let headers = request.headers_mut();
    let host = HeaderValue::try_from(address.to_string()).map_err(PodError::new)?;
    headers.insert(HOST, host);
    headers.insert(USER_AGENT, HeaderValue::from_static(PROBE_USER_AGENT));

    for header in &get.http_headers {
        let name = HeaderName::try_from(header.name.as_str()).map_err(PodError::new)?;
        let value = HeaderValue::from_bytes(header.value.as_bytes()).map_err(PodError::new)?;
        headers.insert(name, value);
    }

    let (response, _driver) = http1::start(stream, request).await.map_err(PodError::new)?;
    let status = response.status();
    if !status.is_redirection() {
        return Ok(ProbeResponse {
            status,
            location: None,
        });
    }

    let location = response
        .headers()
        .get(LOCATION)
        .and_then(|location| location.to_str().ok());
    Ok(ProbeResponse {
        status,
        location: location.map(str::to_string),
    })
}

/// The path of a redirect to the same server; `None` for another server.
fn local_path(location: &str, address: SocketAddr) -> Option<String> {
    let uri: Uri = location.parse().ok()?;
    let is_local = uri
        .authority()
        .is_none_or(|authority| authority.as_str() == address.to_string());
    let path = uri.path_and_query()?.as_str();
    if !is_local || !path.starts_with('/') {
        return None;
    }

    Some(path.to_string())
}

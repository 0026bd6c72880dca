//! HTTPS calls to servers that extend the API: admission webhooks, conversion webhooks and APIServices.
//!
//! A Service is resolved from the store for every call, and its endpoints are dialed from this host. Calls
//! therefore depend on neither cluster DNS nor the service proxy. Only URLs and ExternalName Services may use
//! an HTTP proxy.

pub mod dial;
pub mod document;
pub mod endpoints;
mod failures;
pub mod forward;
mod pool;
mod response;
mod target;
mod trust;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, HOST, USER_AGENT};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::sign::CertifiedKey;
use rustls_pki_types::ServerName;
use svcnet_apiserver_budget::Budget;
use svcnet_http_client::internet::{Settings, Variable};
use svcnet_http_client::{Stream, start_tls};
use svcnet_join::extensions::WebhookCaller;
use svcnet_runtime::{reason, resolve};
use svcnet_store::Store;
use tokio::time::timeout;

use self::dial::DialError;
use self::endpoints::Route;
pub use self::failures::Failure;
use self::failures::Failures;
use self::pool::{Connection, Pool};
pub use self::response::{CallError, reserve_for_response};
pub use self::target::Target;

/// A response may have this many bytes plus twice those of its request. A patch in Base64 can replace an
/// object of 3 MiB, and a conversion returns about as much as it is sent.
const RESPONSE_BYTES_BASE: usize = 8 << 20;
/// Maximum bytes of an error response that a message quotes (as in client-go).
const QUOTED_BYTES_MAX: usize = 2048;

/// Why a server cannot be reached, or its response cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

#[derive(Debug)]
pub struct Outbound {
    store: Store,
    /// The name of this host's node.
    node_name: String,
    pool: Arc<Pool>,
    failures: Failures,
}

impl Error {
    fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }

    /// Describes an error with its causes.
    pub fn caused_by(error: &(dyn std::error::Error + 'static)) -> Self {
        Self(reason(error))
    }
}

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        Self::Failed(error.0)
    }
}

impl Outbound {
    pub fn new(store: &Store, node_name: String) -> Self {
        Self {
            store: store.clone(),
            node_name,
            pool: Arc::default(),
            failures: Failures::default(),
        }
    }

    /// Posts JSON, and reserves the memory for decoding the response. The timeout covers the whole call. The
    /// caller decodes the response, and then calls [`Self::record`].
    pub async fn exchange(
        &self,
        budget: &Budget,
        target: &Target,
        body: Vec<u8>,
        call_timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let path = format!(
            "{}?timeout={}s",
            target.path,
            call_timeout.as_millis().div_ceil(1000)
        );
        budget.job().prepare_wait();
        let mut is_connected = false;
        let exchange = self.send(budget, target, &path, body.into(), &mut is_connected);

        let message = match timeout(call_timeout, exchange).await {
            Ok(Ok((status, body))) if status.is_success() => {
                reserve_for_response(budget, &body).await?;
                return Ok(body);
            }
            Ok(Ok((status, body))) => return Err(status_error(status, &body).into()),
            Ok(Err(CallError::Overloaded)) => return Err(CallError::Overloaded),
            Ok(Err(CallError::Failed(message))) => message,
            Err(_) if is_connected => "context deadline exceeded".to_string(),
            Err(_) => self.with_hint(target, "context deadline exceeded".to_string()),
        };

        Err(CallError::Failed(format!(
            "Post \"https://{}{path}\": {message}",
            target.authority
        )))
    }

    /// Records the outcome of a call: its error message, if it failed. Only changes are logged.
    pub fn record(&self, caller: &WebhookCaller, error: Option<&str>) {
        self.failures.record(caller, error);
    }

    /// The callers whose last call failed, by name.
    pub fn failures(&self) -> Vec<Failure> {
        self.failures.list()
    }

    /// Forgets the failures of callers whose configuration is gone.
    pub fn forget(&self, is_gone: &dyn Fn(&WebhookCaller) -> bool) {
        self.failures.forget(is_gone);
    }

    async fn send(
        &self,
        budget: &Budget,
        target: &Target,
        path: &str,
        body: Bytes,
        is_connected: &mut bool,
    ) -> Result<(StatusCode, Bytes), CallError> {
        let bytes_max = RESPONSE_BYTES_BASE.saturating_add(body.len().saturating_mul(2));
        let route = endpoints::route(&self.store, target)?;

        // The server may have closed an idle connection. A webhook can have side effects, so only a request
        // of which nothing was written moves to a new one (`shouldRetryRequest` in Go's net/http, for a
        // POST).
        if let Some(mut idle) = self.pool.take(target, &route) {
            *is_connected = true;
            if idle.sender.ready().await.is_ok() {
                match idle.sender.try_send_request(post(target, path, &body)?).await {
                    Ok(response) => return self.read(budget, idle, response, bytes_max).await,
                    Err(failed) if failed.message().is_some() => {}
                    Err(failed) => return Err(describe(&failed.into_error()).into()),
                }
            }
            *is_connected = false;
        }

        let (peer, stream) = self.open(target, &route, None).await?;
        *is_connected = true;
        let (mut sender, driver) = http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|error| describe(&error))?;
        // The task exits when the sender is dropped, or when the server disconnects.
        svcnet_runtime::task::spawn(driver);

        let response = sender
            .send_request(post(target, path, &body)?)
            .await
            .map_err(|error| describe(&error))?;
        let connection = Connection::new(target, &route, peer, sender);
        self.read(budget, connection, response, bytes_max).await
    }

    /// Reads a response, and returns its connection to the pool.
    async fn read(
        &self,
        budget: &Budget,
        connection: Connection,
        response: Response<Incoming>,
        bytes_max: usize,
    ) -> Result<(StatusCode, Bytes), CallError> {
        let (head, body) = response.into_parts();
        let bytes = response::read(budget, body, bytes_max).await?;
        self.pool.put(connection);
        Ok((head.status, bytes))
    }

    async fn open(
        &self,
        target: &Target,
        route: &Route,
        identity: Option<Arc<CertifiedKey>>,
    ) -> Result<(Option<SocketAddr>, Box<dyn Stream>), Error> {
        let config = target.trust.client_config(identity)?;
        let name = ServerName::try_from(target.server_name.clone())
            .map_err(|_| Error(format!("{:?} is not a valid server name", target.server_name)))?;

        let (peer, stream) = self.dial(target, route).await?;
        let stream = start_tls(stream, config, name)
            .await
            .map_err(|error| Error(trust::describe(&error)))?;
        Ok((peer, stream))
    }

    /// Returns the connection, and the server's address unless a proxy has chosen it.
    async fn dial(
        &self,
        target: &Target,
        route: &Route,
    ) -> Result<(Option<SocketAddr>, Box<dyn Stream>), Error> {
        if let Route::Host(host, port) = route
            && let Some(stream) = tunnel(host, *port).await?
        {
            return Ok((None, stream));
        }

        let addresses = match route {
            Route::Endpoints(addresses) => addresses.clone(),
            Route::Host(host, port) => lookup(host, *port)
                .await
                .map_err(|error| Error(format!("dial tcp: lookup {host}: {error}")))?,
        };
        let (peer, stream) = dial::connect_any(&addresses)
            .await
            .map_err(|failure| match failure {
                DialError::Failed { address, reason } => {
                    Error(self.with_hint(target, format!("dial tcp {address}: {reason}")))
                }
                DialError::NoAddress => Error::new("dial tcp: the host has no address"),
            })?;

        Ok((Some(peer), Box::new(stream)))
    }

    fn with_hint(&self, target: &Target, mut message: String) -> String {
        if target.service.is_some() {
            message += endpoints::hint(&self.store, &self.node_name);
        }
        message
    }
}

fn post(target: &Target, path: &str, body: &Bytes) -> Result<Request<Body>, Error> {
    Request::post(path)
        .header(HOST, &target.authority)
        .header(USER_AGENT, "kube-apiserver-admission")
        .header(ACCEPT, "application/json, */*")
        .header(CONTENT_TYPE, "application/json")
        .body(Body::from(body.clone()))
        .map_err(|error| Error(error.to_string()))
}

/// Connects through this host's HTTP proxy, if one applies.
async fn tunnel(host: &str, port: u16) -> Result<Option<Box<dyn Stream>>, Error> {
    let settings = Settings::current().map_err(|error| Error(error.to_string()))?;
    let stream = match settings.proxy_for(Variable::HttpsProxy, host, port) {
        Ok(Some(proxy)) => proxy.tunnel(&settings, host, port).await.map(Some),
        Ok(None) => Ok(None),
        Err(error) => Err(error),
    };
    stream.map_err(|error| Error(error.to_string()))
}

/// Avoids the C library's resolver, whose thread would delay shutdown while a name server is unresponsive.
async fn lookup(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }

    let found = resolve::lookup(host).await?;
    Ok(found.map(|address| SocketAddr::new(address.ip(), port)).collect())
}

fn describe(error: &hyper::Error) -> String {
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}

/// The error for a status other than 2xx, with the messages of client-go. Redirects are not followed.
fn status_error(status: StatusCode, body: &[u8]) -> Error {
    let text = String::from_utf8_lossy(body.get(..QUOTED_BYTES_MAX).unwrap_or(body));
    Error(match status.as_u16() {
        400 => "the server rejected our request for an unknown reason".to_string(),
        404 => "the server could not find the requested resource".to_string(),
        503 => "the server is currently unable to handle the request".to_string(),
        500.. => format!(
            "an error on the server ({:?}) has prevented the request from succeeding",
            text.trim()
        ),
        code => {
            format!("the server responded with the status code {code} but did not return more information")
        }
    })
}

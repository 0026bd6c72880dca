//! Connections to pods and kubelets: one for each forwarded request.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use http::{Request, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use svcnet_api::{ApiError, Reason};
use svcnet_http_client::{Stream, start_tls};
use svcnet_runtime::reason;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::connection::{self, Connection};
use super::tunnel::{self, Client};
use crate::outbound::dial::{self, DialError};
use crate::server::Server;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Where a request is forwarded to.
pub(super) struct Upstream {
    /// The upstream's description in errors: `service` or `the kubelet of node n1`.
    pub(super) description: String,
    /// The addresses to try, in order.
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) tls: Option<Arc<ClientConfig>>,
}

/// A response whose head has arrived, and the connection that carries its body.
struct Exchange {
    address: SocketAddr,
    response: Response<Incoming>,
    connection: Connection,
}

impl Upstream {
    /// Sends a request, and returns the response and the address that served it. After a successful upgrade,
    /// the client's connection is relayed.
    pub(super) async fn send(
        &self,
        server: &Arc<Server>,
        client: Client,
        request: impl FnOnce(SocketAddr) -> Result<Request<Body>, ApiError>,
    ) -> Result<(SocketAddr, Response), ApiError> {
        let Exchange {
            address,
            mut response,
            mut connection,
        } = self.exchange(request).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            connection.detach();
            let upgraded = hyper::upgrade::on(&mut response);
            tunnel::open(server, client, upgraded)?;
            return Ok((address, response.map(|_| Body::empty())));
        }
        Ok((address, response.map(|body| connection.forward(body))))
    }

    /// Sends an upgrade request, and returns the upgraded connection.
    pub(super) async fn upgrade(&self, request: Request<Body>) -> Result<Box<dyn Stream>, ApiError> {
        let (address, response) = self.request(|_| Ok(request)).await?;
        let upgraded = hyper::upgrade::on(response)
            .await
            .map_err(|error| self.unreachable(address, &reason(&error)))?;
        Ok(Box::new(TokioIo::new(upgraded)))
    }

    pub(super) async fn request(
        &self,
        request: impl FnOnce(SocketAddr) -> Result<Request<Body>, ApiError>,
    ) -> Result<(SocketAddr, Response<Incoming>), ApiError> {
        let Exchange {
            address,
            response,
            mut connection,
        } = self.exchange(request).await?;
        connection.detach();
        Ok((address, response))
    }

    async fn exchange(
        &self,
        request: impl FnOnce(SocketAddr) -> Result<Request<Body>, ApiError>,
    ) -> Result<Exchange, ApiError> {
        let (address, stream) = self.connect().await?;
        let stream = self.secure(address, stream).await?;

        let request = request(address)?;
        let (response, connection) = connection::send(stream, request)
            .await
            .map_err(|error| self.unreachable(address, &reason(&error)))?;
        Ok(Exchange {
            address,
            response,
            connection,
        })
    }

    async fn connect(&self) -> Result<(SocketAddr, TcpStream), ApiError> {
        dial::connect_any(&self.addresses)
            .await
            .map_err(|failure| match failure {
                DialError::Failed { address, reason } => self.unreachable(address, &reason),
                _ => ApiError::internal("no address to forward to"),
            })
    }

    async fn secure(&self, address: SocketAddr, stream: TcpStream) -> Result<Box<dyn Stream>, ApiError> {
        let Some(tls) = &self.tls else {
            return Ok(Box::new(stream));
        };

        let name = ServerName::IpAddress(address.ip().into());
        let handshake = start_tls(Box::new(stream), tls.clone(), name);
        match timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) => Err(self.unreachable(address, &reason(&error))),
            Err(_) => Err(self.unreachable(address, "TLS handshake timed out")),
        }
    }

    fn unreachable(&self, address: SocketAddr, why: &str) -> ApiError {
        let message = format!("error trying to reach {}: {address}: {why}", self.description);
        ApiError::new(Reason::ServiceUnavailable, message)
    }
}

//! TCP and TLS connections.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use svcnet_runtime::resolve;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Connect timeout for each address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection of any type.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    #[error(transparent)]
    Resolve(io::Error),
    #[error("{0} has no address")]
    NoAddress(String),
    /// The error of the last address.
    #[error(transparent)]
    Connect(io::Error),
}

/// Connects to the first address of a host that accepts. `host` is a name, or an address without brackets.
pub async fn connect(host: &str, port: u16) -> Result<TcpStream, ConnectError> {
    let addresses = match host.parse() {
        Ok(address) => vec![SocketAddr::new(address, port)],
        Err(_) => resolve::lookup(host)
            .await
            .map_err(ConnectError::Resolve)?
            .collect(),
    };

    let mut failure = ConnectError::NoAddress(host.to_string());
    for mut address in addresses {
        address.set_port(port);
        let error = match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => error,
            Err(_) => io::Error::new(io::ErrorKind::TimedOut, "the connection timed out"),
        };
        failure = ConnectError::Connect(error);
    }

    Err(failure)
}

/// Performs the TLS handshake with the server `name`.
pub fn start_tls(
    stream: Box<dyn Stream>,
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
    async move {
        let stream = TlsConnector::from(config).connect(name, stream).await?;
        Ok(Box::new(stream) as Box<dyn Stream>)
    }
    .boxed()
}

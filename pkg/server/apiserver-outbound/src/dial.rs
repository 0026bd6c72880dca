//! TCP connections to pods, kubelets and webhooks.

use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Connect timeout for each address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Addresses that are tried before the request fails.
const ATTEMPTS_MAX: usize = 3;
/// Detects a dead host after a minute: followed logs and shells may be idle for days.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10))
    .with_retries(3);

#[derive(Debug)]
#[non_exhaustive]
pub enum DialError {
    NoAddress,
    /// The failure of the last address that was tried.
    Failed {
        address: SocketAddr,
        reason: String,
    },
}

/// Connects to the first address that accepts.
pub async fn connect_any(addresses: &[SocketAddr]) -> Result<(SocketAddr, TcpStream), DialError> {
    let mut last_failure = DialError::NoAddress;
    for &address in addresses.iter().take(ATTEMPTS_MAX) {
        let reason = match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => {
                _ = stream.set_nodelay(true);
                _ = SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE);
                return Ok((address, stream));
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer".to_string(),
        };
        last_failure = DialError::Failed { address, reason };
    }

    Err(last_failure)
}

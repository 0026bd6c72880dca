//! The TCP connection of a session. Every operation has a timeout, because a router may hang.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use svcnet_api::metallb::bgp::Peer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::message::{LENGTH_MAX, Message, Notification};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A router that does not read for this long would keep outdated routes (RFC 9687).
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
const NOTIFY_TIMEOUT: Duration = Duration::from_millis(200);
/// Reaches routers that are several hops away, and satisfies those that require it (RFC 5082).
const TTL: u32 = 255;

/// Why a session ended, and the NOTIFICATION for the router if the cause is on its side.
#[derive(Debug)]
pub(super) struct Failure(pub(super) String, pub(super) Option<Notification>);

pub(super) struct Connection {
    stream: TcpStream,
    /// Received bytes, of which the first `parsed` have been returned.
    buffer: Vec<u8>,
    parsed: usize,
    pub(super) local: IpAddr,
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self(error.to_string(), None)
    }
}

impl Connection {
    pub(super) async fn open(peer: &Peer, password: Option<&str>) -> Result<Self, Failure> {
        let socket = if peer.address.is_ipv4() {
            TcpSocket::new_v4()?
        } else {
            TcpSocket::new_v6()?
        };
        let options = socket2::SockRef::from(&socket);
        if peer.address.is_ipv4() {
            options.set_ttl_v4(TTL)?;
        } else {
            options.set_unicast_hops_v6(TTL)?;
        }
        options.set_tcp_nodelay(true)?;
        if let Some(password) = password {
            svcnet_netlink::tcp::set_md5_key(&socket, peer.address.ip(), password.as_bytes()).map_err(
                |error| {
                    Failure(
                        format!("the kernel refuses the password (CONFIG_TCP_MD5SIG): {error}"),
                        None,
                    )
                },
            )?;
        }
        if let Some(source) = peer.source {
            let failed = |error| Failure(format!("cannot use spec.sourceAddress {source}: {error}"), None);
            socket.bind(SocketAddr::new(source, 0)).map_err(failed)?;
        }

        let silent = "the connection timed out; routers also stay silent if the passwords differ";
        let connecting = timeout(CONNECT_TIMEOUT, socket.connect(peer.address));
        let stream = connecting
            .await
            .map_err(|_| Failure(silent.to_string(), None))??;
        Ok(Self {
            local: stream.local_addr()?.ip(),
            stream,
            buffer: Vec::new(),
            parsed: 0,
        })
    }

    /// Cancel safe.
    pub(super) async fn receive(&mut self) -> Result<Message, Failure> {
        loop {
            match Message::parse(&self.buffer[self.parsed..]) {
                Ok(Some((Message::Notification(error), _))) => {
                    return Err(Failure(format!("the router closed the session: {error}"), None));
                }
                Ok(Some((message, length))) => {
                    self.parsed += length;
                    return Ok(message);
                }
                Ok(None) => {}
                Err(error) => {
                    return Err(Failure(
                        format!("the router sent a malformed message: {error}"),
                        Some(error),
                    ));
                }
            }

            self.buffer.drain(..std::mem::take(&mut self.parsed));
            self.buffer.reserve(LENGTH_MAX);
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(Failure("the router closed the connection".to_string(), None));
            }
        }
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let stalled = |_| Failure("the router has stopped reading".to_string(), None);
        Ok(timeout(SEND_TIMEOUT, self.stream.write_all(bytes))
            .await
            .map_err(stalled)??)
    }

    /// Sends a NOTIFICATION, which makes the router drop the routes, and closes the connection.
    pub(super) async fn close_with(mut self, notification: Notification) {
        _ = timeout(NOTIFY_TIMEOUT, self.stream.write_all(&notification.encode())).await;
    }
}

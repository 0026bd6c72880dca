//! The protocol between the test's servers and clients.
//!
//! A server greets each TCP connection and replies to each datagram with one line: a marker, and the client's
//! address as the server sees it. Over TCP it then discards all input, and reports the number of bytes once
//! the client has finished.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The servers' port for TCP and UDP.
pub(crate) const PORT: u16 = 7000;
/// A second TCP port, which the policy closes to clients.
pub(crate) const RESTRICTED_PORT: u16 = 7001;
const GREETING_PREFIX: &str = "svcnet-test ";
const LINE_MAX: usize = 128;
/// The transfer size. It spans many full-size packets, to expose a wrong MTU.
const CHUNK_SIZE: usize = 128 << 10;
/// The timeout for each step, long enough for one retransmission.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum duration of a measurement.
pub const DURATION_MAX: Duration = Duration::from_secs(30);
const CONNECTIONS_MAX: usize = 512;

/// The result of an exchange with a server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Reply {
    /// The client's address, as the server sees it.
    pub(crate) seen_as: Option<IpAddr>,
    pub(crate) bits_per_second: Option<f64>,
}

pub(crate) struct Server {
    tcp: [Socket; 2],
    udp: Socket,
}

impl Server {
    /// Opens the ports in the network namespace of the calling thread.
    pub(crate) fn bind() -> io::Result<Self> {
        Ok(Self {
            tcp: [bind_listener(PORT)?, bind_listener(RESTRICTED_PORT)?],
            udp: bind_wildcard(Type::DGRAM, PORT)?,
        })
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(self) -> io::Result<()> {
        let [open, restricted] = self.tcp;
        let udp = UdpSocket::from_std(self.udp.into())?;
        let open = TcpListener::from_std(open.into())?;
        let restricted = TcpListener::from_std(restricted.into())?;

        tokio::try_join!(serve_tcp(open), serve_tcp(restricted), serve_udp(udp))?;
        Ok(())
    }
}

fn bind_listener(port: u16) -> io::Result<Socket> {
    let socket = bind_wildcard(Type::STREAM, port)?;
    socket.listen(1024)?;
    Ok(socket)
}

/// Binds to all addresses of both families, or only IPv4 if the kernel lacks IPv6.
fn bind_wildcard(kind: Type, port: u16) -> io::Result<Socket> {
    let (socket, any): (Socket, IpAddr) = match Socket::new(Domain::IPV6, kind, None) {
        Ok(socket) => {
            socket.set_only_v6(false)?;
            (socket, Ipv6Addr::UNSPECIFIED.into())
        }
        Err(_) => (
            Socket::new(Domain::IPV4, kind, None)?,
            Ipv4Addr::UNSPECIFIED.into(),
        ),
    };

    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::new(any, port).into())?;
    Ok(socket)
}

fn greeting(client: SocketAddr) -> String {
    format!("{GREETING_PREFIX}{}\n", client.ip().to_canonical())
}

async fn serve_tcp(listener: TcpListener) -> io::Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (mut stream, from) = listener.accept().await?;
        while connections.try_join_next().is_some() {}
        if connections.len() >= CONNECTIONS_MAX {
            continue;
        }

        connections.spawn(timeout(DURATION_MAX + 2 * STEP_TIMEOUT, async move {
            stream.write_all(greeting(from).as_bytes()).await?;
            let mut reader = BufReader::with_capacity(CHUNK_SIZE, &mut stream);
            let bytes = tokio::io::copy_buf(&mut reader, &mut tokio::io::sink()).await?;
            stream.write_all(format!("{bytes}\n").as_bytes()).await
        }));
    }
}

async fn serve_udp(socket: UdpSocket) -> io::Result<()> {
    let mut request = [0; LINE_MAX];
    loop {
        // A reply is never larger than its request, and is never a valid request. This prevents amplification
        // and loops.
        let (length, from) = socket.recv_from(&mut request).await?;
        if length == LINE_MAX {
            _ = socket.send_to(greeting(from).as_bytes(), from).await;
        }
    }
}

/// A socket that is not connected yet. It belongs to the network namespace of the thread that created it.
pub(crate) enum Client {
    Tcp(TcpSocket),
    Udp(std::net::UdpSocket),
}

impl Client {
    pub(crate) fn tcp(to: SocketAddr) -> io::Result<Self> {
        let socket = if to.is_ipv4() {
            TcpSocket::new_v4()
        } else {
            TcpSocket::new_v6()
        };
        socket.map(Self::Tcp)
    }

    pub(crate) fn udp(to: SocketAddr) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(to), Type::DGRAM, None)?;
        socket.set_nonblocking(true)?;
        Ok(Self::Udp(socket.into()))
    }

    /// Connects and reads the greeting. With a duration, also sends over TCP for that long and measures the
    /// rate.
    pub(crate) async fn exchange(self, to: SocketAddr, duration: Option<Duration>) -> anyhow::Result<Reply> {
        match self {
            Self::Tcp(socket) => {
                let stream = with_timeout("no response", socket.connect(to)).await?;
                transfer(stream, duration).await
            }
            Self::Udp(socket) => {
                let exchange = async {
                    let socket = UdpSocket::from_std(socket)?;
                    socket.connect(to).await?;
                    socket.send(&[0; LINE_MAX]).await?;

                    let mut line = [0; LINE_MAX];
                    let length = socket.recv(&mut line).await?;
                    Ok(String::from_utf8_lossy(&line[..length]).into_owned())
                };

                let greeting = with_timeout("no response", exchange).await?;
                parse_greeting(&greeting)
            }
        }
    }
}

async fn transfer(mut stream: TcpStream, duration: Option<Duration>) -> anyhow::Result<Reply> {
    const STALLED: &str = "connected, but large packets are lost";

    let greeting = with_timeout("connected, but no greeting", read_line(&mut stream)).await?;
    let mut reply = parse_greeting(&greeting)?;

    let started_at = Instant::now();
    let chunk = vec![0; CHUNK_SIZE];
    let mut sent = 0;
    while sent == 0 || started_at.elapsed() < duration.unwrap_or_default() {
        with_timeout(STALLED, stream.write_all(&chunk)).await?;
        sent += CHUNK_SIZE;
    }

    with_timeout(STALLED, stream.shutdown()).await?;
    let received = with_timeout(STALLED, read_line(&mut stream)).await?;
    if received.trim().parse() != Ok(sent) {
        bail!("the server did not acknowledge all {sent} bytes");
    }

    #[expect(clippy::cast_precision_loss, reason = "no measurement sends 2^52 bytes")]
    let rate = 8.0 * sent as f64 / started_at.elapsed().as_secs_f64();
    if duration.is_some() {
        reply.bits_per_second = Some(rate);
    }

    Ok(reply)
}

/// Reads one line. The temporary buffer loses nothing, because the server sends no more until the client has
/// acted on the line.
async fn read_line(stream: &mut TcpStream) -> io::Result<String> {
    let mut line = String::new();
    BufReader::new(stream.take(LINE_MAX as u64))
        .read_line(&mut line)
        .await?;
    Ok(line)
}

fn parse_greeting(line: &str) -> anyhow::Result<Reply> {
    let address = line
        .strip_prefix(GREETING_PREFIX)
        .and_then(|address| address.trim().parse().ok())
        .context("the response did not come from the test server")?;
    Ok(Reply {
        seen_as: Some(address),
        bits_per_second: None,
    })
}

/// Runs a step with a timeout. `timeout_message` describes what a timeout means.
async fn with_timeout<T>(
    timeout_message: &str,
    step: impl Future<Output = io::Result<T>>,
) -> anyhow::Result<T> {
    let Ok(result) = timeout(STEP_TIMEOUT, step).await else {
        bail!("{timeout_message} ({} s)", STEP_TIMEOUT.as_secs());
    };
    result.map_err(|error| match error.kind() {
        io::ErrorKind::ConnectionRefused => anyhow!("connection refused"),
        _ => error.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_client_learns_its_address_and_the_rate() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = listener.local_addr().unwrap();
        tokio::spawn(serve_tcp(listener));

        let reply = Client::tcp(to)
            .unwrap()
            .exchange(to, Some(Duration::from_millis(20)))
            .await;

        assert_eq!(reply.as_ref().unwrap().seen_as, Some(to.ip()));
        assert!(reply.unwrap().bits_per_second.unwrap() > 0.0);
    }

    #[tokio::test]
    async fn another_server_gets_no_data() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = listener.local_addr().unwrap();
        let other_server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"SSH-2.0-OpenSSH\r\n").await.unwrap();
            stream.read_to_end(&mut Vec::new()).await.unwrap()
        };

        let (reply, received_bytes) = tokio::join!(Client::tcp(to).unwrap().exchange(to, None), other_server);

        assert_eq!(
            reply.unwrap_err().to_string(),
            "the response did not come from the test server"
        );
        assert_eq!(received_bytes, 0);
    }
}

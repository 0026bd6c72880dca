//! One request to an address: which pod answers, and which client address did it see?

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, Protocol, SockAddr, Socket, Type};

/// How long a reply may take. Generous: machines can be busy.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait before a packet counts as dropped. A refusal comes without delay, from the same host or
/// the next hop.
const DROP_TIMEOUT: Duration = Duration::from_millis(1200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Tcp,
    Udp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    Answered {
        responder: String,
        source: IpAddr,
    },
    Refused,
    TimedOut,
    /// The kernel rejected the datagram on output, which does not tell whether it would be refused or
    /// dropped.
    SendRejected,
    Failed(String),
}

/// An address, and how the client's packets are routed there.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Destination {
    pub(crate) address: SocketAddr,
    /// The socket's firewall mark, 0 for none.
    pub(crate) mark: u32,
}

/// What a pod says about itself and its client.
struct Reply {
    responder: String,
    source: String,
}

/// Sends a request from this thread's namespace. `expects_silence` shortens the wait for a reply.
pub(crate) fn send_request(transport: Transport, to: Destination, expects_silence: bool) -> Outcome {
    let timeout = if expects_silence { DROP_TIMEOUT } else { TIMEOUT };
    let result = match transport {
        Transport::Tcp => request_tcp(to, timeout),
        Transport::Udp => request_udp(to, timeout),
    };

    match result {
        Ok(Reply { responder, source }) => match source.parse::<SocketAddr>() {
            Ok(source) => Outcome::Answered {
                responder,
                source: source.ip().to_canonical(),
            },
            Err(_) => Outcome::Failed(format!("{responder} says that it saw {source:?}")),
        },
        Err(error) => match error.kind() {
            ErrorKind::ConnectionRefused => Outcome::Refused,
            ErrorKind::PermissionDenied if transport == Transport::Udp => Outcome::SendRejected,
            ErrorKind::TimedOut | ErrorKind::WouldBlock => Outcome::TimedOut,
            _ => Outcome::Failed(error.to_string()),
        },
    }
}

/// `connect` may give one port to connections with different destinations. If they reach the same endpoint,
/// IPVS cannot tell their replies apart (docs/proxy-modes.md).
fn bind_unique_port(socket: &Socket, destination: SocketAddr) -> io::Result<()> {
    let unspecified: IpAddr = match destination {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    socket.bind(&SocketAddr::new(unspecified, 0).into())
}

fn request_tcp(to: Destination, timeout: Duration) -> io::Result<Reply> {
    let socket = Socket::new(Domain::for_address(to.address), Type::STREAM, Some(Protocol::TCP))?;
    if to.mark != 0 {
        socket.set_mark(to.mark)?;
    }
    bind_unique_port(&socket, to.address)?;
    socket.connect_timeout(&SockAddr::from(to.address), timeout)?;
    socket.set_read_timeout(Some(TIMEOUT))?;

    let mut stream = std::net::TcpStream::from(socket);
    stream.write_all(b"hostname\nclientip\n")?;

    let mut text = String::new();
    let mut byte = [0];
    while text.matches('\n').count() < 2 {
        if stream.read(&mut byte)? == 0 {
            return Err(io::Error::new(
                ErrorKind::UnexpectedEof,
                "closed before answering",
            ));
        }
        text.push(char::from(byte[0]));
    }

    let mut lines = text.lines().map(str::to_string);
    Ok(Reply {
        responder: lines.next().unwrap_or_default(),
        source: lines.next().unwrap_or_default(),
    })
}

/// Both requests use one socket: one flow, and so one endpoint.
fn request_udp(to: Destination, timeout: Duration) -> io::Result<Reply> {
    let socket = Socket::new(Domain::for_address(to.address), Type::DGRAM, Some(Protocol::UDP))?;
    if to.mark != 0 {
        socket.set_mark(to.mark)?;
    }
    socket.connect(&SockAddr::from(to.address))?;
    socket.set_read_timeout(Some(timeout))?;

    Ok(Reply {
        responder: exchange(&socket, "hostname")?,
        source: exchange(&socket, "clientip")?,
    })
}

fn exchange(mut socket: &Socket, command: &str) -> io::Result<String> {
    socket.send(command.as_bytes())?;

    let mut response = [0; 256];
    let length = socket.read(&mut response)?;
    Ok(String::from_utf8_lossy(&response[..length]).trim().to_string())
}

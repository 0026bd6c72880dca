//! Serves all connections of a stand-in on one thread. While no client is connected, it waits without a
//! timer.
//!
//! This loop and [`super::http`] replace tokio and hyper, which would clearly increase the private memory of
//! each stand-in. A lab runs hundreds of them.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use mio::net::{TcpListener, TcpStream, UdpSocket};
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};

const CONNECTIONS_MAX: usize = 1000;
/// The keep-alive timeout of nginx.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// Maximum size of an incomplete request, in bytes.
const INPUT_MAX: usize = 2 << 20;
const FILE_CHUNK_SIZE: usize = 64 << 10;
const SIGNALS: Token = Token(0);

/// The protocol of the connected sockets.
pub(super) trait Protocol {
    /// Reads the request at the start of `input`, which may also contain the beginning of the next one.
    fn next(&mut self, input: &[u8], peer: &Peer) -> Next;

    fn datagram(&mut self, _input: &[u8], _peer: &Peer) -> Vec<u8> {
        Vec::new()
    }

    /// Takes a connection for which [`Self::next`] returned [`Next::Detach`], with the input so far.
    fn adopt(&mut self, _stream: std::net::TcpStream, _input: Vec<u8>, _peer: Peer) {}

    /// Called on SIGHUP.
    fn reload(&mut self) {}
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Peer {
    pub(super) client: SocketAddr,
    pub(super) server: SocketAddr,
}

#[derive(Debug)]
pub(super) enum Next {
    Incomplete,
    /// The request is incomplete, and the client waits for this interim response before it sends the rest.
    Interim(&'static [u8]),
    Reply(Reply),
    /// The connection leaves the event loop: see [`Protocol::adopt`].
    Detach,
}

#[derive(Debug)]
pub(super) struct Reply {
    /// Length of the request.
    pub(super) consumed: usize,
    pub(super) data: Vec<u8>,
    /// A file to send after the data.
    pub(super) file: Option<io::Take<File>>,
    pub(super) close: bool,
}

/// The sockets of a stand-in.
#[derive(Debug, Default)]
pub(super) struct Sockets {
    tcp: Vec<TcpListener>,
    udp: Vec<UdpSocket>,
}

impl Sockets {
    pub(super) fn listen(tcp: &[u16], udp: &[u16]) -> io::Result<Self> {
        let mut sockets = Self::default();
        // A container may declare a port twice, under different names.
        for port in BTreeSet::from_iter(tcp) {
            sockets.add_tcp(*port)?;
        }

        for port in udp {
            let socket = bind(*port, std::net::UdpSocket::bind)?;
            socket.set_nonblocking(true)?;
            sockets.udp.push(UdpSocket::from_std(socket));
        }

        Ok(sockets)
    }

    pub(super) fn add_tcp(&mut self, port: u16) -> io::Result<()> {
        let listener = bind(port, std::net::TcpListener::bind)?;
        listener.set_nonblocking(true)?;
        self.tcp.push(TcpListener::from_std(listener));
        Ok(())
    }
}

/// Binds both address families, or only IPv4 if the kernel has no IPv6.
fn bind<T>(port: u16, bind: impl Fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    bind(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port))
        .or_else(|_| bind(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port)))
        .map_err(|error| io::Error::new(error.kind(), format!("cannot listen on port {port}: {error}")))
}

struct Connection {
    stream: TcpStream,
    peer: Peer,
    input: Vec<u8>,
    output: Vec<u8>,
    sent: usize,
    file: Option<io::Take<File>>,
    close: bool,
    /// Whether the interim response was sent.
    is_interim_sent: bool,
    is_detached: bool,
    /// The time of the last read or write.
    last_active: Instant,
}

/// Serves until a signal terminates the program.
pub(super) fn run(mut sockets: Sockets, protocol: &mut dyn Protocol) -> io::Result<()> {
    let mut poll = Poll::new()?;
    let registry = poll.registry().try_clone()?;

    // PID 1 of a container only receives the signals that it handles.
    let handled = SigSet::from_iter([
        Signal::SIGTERM,
        Signal::SIGINT,
        Signal::SIGQUIT,
        Signal::SIGHUP,
        Signal::SIGCHLD,
    ]);
    handled.thread_block()?;
    let signals = SignalFd::with_flags(&handled, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    registry.register(&mut SourceFd(&signals.as_raw_fd()), SIGNALS, Interest::READABLE)?;

    for (index, listener) in sockets.tcp.iter_mut().enumerate() {
        registry.register(listener, Token(1 + index), Interest::READABLE)?;
    }

    let first_udp_token = 1 + sockets.tcp.len();
    for (index, socket) in sockets.udp.iter_mut().enumerate() {
        registry.register(socket, Token(first_udp_token + index), Interest::READABLE)?;
    }

    let first_connection_token = first_udp_token + sockets.udp.len();
    let mut next_token = first_connection_token;
    let mut connections: HashMap<usize, Connection> = HashMap::new();
    let mut events = Events::with_capacity(64);
    let mut last_sweep = Instant::now();

    loop {
        let timeout = if connections.is_empty() {
            None
        } else {
            Some(IDLE_TIMEOUT)
        };

        match poll.poll(&mut events, timeout) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
            _ => {}
        }

        for event in &events {
            let Token(token) = event.token();
            if event.token() == SIGNALS {
                while let Some(signal) = signals.read_signal()? {
                    match i32::try_from(signal.ssi_signo).map(Signal::try_from) {
                        Ok(Ok(Signal::SIGHUP)) => protocol.reload(),
                        // PID 1 of a container inherits orphans, for example from `kubectl exec`.
                        Ok(Ok(Signal::SIGCHLD)) => reap(),
                        _ => return Ok(()),
                    }
                }
            } else if token < first_udp_token {
                while let Some(mut connection) = accept(&sockets.tcp[token - 1], &mut connections) {
                    let interest = Interest::READABLE | Interest::WRITABLE;
                    registry.register(&mut connection.stream, Token(next_token), interest)?;
                    connections.insert(next_token, connection);
                    next_token += 1;
                }
            } else if token < first_connection_token {
                receive(&sockets.udp[token - first_udp_token], protocol);
            } else if let Some(connection) = connections.get_mut(&token) {
                // Treat a broken connection like a closed one.
                let is_open = connection.serve(protocol).unwrap_or(false);
                if is_open {
                    continue;
                }

                let removed = connections.remove(&token);
                if let Some(mut connection) = removed
                    && connection.is_detached
                {
                    registry.deregister(&mut connection.stream)?;
                    protocol.adopt(connection.stream.into(), connection.input, connection.peer);
                }
            }
        }

        if last_sweep.elapsed() > IDLE_TIMEOUT {
            last_sweep = Instant::now();
            connections.retain(|_, connection| connection.last_active.elapsed() < IDLE_TIMEOUT);
        }
    }
}

fn reap() {
    // Under `cargo test`, the children of this process belong to other tests, which wait for them.
    if cfg!(test) {
        return;
    }

    while let Ok(status) = waitpid(None, Some(WaitPidFlag::WNOHANG))
        && status != WaitStatus::StillAlive
    {}
}

/// Accepts the next client. If there are too many connections, closes the one that has been idle longest.
fn accept(listener: &TcpListener, connections: &mut HashMap<usize, Connection>) -> Option<Connection> {
    loop {
        let accepted = listener.accept();
        let is_full = connections.len() >= CONNECTIONS_MAX;
        let failed = matches!(&accepted, Err(error) if !is_transient(error));
        if is_full || failed {
            let (&idle, _) = connections
                .iter()
                .min_by_key(|(_, connection)| connection.last_active)?;
            connections.remove(&idle);
        }

        match accepted {
            Ok((stream, client)) => {
                let Ok(server) = stream.local_addr() else { continue };
                _ = stream.set_nodelay(true);
                return Some(Connection {
                    stream,
                    peer: Peer {
                        client: canonical(client),
                        server: canonical(server),
                    },
                    input: Vec::new(),
                    output: Vec::new(),
                    sent: 0,
                    file: None,
                    close: false,
                    is_interim_sent: false,
                    is_detached: false,
                    last_active: Instant::now(),
                });
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
            // Retry: if the process was out of file descriptors, one is free now.
            Err(_) => {}
        }
    }
}

/// Whether an error of `accept` is transient, and not caused by a resource that closing a connection would
/// free.
fn is_transient(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, Interrupted, WouldBlock};
    matches!(error.kind(), WouldBlock | Interrupted | ConnectionAborted)
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn receive(socket: &UdpSocket, protocol: &mut dyn Protocol) {
    let mut datagram = [0; 2048];
    let Ok(server) = socket.local_addr() else { return };

    loop {
        match socket.recv_from(&mut datagram) {
            Ok((length, client)) => {
                let peer = Peer {
                    client: canonical(client),
                    server,
                };
                // UDP clients tolerate lost responses.
                _ = socket.send_to(&protocol.datagram(&datagram[..length], &peer), client);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
            // Ignore ICMP errors that an earlier response caused.
            Err(_) => {}
        }
    }
}

impl Connection {
    /// Makes progress without blocking. Returns false once the connection is closed or detached.
    fn serve(&mut self, protocol: &mut dyn Protocol) -> io::Result<bool> {
        self.last_active = Instant::now();
        loop {
            if !self.send()? {
                return Ok(true);
            }

            if self.close {
                self.stream.shutdown(std::net::Shutdown::Write)?;
                return Ok(false);
            }

            let next = if self.input.is_empty() {
                Next::Incomplete
            } else {
                protocol.next(&self.input, &self.peer)
            };

            match next {
                Next::Reply(reply) => {
                    self.input.drain(..reply.consumed.min(self.input.len()));
                    self.output = reply.data;
                    self.sent = 0;
                    self.file = reply.file;
                    self.close = reply.close;
                    self.is_interim_sent = false;
                }
                Next::Detach => {
                    self.is_detached = true;
                    return Ok(false);
                }
                Next::Interim(text) if !self.is_interim_sent => {
                    self.output = text.to_vec();
                    self.sent = 0;
                    self.is_interim_sent = true;
                }
                Next::Incomplete | Next::Interim(_) => {
                    if self.input.len() > INPUT_MAX {
                        return Ok(false);
                    }

                    match self.receive() {
                        Ok(0) => return Ok(false),
                        Ok(_) => {}
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(true),
                        Err(error) => return Err(error),
                    }
                }
            }
        }
    }

    fn receive(&mut self) -> io::Result<usize> {
        let mut chunk = [0; 8 << 10];
        let length = self.stream.read(&mut chunk)?;
        self.input.extend_from_slice(&chunk[..length]);
        Ok(length)
    }

    /// Sends the response. Returns false if the socket would block.
    fn send(&mut self) -> io::Result<bool> {
        loop {
            while self.sent < self.output.len() {
                match self.stream.write(&self.output[self.sent..]) {
                    Ok(sent) => self.sent += sent,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                    Err(error) => return Err(error),
                }
            }
            self.sent = 0;
            self.output = Vec::new();

            let Some(file) = &mut self.file else {
                return Ok(true);
            };

            let remaining = file.limit();
            if file.take(FILE_CHUNK_SIZE as u64).read_to_end(&mut self.output)? == 0 {
                self.file = None;
                // If the file was truncated, close the connection: the client would wait for the rest.
                self.close |= remaining > 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpStream, UdpSocket};

    use super::super::handlers::{Agnhost, TextHandler};
    use super::super::http::{Handler, Http};
    use super::super::threaded::AnyProtocol;
    use super::*;

    struct Addresses {
        tcp: SocketAddr,
        udp: SocketAddr,
    }

    /// Serves until the test ends.
    fn start(handler: impl Handler + Send + 'static) -> Addresses {
        start_protocol(Http(handler))
    }

    fn on_loopback(address: io::Result<SocketAddr>) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::LOCALHOST, address.unwrap().port()))
    }

    fn start_protocol(mut protocol: impl Protocol + Send + 'static) -> Addresses {
        let sockets = Sockets::listen(&[0], &[0]).unwrap();
        let addresses = Addresses {
            tcp: on_loopback(sockets.tcp[0].local_addr()),
            udp: on_loopback(sockets.udp[0].local_addr()),
        };

        std::thread::spawn(move || run(sockets, &mut protocol).unwrap());
        addresses
    }

    fn exchange(stream: &mut TcpStream, request: &str, end: &str) -> String {
        stream.write_all(request.as_bytes()).unwrap();

        let mut response = String::new();
        let mut chunk = [0; 4096];
        while !response.contains(end) {
            let length = stream.read(&mut chunk).unwrap();
            assert_ne!(length, 0, "{request}: {response}");
            response += std::str::from_utf8(&chunk[..length]).unwrap();
        }
        response
    }

    #[test]
    fn one_connection_carries_many_requests() {
        let address = start(TextHandler::template("{method} {uri} {body}.")).tcp;
        let mut stream = TcpStream::connect(address).unwrap();
        for (request, response) in [
            ("GET /a HTTP/1.1\r\n\r\n", "GET /a -no body in request-."),
            // The client sends two requests at once.
            (
                "GET /b HTTP/1.1\r\n\r\nGET /c HTTP/1.1\r\n\r\n",
                "GET /c -no body in request-.",
            ),
            ("POST / HTTP/1.1\r\nContent-Length: 2\r\n\r\nab", "POST / ab."),
            (
                "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n2;x\r\nbc\r\n0\r\n\r\n",
                "POST / abc.",
            ),
            (
                "POST / HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n",
                "HTTP/1.1 100 Continue\r\n\r\n",
            ),
            ("cd", "POST / cd."),
            (
                "GET / HTTP/1.1\r\nConnection: close\r\n\r\n",
                "Connection: close\r\n",
            ),
        ] {
            exchange(&mut stream, request, response);
        }

        let mut rest = String::new();
        stream.read_to_string(&mut rest).unwrap();

        let mut other = TcpStream::connect(address).unwrap();
        exchange(&mut other, "\u{1}\r\n\r\n", "400 Bad Request");
    }

    #[test]
    fn idle_connections_make_room_for_new_ones() {
        let address = start(TextHandler::text("hi")).tcp;
        let mut streams: Vec<TcpStream> = (0..CONNECTIONS_MAX + 5)
            .map(|_| TcpStream::connect(address).unwrap())
            .collect();

        let last = streams.last_mut().unwrap();
        exchange(last, "GET / HTTP/1.1\r\n\r\n", "hi\n");

        assert_eq!(streams[0].read(&mut [0]).unwrap(), 0, "the oldest one is closed");
    }

    #[test]
    fn datagrams_are_answered() {
        let address = start(Agnhost::new()).udp;
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();

        client.send_to(b"echo hi", address).unwrap();
        let mut response = [0; 10];
        let length = client.recv(&mut response).unwrap();

        assert_eq!(&response[..length], b"hi");
    }

    #[tokio::test]
    async fn one_port_passes_http_https_and_grpc_probes() {
        let address = start_protocol(AnyProtocol::new("hi")).tcp;
        // The probes outnumber the limit of threads, so each must release its thread.
        for _ in 0..40 {
            crate::pod::handler::check_health(address, "").await.unwrap();
        }

        let get = serde_json::from_value(serde_json::json!({"port": 1})).unwrap();
        for is_tls in [true, false] {
            let response = crate::pod::handler::request(address, is_tls, "/healthz", &get).await;
            assert_eq!(response.unwrap().status, 200);
        }
    }
}

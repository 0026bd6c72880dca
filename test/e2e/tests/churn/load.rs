//! Clients that open one connection after another, and the endpoints that answer them.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};
use svcnet_netlink::netns::NetNs;

/// How long a connection may take. Generous: machines can be busy.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Source ports, used in order: conntrack remembers each for two minutes.
const PORTS: std::ops::Range<u16> = 1100..65_000;
/// Pause between a client's connections, so that no port is reused within that time.
const CONNECTION_INTERVAL: Duration = Duration::from_millis(1);

/// A connection that did not complete.
pub(crate) struct Failure {
    pub(crate) why: String,
    /// Its source port.
    pub(crate) port: u16,
}

/// A client's progress.
#[derive(Default)]
struct Progress {
    stop: AtomicBool,
    /// Completed connections.
    connections: AtomicUsize,
}

/// Opens one connection after another until it is ended or one fails.
pub(crate) struct Client {
    name: String,
    progress: Arc<Progress>,
    thread: JoinHandle<Result<Duration, Failure>>,
}

impl Client {
    pub(crate) fn start(name: &str, netns: &NetNs, to: SocketAddr) -> Self {
        let progress = Arc::<Progress>::default();
        let thread_progress = progress.clone();
        // A thread stays in the network namespace it was created in.
        let thread = netns
            .run(|| std::thread::spawn(move || connect_until_stopped(&thread_progress, to)))
            .unwrap();
        Self {
            name: format!("{name} to {to}"),
            progress,
            thread,
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.thread.is_finished()
    }

    /// Number of completed connections.
    pub(crate) fn connections(&self) -> usize {
        self.progress.connections.load(Ordering::SeqCst)
    }

    /// The duration of the slowest connection, or why the last one failed.
    pub(crate) fn end(self) -> Result<Duration, Failure> {
        self.progress.stop.store(true, Ordering::SeqCst);
        let result = self.thread.join().unwrap();
        result.map_err(|failure| Failure {
            why: format!("{}: {}", self.name, failure.why),
            ..failure
        })
    }
}

fn connect_until_stopped(progress: &Progress, to: SocketAddr) -> Result<Duration, Failure> {
    let mut slowest = Duration::ZERO;
    for port in PORTS.cycle() {
        if progress.stop.load(Ordering::SeqCst) {
            break;
        }

        let started = Instant::now();
        match request_once(port, to) {
            Ok(()) => {
                slowest = slowest.max(started.elapsed());
                progress.connections.fetch_add(1, Ordering::SeqCst);
            }
            // The port is taken by another process.
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            Err(error) => {
                let count = progress.connections.load(Ordering::SeqCst);
                let elapsed = started.elapsed();
                let why = format!("connection {count}, from port {port}, after {elapsed:?}: {error}");
                return Err(Failure { why, port });
            }
        }

        std::thread::sleep(CONNECTION_INTERVAL);
    }
    Ok(slowest)
}

fn request_once(port: u16, to: SocketAddr) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
    let any: IpAddr = if to.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    socket.bind(&SocketAddr::new(any, port).into())?;
    socket.connect_timeout(&to.into(), TIMEOUT)?;
    socket.set_read_timeout(Some(TIMEOUT))?;

    let mut stream = TcpStream::from(socket);
    stream.write_all(b"?")?;
    // The server closes first, so that the client's port is free again at once.
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    match &response[..] {
        b"!" => Ok(()),
        other => Err(io::Error::other(format!("answered {other:?}"))),
    }
}

/// An endpoint that answers until dropped, and refuses connections from then on.
pub(crate) struct Endpoint {
    pub(crate) at: SocketAddr,
    netns: NetNs,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Endpoint {
    pub(crate) fn open(netns: NetNs, at: SocketAddr) -> Self {
        let listener = netns.run(|| TcpListener::bind(at).unwrap()).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let thread_stop = stop.clone();

        let thread = std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                std::thread::spawn(move || respond(stream));
                if thread_stop.load(Ordering::SeqCst) {
                    break;
                }
            }

            // Connections accepted before the end are still answered.
            if listener.set_nonblocking(true).is_ok() {
                while let Ok((stream, _)) = listener.accept() {
                    let _ = stream.set_nonblocking(false);
                    std::thread::spawn(move || respond(stream));
                }
            }
        });

        Self {
            at,
            netns,
            stop,
            thread: Some(thread),
        }
    }
}

/// Errors are ignored here: the client reports its own.
fn respond(mut stream: TcpStream) {
    let _ = stream.set_read_timeout(Some(TIMEOUT));
    let mut request = [0];
    if stream.read_exact(&mut request).is_ok() {
        let _ = stream.write_all(b"!");
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        // Wake the thread that blocks in `accept`.
        let _ = self.netns.run(|| TcpStream::connect(self.at));
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

//! The sockets of the zone. They are served on a thread that continues in the keeper, and passed on to the next
//! process, so that a restart loses no query.

use std::collections::BTreeMap;
use std::io;
use std::net::{self, IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use socket2::Type;
use svcnet_handover::{Handover, Inherited};
use svcnet_model::wellknown::LAN_ZONE_PORT;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::answer::Zone;

/// Queries are far shorter.
const QUERY_LENGTH_MAX: usize = 1024;
const CONNECTIONS_MAX: usize = 64;
/// Bounds how long a client can occupy a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
const ERROR_DELAY: Duration = Duration::from_millis(100);

/// Each address is bound separately, because a wildcard socket may reply from another one.
type Bound = BTreeMap<IpAddr, Arc<Sockets>>;

#[derive(Debug)]
struct Sockets {
    udp: net::UdpSocket,
    tcp: net::TcpListener,
}

pub(crate) struct Server {
    handover: Handover,
    zone: watch::Sender<Zone>,
    bound: watch::Sender<Bound>,
    has_started: bool,
}

impl Server {
    pub(crate) fn new(handover: Handover) -> Self {
        Self {
            handover,
            zone: watch::Sender::new(Zone::new("", None)),
            bound: watch::Sender::default(),
            has_started: false,
        }
    }

    /// Serves a zone on exactly these addresses. The first call takes over from the previous process.
    /// Cancel-safe.
    pub(crate) async fn serve(&mut self, zone: Zone, addresses: &[IpAddr]) -> io::Result<()> {
        self.zone.send_replace(zone);

        let mut inherited = Inherited::default();
        if !self.has_started {
            inherited = self.handover.take_over().await.unwrap_or_default();
            let serving = run(
                self.handover.clone(),
                self.bound.subscribe(),
                self.zone.subscribe(),
            );
            self.handover.spawn("lan-zone", serving)?;
            self.has_started = true;
        }

        let mut bound = self.bound.borrow().clone();
        bound.retain(|address, _| addresses.contains(address));
        let mut result = Ok(());
        for address in addresses {
            if bound.contains_key(address) {
                continue;
            }
            match Sockets::open(SocketAddr::new(*address, LAN_ZONE_PORT), &mut inherited) {
                Ok(sockets) => _ = bound.insert(*address, Arc::new(sockets)),
                Err(error) => result = Err(error),
            }
        }

        if !self.bound.borrow().keys().eq(bound.keys()) {
            self.bound.send_replace(bound);
        }
        result
    }

    /// Offers the sockets to the next process. Until that takes them, queries get answers from the last zone.
    pub(crate) fn hand_over(self) {
        if !self.has_started {
            return;
        }

        let bound = self.bound.borrow().clone();
        let descriptors: Vec<_> = bound
            .values()
            .flat_map(|sockets| [sockets.udp.as_fd(), sockets.tcp.as_fd()])
            .collect();
        self.handover.offer(&descriptors);
    }
}

impl Sockets {
    fn open(address: SocketAddr, inherited: &mut Inherited) -> io::Result<Self> {
        let udp = match inherited.claim(Type::DGRAM, address).pop() {
            Some(socket) => socket.into(),
            None => net::UdpSocket::bind(address)?,
        };
        udp.set_nonblocking(true)?;

        let tcp = match inherited.claim(Type::STREAM, address).pop() {
            Some(socket) => socket.into(),
            None => svcnet_netlink::tcp::listen(address)?.into_std()?,
        };

        Ok(Self { udp, tcp })
    }

    /// Registers copies of the sockets with the current runtime.
    fn register(&self) -> io::Result<(UdpSocket, TcpListener)> {
        let udp = UdpSocket::from_std(self.udp.try_clone()?)?;
        let tcp = TcpListener::from_std(self.tcp.try_clone()?)?;
        Ok((udp, tcp))
    }
}

/// Serves the bound sockets until they are released, and then completes the open connections.
async fn run(handover: Handover, mut bound: watch::Receiver<Bound>, zone: watch::Receiver<Zone>) {
    let mut tasks = JoinSet::new();
    let mut is_released = false;
    while !is_released {
        let stop = CancellationToken::new();
        for sockets in bound.borrow_and_update().values() {
            tasks.spawn(serve_address(sockets.clone(), zone.clone(), stop.clone()));
        }

        is_released = tokio::select! {
            Ok(()) = bound.changed() => false,
            _ = handover.released() => true,
            () = handover.abandoned() => true,
        };
        stop.cancel();
        while tasks.try_join_next().is_some() {}
    }

    drop(bound);
    while tasks.join_next().await.is_some() {}
}

async fn serve_address(sockets: Arc<Sockets>, zone: watch::Receiver<Zone>, stop: CancellationToken) {
    let mut connections = JoinSet::new();
    let serving = async {
        let (udp, tcp) = loop {
            match sockets.register() {
                Ok(registered) => break registered,
                // Most likely out of file descriptors.
                Err(_) => tokio::time::sleep(ERROR_DELAY).await,
            }
        };
        tokio::join!(serve_udp(udp, &zone), serve_tcp(tcp, &zone, &mut connections));
    };
    stop.run_until_cancelled(serving).await;

    drop(sockets);
    while connections.join_next().await.is_some() {}
}

async fn serve_udp(socket: UdpSocket, zone: &watch::Receiver<Zone>) {
    let mut buffer = vec![0; QUERY_LENGTH_MAX];
    loop {
        let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
            tokio::time::sleep(ERROR_DELAY).await;
            continue;
        };
        let reply = zone.borrow().respond(&buffer[..length], true);
        if let Some(reply) = reply {
            _ = socket.try_send_to(&reply, client);
        }
    }
}

async fn serve_tcp(listener: TcpListener, zone: &watch::Receiver<Zone>, connections: &mut JoinSet<()>) {
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => {
                    let serving = tokio::time::timeout(CONNECTION_TIMEOUT, serve_connection(stream, zone.clone()));
                    connections.spawn(async { _ = serving.await });
                }
                // Most likely out of file descriptors.
                Err(_) => tokio::time::sleep(ERROR_DELAY).await,
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve_connection(mut stream: TcpStream, zone: watch::Receiver<Zone>) -> Option<()> {
    let mut buffer = vec![0; QUERY_LENGTH_MAX];
    loop {
        let query = buffer.get_mut(..stream.read_u16().await.ok()?.into())?;
        stream.read_exact(query).await.ok()?;
        let reply = zone.borrow().respond(query, false)?;
        let length = u16::try_from(reply.len()).ok()?.to_be_bytes();
        stream.write_all(&[&length[..], &reply].concat()).await.ok()?;
    }
}

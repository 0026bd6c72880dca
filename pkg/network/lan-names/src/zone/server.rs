//! Serves the sockets of the zone. During a restart they stay served in the keeper process, which passes them
//! on to the next process, so that no query is lost.

use std::collections::BTreeMap;
use std::io;
use std::net::{self, IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use svcnet_dns_transport::tcp::Connection;
use svcnet_dns_transport::{Sockets, udp};
use svcnet_handover::{Handover, Inherited};
use svcnet_model::wellknown::LAN_ZONE_PORT;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::answer::Zone;

/// The receive buffer size. Real queries are far shorter.
const QUERY_LENGTH_MAX: usize = 1024;
const CONNECTIONS_MAX: usize = 64;
/// Bounds how long a client can occupy a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
const ERROR_DELAY: Duration = Duration::from_millis(100);

/// The sockets by address. Each address is bound separately, because a wildcard socket may reply from the
/// wrong source address.
type SocketsByAddress = BTreeMap<IpAddr, Arc<Sockets>>;

pub(crate) struct Server {
    handover: Handover,
    zone: watch::Sender<Zone>,
    bound: watch::Sender<SocketsByAddress>,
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
            match open(SocketAddr::new(*address, LAN_ZONE_PORT), &mut inherited) {
                Ok(sockets) => {
                    bound.insert(*address, Arc::new(sockets));
                }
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
            .flat_map(|sockets| [sockets.udp[0].as_fd(), sockets.tcp.as_fd()])
            .collect();
        self.handover.offer(&descriptors);
    }
}

fn open(address: SocketAddr, inherited: &mut Inherited) -> io::Result<Sockets> {
    let sockets = match Sockets::claim(inherited, address) {
        Some(sockets) => sockets,
        None => Sockets::bind_exclusive(address)?,
    };

    // Sends must not block the thread: if the send buffer is full, the reply is dropped.
    for socket in &sockets.udp {
        socket.set_nonblocking(true)?;
    }
    Ok(sockets)
}

/// Serves the bound sockets until they are released, and then completes the open connections.
async fn run(handover: Handover, mut bound: watch::Receiver<SocketsByAddress>, zone: watch::Receiver<Zone>) {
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
    tokio::join!(
        serve_udp(&sockets.udp[0], &zone, &stop),
        stop.run_until_cancelled(serve_tcp(&sockets.tcp, &zone, &mut connections))
    );

    drop(sockets);
    while connections.join_next().await.is_some() {}
}

async fn serve_udp(socket: &UdpSocket, zone: &watch::Receiver<Zone>, stop: &CancellationToken) {
    udp::serve(socket, QUERY_LENGTH_MAX, stop, |batch| {
        for datagram in batch.iter_mut() {
            if let Some(reply) = zone.borrow().respond(datagram.bytes, true) {
                *datagram.reply = reply;
            }
        }
        batch.reply(socket.as_fd());
    })
    .await;
}

/// Accepts connections. At the limit, new ones wait in the backlog. There is no quota per client, because a
/// router may forward the queries of the whole network.
async fn serve_tcp(listener: &net::TcpListener, zone: &watch::Receiver<Zone>, connections: &mut JoinSet<()>) {
    let listener = loop {
        match listener.try_clone().and_then(TcpListener::from_std) {
            Ok(registered) => break registered,
            // Most likely out of file descriptors.
            Err(_) => tokio::time::sleep(ERROR_DELAY).await,
        }
    };

    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, client)) => {
                    // An open connection keeps its full timeout when the server stops.
                    let connection = Connection::new(stream, client, CancellationToken::new());
                    let serving = serve_connection(connection, zone.clone());
                    connections.spawn(async { _ = tokio::time::timeout(CONNECTION_TIMEOUT, serving).await });
                }
                // Most likely out of file descriptors.
                Err(_) => tokio::time::sleep(ERROR_DELAY).await,
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve_connection(mut connection: Connection, zone: watch::Receiver<Zone>) {
    while let Some(query) = connection.next_query().await {
        if query.len() > QUERY_LENGTH_MAX {
            return;
        }
        let Some(reply) = zone.borrow().respond(&query, false) else {
            return;
        };
        connection.reply(reply);
    }
}

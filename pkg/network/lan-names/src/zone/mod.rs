//! Serves the zone on this node's addresses. The Service `kube-system/lan-dns` forwards port 53 of a
//! LoadBalancer address there.

pub(crate) mod answer;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use svcnet_api::wellknown::LAN_ZONE_PORT;
use svcnet_names::is_host;
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::feature::{Feature, Problem, ProblemId};
use svcnet_runtime::{Context, if_any};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::answer::{Zone, is_within};
use crate::records::refusals;
use crate::view::{NameService, Names};

/// Queries are far shorter.
const QUERY_LENGTH_MAX: usize = 1024;
const CONNECTIONS_MAX: usize = 64;
/// Bounds how long a client can occupy a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
const ERROR_DELAY: Duration = Duration::from_millis(100);

/// The domain of `--lan-zone`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZoneName(String);

impl ZoneName {
    pub(crate) fn contains(&self, name: &str) -> bool {
        is_within(name, &self.0)
    }
}

impl FromStr for ZoneName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let name = text.trim_end_matches('.').to_ascii_lowercase();
        if !is_host(&name) {
            return Err(format!("{text:?} is not a domain name, such as lab.home.arpa"));
        }
        if is_within(&name, "local") {
            return Err(
                "clients resolve .local with mDNS: use --mdns, or a domain such as lab.home.arpa".to_string(),
            );
        }
        Ok(Self(name))
    }
}

pub(crate) async fn run(
    context: &Context,
    ZoneName(apex): ZoneName,
    mut names: watch::Receiver<Option<Arc<Names>>>,
) {
    let zone = watch::Sender::new(Zone::new(&apex, None));
    // Dropping the tasks closes their sockets.
    let (mut bound, mut servers) = (Vec::new(), JoinSet::new());
    let (mut backoff, mut retry) = (Backoff::default(), None);
    loop {
        tokio::select! {
            Ok(()) = names.changed() => {}
            () = if_any(retry.map(tokio::time::sleep)) => {}
        }
        let Some(names) = names.borrow_and_update().clone() else {
            continue;
        };
        zone.send_replace(Zone::new(&apex, Some(&names)));

        let mut error = None;
        if bound != names.own {
            servers.shutdown().await;
            error = listen(&names.own, &zone, &mut servers).await.err();
            bound = if error.is_none() {
                names.own.clone()
            } else {
                Vec::new()
            };
        }
        retry = error
            .as_ref()
            .map(|error| backoff.failed("cannot serve the LAN zone, retrying", &error.to_string()));

        let entries = names.entries.iter().filter(|(name, _)| is_within(name, &apex));
        let mut feature = Feature::new(
            vec![format!("names in the LAN zone {apex}: {}", entries.count())],
            refusals(&names, NameService::Zone),
        );
        let node = &context.node_name;
        feature.problems.extend(error.map(|error| {
            let cause = format!("{node}: cannot serve the LAN zone on port {LAN_ZONE_PORT}: {error}");
            Problem::new(
                ProblemId::LanNamesUnavailable,
                ("Node", node),
                cause,
                "stop the program that uses the port",
            )
        }));
        feature.report(&context.health, "lan-zone");
    }
}

/// Binds each address, because a wildcard socket may reply from another one.
async fn listen(
    addresses: &[IpAddr],
    zone: &watch::Sender<Zone>,
    servers: &mut JoinSet<()>,
) -> io::Result<()> {
    for address in addresses
        .iter()
        .map(|address| SocketAddr::new(*address, LAN_ZONE_PORT))
    {
        servers.spawn(serve_udp(UdpSocket::bind(address).await?, zone.subscribe()));
        servers.spawn(serve_tcp(svcnet_netlink::tcp::listen(address)?, zone.subscribe()));
    }
    Ok(())
}

async fn serve_udp(socket: UdpSocket, zone: watch::Receiver<Zone>) {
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

async fn serve_tcp(listener: TcpListener, zone: watch::Receiver<Zone>) {
    let mut connections = JoinSet::new();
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

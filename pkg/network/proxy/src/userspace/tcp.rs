//! Relays TCP: accepts a connection, connects to an endpoint, and copies data both ways.

use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::addresses::AddressGuard;
use super::endpoint_choice::{EndpointChoice, NoEndpointReason, SelectedEndpoint};

/// The timeout of each connection attempt; the array length limits the attempts. The first timeout allows for
/// a retransmission, so that one lost packet does not exclude an endpoint.
const CONNECT_TIMEOUTS: [Duration; 4] = [
    Duration::from_millis(1500),
    Duration::from_secs(2),
    Duration::from_secs(4),
    Duration::from_secs(8),
];
/// The idle time before the first keepalive probe.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Delay after a failed accept, for instance with too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a denied client gets no response: the time for which the kernel retransmits a SYN
/// (`tcp_syn_retries` of 6).
const DENIED_MAX: Duration = Duration::from_secs(127);
/// Interval for checking whether the peer has closed a waiting connection.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Retry interval of a waiting connection, in case endpoints change while policies do not.
const WAIT_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Size of the buffer for each direction.
const BUFFER_SIZE: usize = 8 * 1024;

/// Accepts connections until stopped, and then also the queued ones and those that arrive within the given
/// time.
pub(crate) async fn serve(
    listener: Arc<TcpListener>,
    choice: Arc<EndpointChoice>,
    mut closing: watch::Receiver<Option<Duration>>,
    _address: Option<AddressGuard>,
) {
    loop {
        tokio::select! {
            biased;
            _ = closing.wait_for(Option::is_some) => break,
            () = accept_one(&listener, &choice) => {}
        }
    }

    let grace = (*closing.borrow()).unwrap_or_default();
    let deadline = tokio::time::Instant::now() + grace;
    while tokio::time::timeout_at(deadline, accept_one(&listener, &choice))
        .await
        .is_ok()
    {}
}

async fn accept_one(listener: &TcpListener, choice: &Arc<EndpointChoice>) {
    // Acquire the permit before accept, so that connections above the limit wait in the kernel's queue.
    let Ok(permit) = choice.shared.connections.clone().acquire_owned().await else {
        return std::future::pending().await;
    };

    match listener.accept().await {
        Ok((client, peer)) => {
            // A socket belongs to the runtime that registered it.
            let client = client.into_std();
            let choice = choice.clone();
            choice.shared.threads.next().clone().spawn(async move {
                if let Ok(client) = client.and_then(TcpStream::from_std) {
                    relay(client, peer, choice, permit).await;
                }
            });
        }
        Err(error) => {
            tracing::debug!(%error, "cannot accept a connection");
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        }
    }
}

async fn relay(
    client: TcpStream,
    peer: SocketAddr,
    choice: Arc<EndpointChoice>,
    permit: OwnedSemaphorePermit,
) {
    let Ok(local) = client.local_addr() else { return };
    let _address = choice.shared.addresses.acquire(local.ip());
    // Subscribe before the first check, so that no change is missed.
    let mut changes = choice.shared.changes();

    let (server, endpoint, _permit) = match connect(peer, local, &choice).await {
        Ok((server, endpoint)) => (server, endpoint, Some(permit)),
        Err(NoEndpointReason::NoEndpoint) => return reset(&client),
        // Waiting connections have their own limit, so that they do not block others.
        Err(NoEndpointReason::Denied) => {
            drop(permit);
            let Some((server, endpoint)) =
                wait_until_allowed(&client, &mut changes, peer, local, &choice).await
            else {
                return reset(&client);
            };
            let permit = choice.shared.connections.clone().acquire_owned().await.ok();
            (server, endpoint, permit)
        }
    };

    for stream in [&client, &server] {
        // These options are only optimisations, so ignore failures.
        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE_TIME)
            .with_interval(KEEPALIVE_INTERVAL);
        _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
        _ = stream.set_nodelay(true);
    }

    if copy_bidirectional(&client, &server, &endpoint, changes)
        .await
        .is_err()
    {
        reset(&client);
        reset(&server);
    }
}

/// Copies in both directions until both sides have closed; half-close is supported. While policies deny the
/// connection, data is held back as in the kernel, so that a mistake in a policy does not break connections.
async fn copy_bidirectional(
    client: &TcpStream,
    server: &TcpStream,
    endpoint: &SelectedEndpoint,
    mut changes: Option<watch::Receiver<u64>>,
) -> io::Result<()> {
    let both = async { tokio::try_join!(copy(client, server), copy(server, client)) };
    tokio::pin!(both);
    loop {
        if let Some(changes) = &mut changes {
            changes.borrow_and_update();
        }

        let allowed = endpoint.is_allowed();
        tokio::select! {
            result = &mut both, if allowed => return result.map(drop),
            () = next_policy_change(&mut changes) => {}
            () = peer_closed(client), if !allowed => return Err(io::ErrorKind::ConnectionReset.into()),
            () = peer_closed(server), if !allowed => return Err(io::ErrorKind::ConnectionReset.into()),
        }
    }
}

/// Copies in one direction until the sender closes.
async fn copy(from: &TcpStream, to: &TcpStream) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_SIZE];
    loop {
        from.readable().await?;
        let length = match from.try_read(&mut buffer) {
            Ok(0) => break,
            Ok(length) => length,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error),
        };

        let mut rest = &buffer[..length];
        while !rest.is_empty() {
            to.writable().await?;
            match to.try_write(rest) {
                Ok(length) => rest = &rest[length..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
    }

    match SockRef::from(to).shutdown(Shutdown::Write) {
        // The peer has closed the connection in the meantime.
        Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(()),
        other => other,
    }
}

/// Waits for the next change of policies; forever if there will be none.
async fn next_policy_change(changes: &mut Option<watch::Receiver<u64>>) {
    if let Some(receiver) = changes {
        if receiver.changed().await.is_ok() {
            return;
        }
        *changes = None;
    }
    std::future::pending().await
}

/// Waits until the peer has closed its direction.
async fn peer_closed(stream: &TcpStream) {
    while let Ok(ready) = stream.ready(Interest::READABLE).await {
        if ready.is_read_closed() {
            return;
        }
        tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
    }
}

/// Keeps a denied client waiting until policies allow it or it disconnects. `None` if the connection should
/// be closed.
async fn wait_until_allowed(
    client: &TcpStream,
    changes: &mut Option<watch::Receiver<u64>>,
    peer: SocketAddr,
    local: SocketAddr,
    choice: &Arc<EndpointChoice>,
) -> Option<(TcpStream, SelectedEndpoint)> {
    let _permit = choice.shared.waiting.clone().try_acquire_owned().ok()?;
    let deadline = Instant::now() + DENIED_MAX;
    let retry = async {
        loop {
            _ = timeout(WAIT_RETRY_INTERVAL, next_policy_change(changes)).await;
            match connect(peer, local, choice).await {
                Err(NoEndpointReason::Denied) => {}
                Err(NoEndpointReason::NoEndpoint) => return None,
                Ok(connected) => return Some(connected),
            }
        }
    };

    tokio::select! {
        connected = timeout_at(deadline, retry) => connected.ok().flatten(),
        () = peer_closed(client) => None,
    }
}

/// Connects to the first endpoint that responds.
async fn connect(
    peer: SocketAddr,
    local: SocketAddr,
    choice: &Arc<EndpointChoice>,
) -> Result<(TcpStream, SelectedEndpoint), NoEndpointReason> {
    let mut refused = Vec::new();
    let mut timed_out = Vec::new();

    for limit in CONNECT_TIMEOUTS {
        let untried = choice.choose(peer.ip(), local, &[&refused[..], &timed_out[..]].concat());
        // An endpoint that timed out may still respond; one that refused will not.
        let endpoint = match untried {
            Ok(endpoint) => endpoint,
            Err(_) => match choice.choose(peer.ip(), local, &refused) {
                Ok(endpoint) => endpoint,
                // Some endpoints were reached but refused, so the client is refused too.
                Err(NoEndpointReason::Denied) if !refused.is_empty() => {
                    return Err(NoEndpointReason::NoEndpoint);
                }
                Err(reason) => return Err(reason),
            },
        };

        let error: io::Error = match timeout(limit, connect_endpoint(&endpoint)).await {
            Ok(Ok(server)) => return Ok((server, endpoint)),
            Ok(Err(error)) => {
                refused.push(endpoint.at);
                error
            }
            Err(_) => {
                timed_out.push(endpoint.at);
                io::ErrorKind::TimedOut.into()
            }
        };
        tracing::debug!(src.addr = %peer, dst.addr = %endpoint.at, reason = %error, "an endpoint does not \
            respond");
    }

    Err(NoEndpointReason::NoEndpoint)
}

/// Connects to an endpoint from the required source address.
async fn connect_endpoint(endpoint: &SelectedEndpoint) -> io::Result<TcpStream> {
    let Some(source) = &endpoint.from else {
        return TcpStream::connect(endpoint.at).await;
    };

    let socket = if endpoint.at.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };

    bind_source(&socket, source.ip)?;
    // Delays the choice of the port until the endpoint is known, which gives more ports for each endpoint.
    setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
    socket.bind(SocketAddr::new(source.ip, 0))?;
    socket.connect(endpoint.at).await
}

/// Allows binding to an address that is on no link.
pub(crate) fn bind_source<'a>(socket: impl Into<SockRef<'a>>, source: IpAddr) -> io::Result<()> {
    let socket = socket.into();
    if source.is_ipv4() {
        socket.set_freebind_v4(true)
    } else {
        socket.set_freebind_v6(true)
    }
}

/// Makes the kernel reset the connection instead of closing it when the socket is dropped.
fn reset(stream: &TcpStream) {
    _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

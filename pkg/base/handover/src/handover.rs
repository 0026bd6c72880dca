//! The interface through which a role hands its part over to the next process, and takes it over from the
//! previous one.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use socket2::{SockRef, Type};
use tokio::runtime::Handle;

use crate::address::{self, Address};
use crate::part::{FINAL_DRAIN_MAX, Part, PartId, Release, State};
use crate::shared::{Shared, Timeouts};
use crate::terminate::kill_keepers;
use crate::threads::Priority;
use crate::transfer;

/// How often sockets are requested if the previous process stops waiting for the acknowledgement.
const ATTEMPTS_MAX: usize = 3;
/// How long an earlier release may need from taking the sockets to serving them.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(5);

/// See [`Handover::offer_with_rollback`].
type PrepareRollback = Box<dyn Fn() -> Vec<OwnedFd> + Send>;

/// The handover of one part. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Handover {
    keeper: Arc<Shared>,
    state: Arc<State>,
}

/// The sockets of the previous process. Unclaimed sockets are closed on drop.
#[derive(Debug, Default)]
pub struct Inherited {
    /// Sorted by address.
    sockets: Vec<BoundSocket>,
    predecessor: Option<UnixStream>,
}

#[derive(Debug)]
struct BoundSocket {
    kind: Type,
    address: SocketAddr,
    fd: OwnedFd,
}

impl Handover {
    pub(crate) fn new(keeper: Arc<Shared>, part: PartId) -> Self {
        let state = Arc::new(State::new(part));
        keeper.register(state.clone());
        Self { keeper, state }
    }

    /// Creates a handover for a role that runs without a keeper: there is nothing to take, and an offer
    /// expires immediately.
    pub fn none(part: Part) -> Self {
        let timeouts = Timeouts {
            grace: Duration::ZERO,
            drain: FINAL_DRAIN_MAX,
        };
        Self::new(Shared::new(None, timeouts), PartId::Basic(part))
    }

    fn address(&self) -> Option<Address> {
        let run_dir = self.keeper.run_dir.as_ref()?;
        Some(Address::of(run_dir, self.state.part))
    }

    /// Runs a future on a thread that continues in the keeper. Its sockets and tasks must belong to the
    /// returned runtime.
    pub fn spawn(
        &self,
        name: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<Handle> {
        let priority = match self.state.part {
            PartId::Basic(Part::Announcer) => Priority::Urgent,
            _ => Priority::Normal,
        };
        let tracked = Some(self.state.threads.token());
        self.keeper.spawn(name, priority, Box::pin(future), tracked)
    }

    /// Whether the previous process still serves this part.
    pub fn has_predecessor(&self) -> bool {
        self.address().and_then(|address| address.connect()).is_some()
    }

    /// Takes over from the previous process, if there is one. If that process hangs, this blocks for a few
    /// seconds and then kills it, because its ports would stay in use.
    pub fn take(&self) -> Option<Inherited> {
        let received = self.request()?;
        self.acknowledge(received)
    }

    /// Like [`take`](Self::take), without blocking. If the future is dropped, the previous process keeps its
    /// sockets and continues to serve.
    pub async fn take_over(&self) -> Option<Inherited> {
        for _ in 0..ATTEMPTS_MAX {
            let this = self.clone();
            let Ok(Some(received)) = tokio::task::spawn_blocking(move || this.request()).await else {
                return None;
            };

            if let Some(inherited) = self.acknowledge(received) {
                return Some(inherited);
            }
        }
        None
    }

    /// Receives copies of the sockets. The previous process serves until they are acknowledged.
    fn request(&self) -> Option<Inherited> {
        let stream = self.address()?.connect()?;
        match transfer::receive(&stream) {
            Ok(sockets) => Some(Inherited::new(sockets, stream)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && !self.has_stopped() => {
                let part = self.state.part.name();
                tracing::warn!(part, "killing the previous process, which does not respond");
                if let Some(run_dir) = &self.keeper.run_dir {
                    kill_keepers(run_dir);
                }
                None
            }
            // The previous process's grace period has just expired.
            Err(_) => None,
        }
    }

    fn acknowledge(&self, received: Inherited) -> Option<Inherited> {
        if self.has_stopped() {
            return None;
        }

        let predecessor = received.predecessor.as_ref()?;
        transfer::acknowledge(predecessor).ok()?;

        tracing::debug!(
            part = self.state.part.name(),
            sockets = received.sockets.len(),
            "took over from the previous process"
        );
        Some(received)
    }

    /// Whether the role has stopped. Nothing would serve the sockets that a late thread takes, and they might
    /// be this process's own offer.
    fn has_stopped(&self) -> bool {
        self.state.is_offered.load(Ordering::SeqCst) || self.state.abandoned.is_cancelled()
    }

    /// Whether the part should continue to serve after shutdown.
    pub fn has_grace_period(&self) -> bool {
        self.keeper.has_grace_period()
    }

    /// Offers sockets until the next process takes them or the grace period expires. If this process has no
    /// sockets to offer and its predecessor is still running, the predecessor continues to serve.
    pub fn offer(&self, sockets: &[BorrowedFd<'_>]) {
        self.offer_with_rollback(sockets, Vec::new);
    }

    /// Like [`offer`](Self::offer), for [`Part::Dns`]. `prepare` runs before a release that listens on port 53
    /// itself gets the sockets. The descriptors that it returns stay open while that release starts.
    pub fn offer_with_rollback(
        &self,
        sockets: &[BorrowedFd<'_>],
        prepare: impl Fn() -> Vec<OwnedFd> + Send + 'static,
    ) {
        let is_released = self.state.release.borrow().is_some();
        if is_released || !self.has_grace_period() {
            return self.state.release(Release::Expired);
        }
        if self.state.part.has_sockets() && sockets.is_empty() && self.has_predecessor() {
            return self.state.release(Release::Taken);
        }

        if let Err(error) = self.try_offer(sockets, Box::new(prepare)) {
            let part = self.state.part.name();
            tracing::warn!(
                part,
                %error,
                "cannot hand over to the next process: the restart may lose requests"
            );
            self.state.release(Release::Expired);
        }
    }

    fn try_offer(&self, sockets: &[BorrowedFd<'_>], prepare: PrepareRollback) -> io::Result<()> {
        let listener = self.listen()?;
        let sockets = sockets
            .iter()
            .map(BorrowedFd::try_clone_to_owned)
            .collect::<io::Result<_>>()?;
        self.start_offer(listener, sockets, prepare)
    }

    /// Opens the socket on which the next process requests this part.
    pub fn listen(&self) -> io::Result<UnixListener> {
        // This process may have stopped before it took over from its own predecessor.
        if let Some(unclaimed) = self.take() {
            unclaimed.wait_until_stopped();
        }
        self.address().ok_or(io::ErrorKind::Unsupported)?.listen()
    }

    /// Like [`offer`](Self::offer), with the result of [`listen`](Self::listen).
    pub fn offer_on(&self, listener: UnixListener, sockets: Vec<OwnedFd>) -> io::Result<()> {
        self.start_offer(listener, sockets, Box::new(Vec::new))
    }

    fn start_offer(
        &self,
        listener: UnixListener,
        sockets: Vec<OwnedFd>,
        prepare: PrepareRollback,
    ) -> io::Result<()> {
        self.keeper
            .retain(sockets.iter().map(AsFd::as_fd).chain([listener.as_fd()]));
        let offering = Box::pin(self.clone().await_successor(listener, sockets, prepare));

        // Set before the thread can answer a late request of this process.
        self.state.is_offered.store(true, Ordering::SeqCst);
        let spawned = self.keeper.spawn("handover", Priority::Normal, offering, None);
        self.state.is_offered.store(spawned.is_ok(), Ordering::SeqCst);
        spawned.map(drop)
    }

    async fn await_successor(self, listener: UnixListener, sockets: Vec<OwnedFd>, prepare: PrepareRollback) {
        let taken = async move {
            let listener = address::register(listener).ok()?;
            loop {
                let stream = address::accept(&listener).await;
                let prepared = if address::is_earlier_release(&stream) {
                    prepare()
                } else {
                    Vec::new()
                };
                let sockets: Vec<BorrowedFd<'_>> = sockets.iter().map(AsFd::as_fd).collect();
                if transfer::send(&stream, &sockets).is_ok() {
                    return Some((stream, prepared));
                }
            }
        };

        let successor = tokio::select! {
            successor = taken => successor,
            () = tokio::time::sleep(self.keeper.grace_period_of(self.state.part)) => None,
            () = self.keeper.terminating.cancelled() => None,
            _ = self.released() => None,
        };

        let Some((successor, prepared)) = successor else {
            return self.state.release(Release::Expired);
        };

        self.state.release(Release::Taken);
        // Closing the connection notifies the successor that the part has stopped.
        self.state.threads.close();
        self.state.threads.wait().await;
        drop(successor);

        if !prepared.is_empty() {
            _ = tokio::time::timeout(ROLLBACK_TIMEOUT, self.keeper.terminating.cancelled()).await;
        }
    }

    /// Completes when the part must stop serving new clients.
    pub async fn released(&self) -> Release {
        let mut release = self.state.release.subscribe();
        let reason = release.wait_for(Option::is_some).await.ok();
        reason.and_then(|reason| *reason).unwrap_or(Release::Expired)
    }

    /// Completes if the role has stopped without an offer, for example because it panicked.
    pub async fn abandoned(&self) {
        self.state.abandoned.cancelled().await;
    }

    /// Completes when a drain that starts now must close the remaining connections.
    pub async fn drain_timeout(&self) {
        let terminated = async {
            if self.has_grace_period() {
                self.keeper.terminating.cancelled().await;
            }
            tokio::time::sleep(FINAL_DRAIN_MAX).await;
        };
        _ = tokio::time::timeout(self.keeper.timeouts.drain, terminated).await;
    }
}

impl Inherited {
    fn new(sockets: Vec<OwnedFd>, predecessor: UnixStream) -> Self {
        let mut sockets: Vec<_> = sockets
            .into_iter()
            .filter_map(|socket| {
                let view = SockRef::from(&socket);
                let kind = view.r#type().ok()?;
                let address = view.local_addr().ok()?.as_socket()?;
                Some(BoundSocket {
                    kind,
                    address,
                    fd: socket,
                })
            })
            .collect();
        sockets.sort_by_key(|socket| socket.address);

        Self {
            sockets,
            predecessor: Some(predecessor),
        }
    }

    /// The addresses of the sockets that have not been claimed.
    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.sockets.iter().map(|socket| socket.address)
    }

    pub(crate) fn sockets(&self) -> impl Iterator<Item = &OwnedFd> {
        self.sockets.iter().map(|socket| &socket.fd)
    }

    /// Removes the sockets of a type that are bound to an address. There are several with `SO_REUSEPORT`.
    pub fn claim(&mut self, kind: Type, address: SocketAddr) -> Vec<OwnedFd> {
        let start = self.sockets.partition_point(|socket| socket.address < address);
        let end = self.sockets.partition_point(|socket| socket.address <= address);
        self.sockets
            .extract_if(start..end, |socket| socket.kind == kind)
            .map(|socket| socket.fd)
            .collect()
    }

    /// Blocks, for a few seconds at most, until the part has stopped in the previous process.
    pub fn wait_until_stopped(self) {
        if let Some(stream) = &self.predecessor {
            _ = transfer::wait_until_closed(stream, transfer::TIMEOUT);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;
    use crate::Keeper;

    fn keeper(run_dir: &std::path::Path, grace: Duration) -> Keeper {
        let drain = Duration::from_secs(600);
        Keeper::new(run_dir, Timeouts { grace, drain })
    }

    #[tokio::test]
    async fn clients_wait_for_the_next_process() {
        let dir = tempfile::tempdir().unwrap();
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp_address = tcp.local_addr().unwrap();
        let udp_address = udp.local_addr().unwrap();

        let old = keeper(dir.path(), Duration::from_secs(600)).handover(Part::Ingress);
        old.offer(&[tcp.as_fd(), udp.as_fd()]);
        drop((tcp, udp));
        let client = TcpStream::connect(tcp_address).unwrap();

        let next = keeper(dir.path(), Duration::ZERO);
        assert!(next.handover(Part::Relays).take().is_none());
        let new = next.handover(Part::Ingress);
        assert!(new.has_predecessor());
        let mut inherited = new.take().unwrap();
        assert_eq!(old.released().await, Release::Taken);

        assert!(
            inherited
                .claim(Type::DGRAM, "127.0.0.2:1".parse().unwrap())
                .is_empty()
        );
        assert_eq!(inherited.claim(Type::DGRAM, udp_address).len(), 1);
        let tcp = TcpListener::from(inherited.claim(Type::STREAM, tcp_address).remove(0));
        let (_, peer) = tcp.accept().unwrap();
        assert_eq!(peer, client.local_addr().unwrap());

        assert!(new.take().is_none(), "taken once");
    }

    #[tokio::test]
    async fn without_a_next_process_the_sockets_are_closed() {
        let dir = tempfile::tempdir().unwrap();
        for grace in [Duration::ZERO, Duration::from_millis(1)] {
            let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
            let address = tcp.local_addr().unwrap();

            let old = keeper(dir.path(), grace).handover(Part::Announcer);
            old.offer(&[tcp.as_fd()]);
            drop(tcp);

            assert_eq!(old.released().await, Release::Expired);
            assert!(TcpStream::connect(address).is_err());
            assert!(old.take().is_none());
        }
    }

    #[tokio::test]
    async fn a_process_that_stops_during_its_takeover_leaves_the_sockets_to_its_predecessor() {
        let dir = tempfile::tempdir().unwrap();
        let grace = Duration::from_secs(600);
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = tcp.local_addr().unwrap();
        let old = keeper(dir.path(), grace).handover(Part::Relays);
        old.offer(&[tcp.as_fd()]);
        drop(tcp);

        // The takeover is cancelled after the sockets have arrived.
        let cancelled = keeper(dir.path(), grace).handover(Part::Relays);
        assert_eq!(cancelled.request().unwrap().sockets.len(), 1);

        // The role stops before it has taken anything.
        let early = keeper(dir.path(), grace);
        early.handover(Part::Relays).offer(&[]);
        assert!(!early.has_offers());

        // A thread takes over after the process has given up waiting for it.
        let stopped = keeper(dir.path(), grace);
        let late = stopped.handover(Part::Relays);
        assert!(!stopped.has_offers());
        assert!(late.take().is_none());

        // A late thread of the offering process itself.
        assert!(old.take().is_none());

        assert_eq!(*old.state.release.borrow(), None);
        let next = keeper(dir.path(), grace).handover(Part::Relays);
        let inherited = next.take_over().await.unwrap();
        assert_eq!(inherited.addresses().collect::<Vec<_>>(), [address]);
        assert_eq!(old.released().await, Release::Taken);
    }

    #[test]
    fn a_failed_start_leaves_the_lease_to_its_predecessor() {
        let dir = tempfile::tempdir().unwrap();
        let grace = Duration::from_secs(600);
        let old = keeper(dir.path(), grace).handover(Part::Lease);
        old.offer(&[]);

        let failed = keeper(dir.path(), grace);
        let lease = failed.handover(Part::Lease);
        failed.expire(Part::Lease);
        lease.offer(&[]);

        assert!(!failed.has_offers());
        assert_eq!(*old.state.release.borrow(), None);
    }

    #[test]
    fn the_successor_can_wait_until_the_part_has_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let old = keeper(dir.path(), Duration::from_secs(600)).handover(Part::Announcer);
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();

        let part = old.clone();
        let serve = async move {
            part.released().await;
            tokio::time::sleep(Duration::from_millis(20)).await;
            drop(socket);
        };
        old.spawn("test", serve).unwrap();
        old.offer(&[]);

        let new = keeper(dir.path(), Duration::ZERO).handover(Part::Announcer);
        new.take().unwrap().wait_until_stopped();
        UdpSocket::bind(address).unwrap();
    }

    #[tokio::test]
    async fn a_part_that_the_next_process_does_not_run_is_released() {
        let dir = tempfile::tempdir().unwrap();
        let old = keeper(dir.path(), Duration::from_secs(600));
        let dns = old.handover(Part::Dns);
        let lease = old.handover(Part::Lease);
        dns.offer(&[]);
        lease.offer(&[]);

        let next = keeper(dir.path(), Duration::ZERO);
        let new_lease = next.handover(Part::Lease);
        next.release_unused_parts();

        assert_eq!(dns.released().await, Release::Taken);
        assert!(new_lease.has_predecessor());
    }
}

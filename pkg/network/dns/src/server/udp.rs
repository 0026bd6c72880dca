//! UDP: a thread for each socket, which receives and answers in batches.

use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use hickory_server::net::xfer::Protocol;
use socket2::SockRef;
use svcnet_netlink::signal;
use svcnet_netlink::udp::Batch;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::respond::{Client, Handler, Outcome, PendingQuery, reject_oversized};
use crate::stats::Counters;

/// Receive buffer size for one query. Real queries are far shorter.
const DATAGRAM_MAX: usize = 2048;

pub(super) struct Threads {
    threads: Vec<JoinHandle<()>>,
    sockets: Vec<Arc<UdpSocket>>,
}

pub(super) fn spawn(
    handler: &Arc<Handler>,
    sockets: Vec<UdpSocket>,
    address: SocketAddr,
    shutdown: &CancellationToken,
) -> Threads {
    let sockets: Vec<Arc<UdpSocket>> = sockets.into_iter().map(Arc::new).collect();
    let mut threads = Vec::new();
    for socket in &sockets {
        let listener = Listener::new(handler, socket.clone(), address, shutdown);
        let spawned = std::thread::Builder::new()
            .name("dns".to_string())
            .spawn(move || listener.run_supervised());
        match spawned {
            Ok(thread) => threads.push(thread),
            Err(error) => tracing::error!(%error, "cannot start a thread"),
        }
    }

    Threads { threads, sockets }
}

/// Serves a socket from a task. A process with additional threads could not fork the keeper.
pub(super) async fn serve_in_task(
    handler: Arc<Handler>,
    socket: Arc<UdpSocket>,
    address: SocketAddr,
    shutdown: CancellationToken,
) {
    let mut listener = Listener::new(&handler, socket.clone(), address, &shutdown);
    svcnet_dns_transport::udp::serve(&socket, DATAGRAM_MAX, &shutdown, |batch| {
        listener.respond_to_batch(batch)
    })
    .await;
}

impl Threads {
    /// Stops the threads after their current batch. Returns the sockets, whose buffers may hold more queries.
    pub(super) async fn stop(self) -> Vec<Arc<UdpSocket>> {
        while let Some(thread) = self.threads.iter().find(|thread| !thread.is_finished()) {
            signal::interrupt(thread);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        self.sockets
    }
}

struct Listener {
    handler: Arc<Handler>,
    socket: Arc<UdpSocket>,
    address: SocketAddr,
    counters: Counters,
    runtime: Handle,
    shutdown: CancellationToken,
}

impl Listener {
    fn new(
        handler: &Arc<Handler>,
        socket: Arc<UdpSocket>,
        address: SocketAddr,
        shutdown: &CancellationToken,
    ) -> Self {
        Self {
            handler: handler.clone(),
            socket,
            address,
            counters: Counters::new(address, handler.zone_name(), Protocol::Udp),
            runtime: Handle::current(),
            shutdown: shutdown.clone(),
        }
    }

    /// Runs the loop, and resumes it after a panic, which loses one batch. Otherwise the kernel would keep
    /// sending clients to an unread socket.
    fn run_supervised(mut self) {
        while std::panic::catch_unwind(AssertUnwindSafe(|| self.run())).is_err() {
            tracing::error!("panic while answering DNS queries: some queries were dropped");
            metrics::counter!("coredns_panics_total").increment(1);
        }
    }

    fn run(&mut self) {
        let mut batch = Batch::new(DATAGRAM_MAX);
        while !self.shutdown.is_cancelled() {
            if let Err(error) = batch.receive(self.socket.as_fd()) {
                // The host may be out of memory for a moment.
                tracing::warn!(%error, "cannot receive");
                std::thread::sleep(Duration::from_millis(100));
                continue;
            }
            self.respond_to_batch(&mut batch);
        }
    }

    fn respond_to_batch(&mut self, batch: &mut Batch) {
        let started = Instant::now();
        let zone = self.handler.zone.load();
        for datagram in batch.iter_mut() {
            let counters = &mut self.counters;
            if datagram.cut {
                reject_oversized(datagram.bytes, counters, datagram.reply);
                continue;
            }

            let Some(peer) = datagram.peer() else { continue };
            let client = Client {
                address: peer,
                protocol: Protocol::Udp,
            };
            match self
                .handler
                .respond(&zone, datagram.bytes, client, counters, datagram.reply)
            {
                Outcome::Reply => counters.record_sizes(datagram.bytes.len(), datagram.reply.len()),
                Outcome::Drop => {}
                Outcome::Pending(pending) => self.finish(peer, pending),
                Outcome::Held(held) => {
                    self.runtime.spawn(held.finish(self.sender(peer)));
                }
            }
        }

        batch.reply(self.socket.as_fd());
        self.counters.record_duration(started.elapsed());
        self.counters.flush();
    }

    /// Replies in a task, once an upstream has responded.
    fn finish(&self, peer: SocketAddr, pending: Box<PendingQuery>) {
        self.runtime
            .spawn(pending.finish(self.handler.clone(), self.address, self.sender(peer)));
    }

    /// Sends a reply without blocking: if the send buffer is full, the reply is dropped.
    fn sender(&self, peer: SocketAddr) -> impl FnOnce(Vec<u8>) + Send + use<> {
        let socket = self.socket.clone();
        move |reply| {
            _ = SockRef::from(&*socket).send_to_with_flags(&reply, &peer.into(), libc::MSG_DONTWAIT);
        }
    }
}

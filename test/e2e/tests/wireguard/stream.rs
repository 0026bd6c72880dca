//! Numbered datagrams from one pod to another and back. Unlike TCP, they show every lost packet.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};
use svcnet_e2e::{Lab, until, wait_until};
use svcnet_netlink::netns::NetNs;

const SEND_INTERVAL: Duration = Duration::from_millis(10);
/// How long the last datagram may take.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Ends the stream of a test that hangs.
const DATAGRAMS_MAX: u32 = 60_000;

#[derive(Default)]
struct Progress {
    is_stopped: AtomicBool,
    returned: AtomicU32,
}

pub(crate) struct Stream {
    name: String,
    progress: Arc<Progress>,
    thread: JoinHandle<BTreeSet<u32>>,
}

impl Stream {
    pub(crate) fn start(lab: &Lab, from: &str, to: &str) -> Self {
        let local = bind_in_pod(lab, from);
        let remote = bind_in_pod(lab, to);
        local.connect(remote.local_addr().unwrap()).unwrap();

        let progress = Arc::<Progress>::default();
        let shared = progress.clone();
        let stream = Self {
            name: format!("{from} to {to}"),
            progress,
            thread: thread::spawn(move || run(&local, &remote, &shared)),
        };
        stream.await_progress();
        stream
    }

    /// Waits for further datagrams to return.
    pub(crate) fn await_progress(&self) {
        let returned = &self.progress.returned;
        let before = returned.load(Ordering::SeqCst);
        wait_until(&format!("datagrams flow from {}", self.name), || {
            returned.load(Ordering::SeqCst) > before + 20
        });
    }

    #[track_caller]
    pub(crate) fn assert_no_loss(self) {
        self.await_progress();
        self.progress.is_stopped.store(true, Ordering::SeqCst);
        let lost = self.thread.join().unwrap();
        assert!(lost.is_empty(), "lost from {}: {lost:?}", self.name);
    }
}

fn netns(lab: &Lab, member: &str) -> NetNs {
    NetNs::open(&lab.namespace(member)).unwrap()
}

fn bind_in_pod(lab: &Lab, pod: &str) -> UdpSocket {
    let address = (lab.pod_ip(pod), 0);
    let socket = netns(lab, pod).run(|| UdpSocket::bind(address)).unwrap().unwrap();
    socket.set_nonblocking(true).unwrap();
    // Held packets arrive at once.
    setsockopt(&socket, sockopt::RcvBufForce, &(4 << 20)).unwrap();
    socket
}

/// Returns the numbers of the lost datagrams.
fn run(local: &UdpSocket, remote: &UdpSocket, progress: &Progress) -> BTreeSet<u32> {
    let mut missing = BTreeSet::new();
    let mut last_sent = Instant::now();

    for number in 0..DATAGRAMS_MAX {
        if !progress.is_stopped.load(Ordering::SeqCst) {
            missing.insert(number);
            // An error reports an earlier datagram as undeliverable, and loses this one too.
            _ = local.send(&number.to_be_bytes());
            last_sent = Instant::now();
        } else if missing.is_empty() || last_sent.elapsed() > TIMEOUT {
            break;
        }
        thread::sleep(SEND_INTERVAL);

        let mut bytes = [0; 4];
        while let Ok((_, from)) = remote.recv_from(&mut bytes) {
            _ = remote.send_to(&bytes, from);
        }
        while local.recv(&mut bytes).is_ok() {
            missing.remove(&u32::from_be_bytes(bytes));
            progress.returned.fetch_add(1, Ordering::SeqCst);
        }
    }
    missing
}

/// Sends 4 MB over TCP, and compares what arrives.
#[track_caller]
pub(crate) fn assert_transfer(lab: &Lab, from: &str, to: &str, address: &str) {
    let listener = netns(lab, to)
        .run(|| TcpListener::bind((address, 0)))
        .unwrap()
        .unwrap();
    let target = listener.local_addr().unwrap();
    let mut sender = netns(lab, from)
        .run(|| TcpStream::connect_timeout(&target, TIMEOUT))
        .unwrap()
        .unwrap();
    let (mut receiver, _) = listener.accept().unwrap();
    receiver.set_read_timeout(Some(4 * TIMEOUT)).unwrap();

    let sent: Vec<u8> = (0..1u32 << 20).flat_map(u32::to_be_bytes).collect();
    let copy = sent.clone();
    thread::spawn(move || sender.write_all(&copy));

    let mut received = Vec::new();
    receiver.read_to_end(&mut received).unwrap();
    assert!(
        received == sent,
        "{} of {} bytes, or other ones",
        received.len(),
        sent.len()
    );
}

/// Both ends of a TCP connection that stays open.
pub(crate) struct Connection {
    name: String,
    client: TcpStream,
    server: TcpStream,
}

impl Connection {
    /// Connects to an address that forwards to this port of the member `to`.
    pub(crate) fn open(lab: &Lab, from: &str, frontend: &str, to: &str, port: u16) -> Self {
        let name = format!("{from} to {frontend}");
        let address: SocketAddr = frontend.parse().unwrap();
        let listener = netns(lab, to)
            .run(|| TcpListener::bind(("::", port)))
            .unwrap()
            .unwrap();

        let client_netns = netns(lab, from);
        let client = until(&format!("{name} connects"), || {
            let connected = client_netns.run(|| TcpStream::connect_timeout(&address, TIMEOUT));
            connected.unwrap().ok()
        });
        let (server, _) = listener.accept().unwrap();
        Self { name, client, server }
    }

    #[track_caller]
    pub(crate) fn assert_works(&self) {
        for (mut sender, mut receiver) in [(&self.client, &self.server), (&self.server, &self.client)] {
            // Several packets of the largest size.
            let mut bytes = [7; 5000];
            receiver.set_read_timeout(Some(TIMEOUT)).unwrap();
            let result = sender
                .write_all(&bytes)
                .and_then(|()| receiver.read_exact(&mut bytes));
            assert!(result.is_ok(), "from {}: {result:?}", self.name);
        }
    }
}

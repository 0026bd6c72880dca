//! The threads of a device.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, bail};
use boringtun::noise::Tunn;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use nix::unistd::geteuid;
use svcnet_netlink::{signal, tun};
use svcnet_sync::RwLock;

use super::control::{self, Identity, Request};
use super::offload::{self, Coalescer};
use super::peer::EncryptedBatch;
use super::process::port_in_use;
use super::socket::{Endpoint, Socket};
use super::table::Table;
use super::upgrade::{self, Predecessor, Successor};

/// The buffer size, which holds the largest IP packet with any header.
const PACKET_BYTES: usize = (1 << 16) + 256;
/// The timer interval. The protocol's timers have a resolution of seconds.
const TICK: Duration = Duration::from_millis(500);
/// The number of bind attempts, and the delay between them, while the replaced process still holds the port.
const BIND_ATTEMPTS: u32 = 50;
const BIND_RETRY_DELAY: Duration = Duration::from_millis(10);

/// A device whose link and sockets exist.
pub struct Server {
    tun: File,
    socket: Socket,
    control: UnixListener,
    port: u16,
    table: RwLock<Table>,
    /// The process that this one has replaced.
    predecessor: Option<Predecessor>,
    /// Set when another process takes over: the threads stop.
    is_replaced: AtomicBool,
}

/// Why a device stops.
enum StopReason {
    LinkDeleted,
    /// The connection of the process that takes over.
    Replaced(UnixStream),
}

impl Server {
    /// Creates the link, down, in the calling thread's network namespace.
    pub fn open(name: &str, port: u16, control: &Path) -> anyhow::Result<Self> {
        let socket = bind(port)?;
        let control = listen(control)?;
        let tun = tun::create(name).with_context(|| {
            format!(
                "the kernel does not support WireGuard (modprobe wireguard), and {} cannot create {name} \
                 instead (modprobe tun)",
                tun::PATH
            )
        })?;

        Ok(Self {
            tun,
            socket,
            control,
            port,
            table: RwLock::default(),
            predecessor: None,
            is_replaced: AtomicBool::new(false),
        })
    }

    /// Continues with the link and the peers of the process that listens on `control`.
    pub(super) fn take_over(port: u16, control: &Path) -> anyhow::Result<Self> {
        let inherited = upgrade::take_over(control)?;
        Ok(Self {
            control: listen(control)?,
            table: RwLock::new(Table::import(inherited.state, &inherited.socket)),
            tun: inherited.tun,
            socket: inherited.socket,
            port,
            predecessor: Some(inherited.predecessor),
            is_replaced: AtomicBool::new(false),
        })
    }

    /// Returns when the link is deleted, or after another process has taken over. The other threads exit with
    /// the process.
    pub fn run(self) -> io::Result<()> {
        let server = Arc::new(self);
        let (sender, stops) = mpsc::channel();
        let readers = [
            server.spawn("encrypt", Self::encrypt, &sender)?,
            server.spawn("decrypt", Self::decrypt, &sender)?,
        ];
        server.spawn("timers", Self::run_timers, &sender)?;
        server.spawn("control", Self::serve, &sender)?;

        let Ok(StopReason::Replaced(stream)) = stops.recv() else {
            return Ok(());
        };

        server.is_replaced.store(true, Ordering::SeqCst);
        while let Some(reader) = readers.iter().find(|reader| !reader.is_finished()) {
            signal::interrupt(reader);
            std::thread::sleep(Duration::from_micros(100));
        }

        // The exclusive lock waits for the timers, which could start a handshake.
        let state = server.table.write().export();
        let successor =
            upgrade::hand_over(&stream, [server.tun.as_fd(), server.socket.descriptor()], &state)?;

        server.drain(&successor);
        Ok(())
    }

    /// Runs `work` on a new thread, which sends the reason to stop the device, if there is one.
    fn spawn(
        self: &Arc<Self>,
        name: &str,
        work: fn(&Self) -> Option<StopReason>,
        stops: &mpsc::Sender<StopReason>,
    ) -> io::Result<JoinHandle<()>> {
        let server = Arc::clone(self);
        let stops = stops.clone();
        std::thread::Builder::new().name(name.to_string()).spawn(move || {
            if let Some(stop) = work(&server) {
                _ = stops.send(stop);
            }
        })
    }

    /// Writes a packet to the tun device. It is dropped while the link is down.
    fn write_to_tun(&self, packet: &[u8]) {
        _ = (&self.tun).write(packet);
    }

    /// Decrypts the datagrams that peers still send in the sessions of this process.
    fn drain(&self, successor: &Successor) {
        let mut buffer = vec![0; PACKET_BYTES];
        let mut plaintext = vec![0; PACKET_BYTES];
        let mut coalescer = Coalescer::default();
        // Data needs no reply, and the kernel would refuse to send one to port 0.
        let from = Endpoint {
            remote: (Ipv4Addr::UNSPECIFIED, 0).into(),
            local: None,
        };

        while let Some(datagram) = successor.receive(&mut buffer) {
            if let Some(packet) = self.decrypt_datagram(&self.table.read(), datagram, from, &mut plaintext) {
                coalescer.push(packet, |packet| self.write_to_tun(packet));
            }
            coalescer.flush(|packet| self.write_to_tun(packet));
        }
    }

    /// Returns the packet in a datagram, unless the predecessor has to decrypt it.
    fn decrypt_datagram<'a>(
        &self,
        table: &Table,
        datagram: &[u8],
        from: Endpoint,
        buffer: &'a mut [u8],
    ) -> Option<&'a [u8]> {
        let packet = table.decrypt(datagram, from, buffer, &self.socket);
        if packet.is_none()
            && let Some(predecessor) = &self.predecessor
            && table.is_for_unknown_session(datagram)
        {
            predecessor.forward(datagram);
        }
        packet
    }

    fn is_replaced(&self) -> bool {
        self.is_replaced.load(Ordering::SeqCst)
    }

    fn encrypt(&self) -> Option<StopReason> {
        let mut buffer = vec![0; PACKET_BYTES];
        let mut scratch = Vec::new();
        let mut encrypted = EncryptedBatch::default();

        while !self.is_replaced() {
            let read = match (&self.tun).read(&mut buffer) {
                Ok(length) => &mut buffer[..length],
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(_) => return Some(StopReason::LinkDeleted),
            };

            let table = self.table.read();
            let to = read.get(offload::HEADER..).and_then(Tunn::dst_address);
            let Some(mut peer) = to.and_then(|to| table.peer(table.route(to)?)) else {
                continue;
            };

            offload::split(read, &mut scratch, |packet| {
                peer.encrypt(packet, &mut encrypted, &self.socket)
            });

            let endpoint = peer.endpoint;
            drop(peer);
            drop(table);
            encrypted.send(&self.socket, endpoint);
        }
        None
    }

    fn decrypt(&self) -> Option<StopReason> {
        let mut buffer = vec![0; PACKET_BYTES];
        let mut plaintext = vec![0; PACKET_BYTES];
        let mut cmsg_buffer = nix::cmsg_space!(libc::in6_pktinfo, libc::c_int);
        let mut coalescer = Coalescer::default();

        while !self.is_replaced() {
            let Some(batch) = self.socket.receive(&mut buffer, &mut cmsg_buffer) else {
                continue;
            };

            let table = self.table.read();
            for datagram in buffer[..batch.length].chunks(batch.size) {
                if let Some(packet) = self.decrypt_datagram(&table, datagram, batch.from, &mut plaintext) {
                    coalescer.push(packet, |packet| self.write_to_tun(packet));
                }
            }
            drop(table);
            coalescer.flush(|packet| self.write_to_tun(packet));
        }
        None
    }

    fn run_timers(&self) -> Option<StopReason> {
        loop {
            std::thread::sleep(TICK);

            let table = self.table.read();
            if self.is_replaced() {
                return None;
            }
            let expired = table.tick(&self.socket);
            drop(table);

            if !expired.is_empty() {
                self.table.write().remove_tunnels(&expired);
            }
        }
    }

    fn serve(&self) -> Option<StopReason> {
        // Errors are ignored here, because the agent reports its failed requests.
        for stream in self.control.incoming().flatten() {
            if let Ok(Some(stop)) = self.handle_request(stream) {
                return Some(stop);
            }
        }
        None
    }

    fn handle_request(&self, stream: UnixStream) -> io::Result<Option<StopReason>> {
        // Check the peer's UID, because the mode of the socket depends on the umask.
        if getsockopt(&stream, PeerCredentials)?.uid() != geteuid().as_raw() {
            return Err(ErrorKind::PermissionDenied.into());
        }

        match control::receive(&stream)? {
            Request::Identity => control::send(&stream, &Identity::current(self.port))?,
            Request::Read => {
                let device = self.table.read().read(self.port);
                control::send(&stream, &device)?;
            }
            Request::Change(changes) => {
                let mut table = self.table.write();
                let result = changes
                    .iter()
                    .try_for_each(|change| table.change(change, &self.socket));
                drop(table);
                control::send(&stream, &result.map_err(|error| error.to_string()))?;
            }
            Request::HandOver => return Ok(Some(StopReason::Replaced(stream))),
        }

        Ok(None)
    }
}

fn listen(control: &Path) -> anyhow::Result<UnixListener> {
    svcnet_files::remove(control)?;
    UnixListener::bind(control).with_context(|| format!("listen on {}", control.display()))
}

fn bind(port: u16) -> anyhow::Result<Socket> {
    for _ in 0..BIND_ATTEMPTS {
        match Socket::bind(port) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => std::thread::sleep(BIND_RETRY_DELAY),
            bound => return bound.with_context(|| format!("open UDP port {port}")),
        }
    }
    bail!(port_in_use(port))
}

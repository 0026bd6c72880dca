//! The threads of a device.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use anyhow::{Context as _, bail};
use boringtun::noise::Tunn;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use nix::unistd::geteuid;
use svcnet_netlink::tun;

use super::control::{self, Identity, Request};
use super::offload::{self, Coalescer};
use super::peer::EncryptedBatch;
use super::process::port_in_use;
use super::socket::Socket;
use super::table::Table;

/// Holds the largest IP packet with any header.
const PACKET_BYTES: usize = (1 << 16) + 256;
/// The protocol's timers count seconds.
const TICK: Duration = Duration::from_millis(500);
/// How long a port may stay taken by the process that this one replaces: attempts, and the pause between them.
const BIND_ATTEMPTS: u32 = 50;
const BIND_PAUSE: Duration = Duration::from_millis(10);

/// A device whose link and sockets exist.
pub struct Server {
    tun: File,
    socket: Socket,
    control: UnixListener,
    port: u16,
    table: RwLock<Table>,
}

impl Server {
    /// Creates the link, down, in the calling thread's network namespace.
    pub fn open(name: &str, port: u16, control: &Path) -> anyhow::Result<Self> {
        let socket = bind(port)?;
        svcnet_files::remove(control)?;
        let control =
            UnixListener::bind(control).with_context(|| format!("listen on {}", control.display()))?;
        let tun = tun::create(name).with_context(|| {
            format!(
                "the kernel has no WireGuard (modprobe wireguard), and {} cannot create {name} instead (modprobe tun)",
                tun::PATH
            )
        })?;
        Ok(Self {
            tun,
            socket,
            control,
            port,
            table: RwLock::default(),
        })
    }

    /// Returns when the link is deleted. The other threads end with the process.
    pub fn run(self) -> io::Result<()> {
        let server = Arc::new(self);
        let spawn = |name: &str, work: fn(&Self)| {
            let server = Arc::clone(&server);
            let thread = std::thread::Builder::new().name(name.to_string());
            thread.spawn(move || work(&server))
        };
        spawn("decrypt", Self::decrypt)?;
        spawn("timers", Self::run_timers)?;
        spawn("control", Self::serve)?;
        server.encrypt();
        Ok(())
    }

    fn table(&self) -> RwLockReadGuard<'_, Table> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn table_mut(&self) -> RwLockWriteGuard<'_, Table> {
        self.table.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn encrypt(&self) {
        let (mut buffer, mut scratch, mut sealed) =
            (vec![0; PACKET_BYTES], Vec::new(), EncryptedBatch::default());
        loop {
            let read = match (&self.tun).read(&mut buffer) {
                Ok(length) => &mut buffer[..length],
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(_) => return,
            };
            let table = self.table();
            let to = read.get(offload::HEADER..).and_then(Tunn::dst_address);
            let Some(mut peer) = to.and_then(|to| table.peer(table.owner(to)?)) else {
                continue;
            };
            offload::split(read, &mut scratch, |packet| {
                peer.seal(packet, &mut sealed, &self.socket)
            });
            let endpoint = peer.endpoint;
            drop(peer);
            drop(table);
            sealed.send(&self.socket, endpoint);
        }
    }

    fn decrypt(&self) {
        let (mut buffer, mut opened) = (vec![0; PACKET_BYTES], vec![0; PACKET_BYTES]);
        let mut remarks = nix::cmsg_space!(libc::in6_pktinfo, libc::c_int);
        let mut joiner = Coalescer::default();
        // Fails while the link is down.
        let write = |packet: &[u8]| _ = (&self.tun).write(packet);
        loop {
            let Some(run) = self.socket.receive(&mut buffer, &mut remarks) else {
                continue;
            };
            let table = self.table();
            for datagram in buffer[..run.length].chunks(run.size) {
                if let Some(packet) = table.open((datagram, run.from), &mut opened, &self.socket) {
                    joiner.push(packet, write);
                }
            }
            drop(table);
            joiner.flush(write);
        }
    }

    fn run_timers(&self) {
        loop {
            std::thread::sleep(TICK);
            let ended = self.table().tick(&self.socket);
            if !ended.is_empty() {
                self.table_mut().forget(&ended);
            }
        }
    }

    fn serve(&self) {
        for stream in self.control.incoming().flatten() {
            // The agent reports a request that fails.
            _ = self.answer(&stream);
        }
    }

    fn answer(&self, stream: &UnixStream) -> io::Result<()> {
        // The mode of the socket depends on the umask.
        if getsockopt(stream, PeerCredentials)?.uid() != geteuid().as_raw() {
            return Err(ErrorKind::PermissionDenied.into());
        }
        match control::receive(stream)? {
            Request::Identity => control::send(stream, &Identity::this(self.port)),
            Request::Read => {
                let device = self.table().read(self.port);
                control::send(stream, &device)
            }
            Request::Change(changes) => {
                let mut table = self.table_mut();
                let result = changes
                    .iter()
                    .try_for_each(|change| table.change(change, &self.socket));
                drop(table);
                control::send(stream, &result)
            }
        }
    }
}

fn bind(port: u16) -> anyhow::Result<Socket> {
    for _ in 0..BIND_ATTEMPTS {
        match Socket::bind(port) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => std::thread::sleep(BIND_PAUSE),
            bound => return bound.with_context(|| format!("open UDP port {port}")),
        }
    }
    bail!(port_in_use(port))
}

//! Echo servers and their clients.

use std::io::{Read as _, Write as _};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use svcnet_netlink::netns::NetNs;

pub(crate) const PORT: u16 = 7000;
/// Makes a TCP server keep its end open and silent after the echo.
pub(crate) const HOLD: &[u8] = b"hold";
/// For responses that must arrive.
const TIMEOUT: Duration = Duration::from_secs(60);
/// For responses that must not arrive.
const NO_RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Echoes TCP and UDP on [`PORT`], until the process exits.
pub(crate) fn serve(netns: &NetNs) {
    let any = SocketAddr::from((Ipv6Addr::UNSPECIFIED, PORT));
    let listener = netns.run(|| TcpListener::bind(any)).unwrap().unwrap();
    let socket = netns.run(|| UdpSocket::bind(any)).unwrap().unwrap();

    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            stream.set_nodelay(true).unwrap();
            std::thread::spawn(move || {
                let mut buffer = vec![0; 1 << 17];
                while let Ok(length @ 1..) = (&stream).read(&mut buffer) {
                    _ = (&stream).write_all(&buffer[..length]);
                    if buffer[..length] == *HOLD {
                        std::mem::forget(stream);
                        return;
                    }
                }
            });
        }
    });

    std::thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            _ = socket.send_to(&buffer[..length], from);
        }
    });
}

/// A connected TCP or UDP socket.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) socket: Socket,
}

impl Client {
    /// `None` until the server responds.
    pub(crate) fn try_connect(netns: &NetNs, kind: Type, to: SocketAddr) -> Option<Self> {
        let socket = netns.run(|| Socket::new(Domain::for_address(to), kind, None));
        let client = Self {
            socket: socket.unwrap().unwrap(),
        };
        client
            .socket
            .connect_timeout(&to.into(), NO_RESPONSE_TIMEOUT)
            .ok()?;
        if kind == Type::STREAM {
            client.socket.set_tcp_nodelay(true).unwrap();
        }
        client.gets_response().then_some(client)
    }

    pub(crate) fn local(&self) -> SocketAddr {
        self.socket.local_addr().unwrap().as_socket().unwrap()
    }

    /// Sends a message and checks its echo.
    #[track_caller]
    pub(crate) fn echo(&self, message: &[u8]) {
        (&self.socket).write_all(message).unwrap();
        self.expect(message);
    }

    #[track_caller]
    pub(crate) fn expect(&self, message: &[u8]) {
        self.socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut echo = vec![0; message.len()];
        let read = (&self.socket).read_exact(&mut echo);
        read.unwrap_or_else(|error| panic!("{self:?} got no echo of {} bytes: {error}", message.len()));
        assert!(echo == message, "{self:?} got a different echo");
    }

    /// The next datagram.
    #[track_caller]
    pub(crate) fn receive(&self) -> Vec<u8> {
        self.socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut datagram = vec![0; 1 << 16];
        let length = (&self.socket).read(&mut datagram);
        datagram.truncate(length.unwrap_or_else(|error| panic!("{self:?} got no datagram: {error}")));
        datagram
    }

    /// Sends `?`, and returns whether its echo arrives promptly.
    pub(crate) fn gets_response(&self) -> bool {
        self.socket.set_read_timeout(Some(NO_RESPONSE_TIMEOUT)).unwrap();
        self.socket.send(b"?").is_ok() && (&self.socket).read(&mut [0]).is_ok_and(|length| length == 1)
    }

    /// Streams data to a TCP server while it checks the echo.
    #[track_caller]
    pub(crate) fn stream(&self, kibibytes: usize) {
        let block = pattern(kibibytes.min(256) << 10);
        let blocks = (kibibytes << 10) / block.len();
        std::thread::scope(|scope| {
            scope.spawn(|| (0..blocks).try_for_each(|_| (&self.socket).write_all(&block)));
            for _ in 0..blocks {
                self.expect(&block);
            }
        });
    }
}

/// Bytes without a short period, so that misplaced segments differ.
pub(crate) fn pattern(length: usize) -> Vec<u8> {
    (0..length)
        .map(|index| (index ^ (index >> 8) ^ (index >> 16)) as u8)
        .collect()
}

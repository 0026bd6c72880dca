//! Real queries and requests, from the network namespace of the calling thread.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RData, RecordType};
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use super::world::CLIENT;

pub(super) struct Request {
    pub(super) host: String,
    pub(super) path: &'static str,
    pub(super) tls: Option<Arc<ClientConfig>>,
}

/// For a multicast `server`, this is a one-shot mDNS query of the lab's client.
pub(super) fn resolve(server: SocketAddr, name: &str, timeout: Duration) -> anyhow::Result<Ipv4Addr> {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(name)?, RecordType::A));

    // The source address selects the link of a multicast packet.
    let source = if server.ip().is_multicast() {
        CLIENT
    } else {
        Ipv4Addr::UNSPECIFIED
    };
    let socket = UdpSocket::bind((source, 0))?;
    if !server.ip().is_multicast() {
        socket.connect(server)?;
    }
    socket.set_read_timeout(Some(timeout))?;
    socket.send_to(&query.to_vec()?, server)?;

    let mut response = [0; 1500];
    let length = socket.recv(&mut response)?;
    let answers = Message::from_vec(&response[..length])?.answers;
    let address = answers.iter().find_map(|record| match &record.data {
        RData::A(address) => Some(address.0),
        _ => None,
    });
    address.context("no record")
}

impl Request {
    pub(super) fn send(&self, to: SocketAddr, timeout: Duration) -> anyhow::Result<()> {
        let stream = TcpStream::connect_timeout(&to, timeout).context("connect")?;
        stream.set_read_timeout(Some(timeout))?;
        let Some(config) = &self.tls else {
            return self.exchange(stream);
        };

        let session = ClientConnection::new(Arc::clone(config), self.host.clone().try_into()?)?;
        self.exchange(StreamOwned::new(session, stream))
    }

    fn exchange(&self, mut stream: impl Read + Write) -> anyhow::Result<()> {
        let Self { host, path, .. } = self;
        let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).context("request")?;

        let mut status = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut status).context("response")?;
        ensure!(status.ends_with(b" 200"), "{}", String::from_utf8_lossy(&status));
        Ok(())
    }
}

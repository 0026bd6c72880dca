//! Sends DNS messages, each on a socket of its own.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use hickory_proto::op::{Message, MessageType, Query};
use hickory_proto::rr::{Name, RecordType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UdpSocket;
use tokio::time::timeout;

pub(super) const PORT: u16 = 53;
const UDP_TIMEOUT: Duration = Duration::from_secs(2);
const UDP_ATTEMPTS: usize = 2;
const UDP_BYTES_MAX: usize = 4096;
const TCP_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) fn question(name: &Name, kind: RecordType) -> Message {
    let mut message = Message::query();
    message.add_query(Query::query(name.clone(), kind));
    message
}

/// Sends a query over UDP, and again over TCP if the response is truncated.
pub(super) async fn query(server: SocketAddr, request: &Message) -> anyhow::Result<Message> {
    let bytes = request.to_vec()?;
    let response = over_udp(server, request, &bytes).await?;
    if !response.metadata.truncation {
        return Ok(response);
    }

    let bytes = over_tcp(&server.ip().to_string(), server.port(), &bytes).await?;
    let response = Message::from_vec(&bytes)?;
    ensure!(
        is_response(request, &response),
        "the response is for another query"
    );
    Ok(response)
}

async fn over_udp(server: SocketAddr, request: &Message, bytes: &[u8]) -> anyhow::Result<Message> {
    let local = match server {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
    };
    let socket = UdpSocket::bind(local).await?;
    socket.connect(server).await?;

    for _ in 0..UDP_ATTEMPTS {
        socket.send(bytes).await?;
        if let Ok(response) = timeout(UDP_TIMEOUT, receive(&socket, request)).await {
            return response;
        }
    }
    bail!("no response")
}

async fn receive(socket: &UdpSocket, request: &Message) -> anyhow::Result<Message> {
    let mut buffer = vec![0; UDP_BYTES_MAX];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if let Ok(response) = Message::from_vec(&buffer[..length])
            && is_response(request, &response)
        {
            return Ok(response);
        }
    }
}

/// Servers may omit the question from an error.
fn is_response(request: &Message, response: &Message) -> bool {
    response.metadata.id == request.metadata.id
        && response.metadata.message_type == MessageType::Response
        && (response.queries.is_empty() || response.queries == request.queries)
}

pub(super) async fn over_tcp(host: &str, port: u16, request: &[u8]) -> anyhow::Result<Vec<u8>> {
    let length = u16::try_from(request.len())?;
    let framed = [length.to_be_bytes().as_slice(), request].concat();

    let exchange = async {
        let mut stream = svcnet_http_client::connect(host, port).await?;
        stream.write_all(&framed).await?;

        let length = stream.read_u16().await?;
        let mut response = vec![0; usize::from(length)];
        stream.read_exact(&mut response).await?;
        anyhow::Ok(response)
    };
    timeout(TCP_TIMEOUT, exchange).await.ok().context("no response")?
}

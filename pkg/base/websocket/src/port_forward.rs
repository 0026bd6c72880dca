//! Kubernetes port-forwarding of one connection to one port (k8s.io/kubelet,
//! pkg/cri/streaming/portforward/websocket.go).
//!
//! The first byte of each message identifies its channel: data or error. The server begins both channels with
//! the port number.

use std::io;

use bytes::Buf as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::sync::Mutex;

use crate::NORMAL;
use crate::frames::{CHUNK_MAX, Frame, Input, Reader, write, write_masked};

/// The subprotocol.
pub const PROTOCOL: &str = "v4.channel.k8s.io";
const DATA: u8 = 0;
const ERROR: u8 = 1;
/// The maximum length of an error message, in bytes.
const REASON_MAX: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Client,
    Server { port: u16 },
}

struct Sender<W> {
    socket: Mutex<W>,
    side: Side,
}

impl<W: AsyncWrite + Unpin> Sender<W> {
    async fn send(&self, frame: Frame, content: &[u8]) -> io::Result<()> {
        let mut socket = self.socket.lock().await;
        match self.side {
            Side::Client => write_masked(&mut *socket, frame, content).await,
            Side::Server { .. } => write(&mut *socket, frame, content).await,
        }
    }
}

/// Copies between a WebSocket and a stream until one of them is closed. A failure that the server reports
/// becomes the error.
pub async fn relay(
    socket: impl AsyncRead + AsyncWrite,
    stream: impl AsyncRead + AsyncWrite,
    side: Side,
) -> io::Result<()> {
    let (from_socket, to_socket) = split(socket);
    let (from_stream, to_stream) = split(stream);
    let sender = Sender {
        socket: Mutex::new(to_socket),
        side,
    };

    if let Side::Server { port } = side {
        let [low, high] = port.to_le_bytes();
        for channel in [DATA, ERROR] {
            sender.send(Frame::Binary, &[channel, low, high]).await?;
        }
    }

    let mut reason = Vec::new();
    let result = tokio::select! {
        result = receive(from_socket, to_stream, &sender, &mut reason) => result,
        result = send(from_stream, &sender) => result,
    };

    if reason.is_empty() {
        return result;
    }
    Err(io::Error::other(String::from_utf8_lossy(&reason).into_owned()))
}

async fn send(
    mut stream: impl AsyncRead + Unpin,
    sender: &Sender<impl AsyncWrite + Unpin>,
) -> io::Result<()> {
    let mut message = vec![DATA; 1 + CHUNK_MAX];
    loop {
        match stream.read(&mut message[1..]).await? {
            0 => return sender.send(Frame::Close, &NORMAL).await,
            length => sender.send(Frame::Binary, &message[..=length]).await?,
        }
    }
}

async fn receive(
    socket: impl AsyncRead + Unpin,
    mut stream: impl AsyncWrite + Unpin,
    sender: &Sender<impl AsyncWrite + Unpin>,
    reason: &mut Vec<u8>,
) -> io::Result<()> {
    let mut reader = match sender.side {
        Side::Client => Reader::for_server_frames(socket),
        Side::Server { .. } => Reader::new(socket),
    };
    // For each channel, the number of bytes of the port number that have not arrived yet.
    let mut port_bytes_remaining = match sender.side {
        Side::Client => [2, 2],
        Side::Server { .. } => [0, 0],
    };
    let mut channel = None;

    loop {
        let mut bytes = match reader.next().await? {
            Input::Data { is_first, bytes } => {
                if is_first {
                    channel = None;
                }
                bytes
            }
            Input::Ping(content) => {
                sender.send(Frame::Pong, &content).await?;
                continue;
            }
            Input::Pong => continue,
            Input::Close(_) => return Ok(()),
        };

        if channel.is_none() {
            channel = bytes.try_get_u8().ok();
        }
        if let Some(remaining) =
            channel.and_then(|channel| port_bytes_remaining.get_mut(usize::from(channel)))
        {
            let skipped = bytes.len().min(*remaining);
            bytes.advance(skipped);
            *remaining -= skipped;
        }

        match channel {
            Some(DATA) => {
                stream.write_all(&bytes).await?;
                stream.flush().await?;
            }
            Some(ERROR) if reason.len() < REASON_MAX => reason.extend(bytes),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    #[tokio::test]
    async fn bytes_pass_in_both_directions() {
        // Small buffers split the frames anywhere.
        let (mut client, client_stream) = duplex(64);
        let (client_socket, server_socket) = duplex(3);
        let (server_stream, mut server) = duplex(64);

        let sent: Vec<u8> = (0..=250).cycle().take(5000).collect();
        let echo = async {
            let mut received = vec![0; sent.len()];
            server.read_exact(&mut received).await.unwrap();
            server.write_all(&received).await.unwrap();
            drop(server);
        };
        let request = async {
            client.write_all(&sent).await.unwrap();
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.unwrap();
            received
        };

        let client_relay = relay(client_socket, client_stream, Side::Client);
        let server_relay = relay(server_socket, server_stream, Side::Server { port: 10261 });
        let (client_result, server_result, (), received) =
            tokio::join!(client_relay, server_relay, echo, request);

        assert!(client_result.is_ok());
        assert!(server_result.is_ok());
        assert_eq!(received, sent);
    }

    #[tokio::test]
    async fn the_servers_reason_becomes_the_error() {
        let (_client, client_stream) = duplex(64);
        let (client_socket, mut server_socket) = duplex(256);

        for message in [&b"\x00\x15\x28"[..], b"\x01\x15\x28", b"\x01connection refused"] {
            write(&mut server_socket, Frame::Binary, message).await.unwrap();
        }

        drop(server_socket);

        let error = relay(client_socket, client_stream, Side::Client)
            .await
            .unwrap_err();
        assert_eq!(error.to_string(), "connection refused");
    }
}

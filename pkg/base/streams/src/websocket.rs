//! WebSockets for commands and port-forward.
//!
//! With a command, the first byte of each message names its stream (apimachinery,
//! pkg/util/remotecommand/constants.go). Port-forward sends a SPDY connection through the messages
//! (client-go, tools/portforward/tunneling_connection.go).

use std::future::pending;

use bytes::{Buf as _, Bytes};
use svcnet_websocket::{Frame as Message, Input as Received, NORMAL, Reader, head};
use tokio::io::{AsyncRead, AsyncWrite, duplex, split};
use tokio::sync::{mpsc, watch};

use crate::spdy;
use crate::stream::{self, CHUNK_MAX, Frame, Input, Output, QUEUE_LENGTH, copy_in, copy_out, send_frames};

pub const STDIN: u32 = 0;
pub const STDOUT: u32 = 1;
pub const STDERR: u32 = 2;
pub const ERROR: u32 = 3;
pub const RESIZE: u32 = 4;
const STREAMS: usize = 5;
/// A pseudo stream: the client closes the streams whose numbers follow. Only `v5.channel.k8s.io` supports it.
const CLOSE: u8 = 255;

/// The streams of a command.
#[derive(Debug)]
pub struct Streams {
    inputs: [Option<Input>; STREAMS],
    frames: mpsc::Sender<Frame>,
}

impl Streams {
    /// Takes the client's input for a stream.
    pub fn input(&mut self, stream: u32) -> Option<Input> {
        self.inputs.get_mut(stream as usize)?.take()
    }

    pub fn output(&self, stream: u32) -> Output {
        Output {
            stream,
            frames: self.frames.clone(),
            is_reset: never_reset(),
        }
    }
}

/// A WebSocket client cannot reset a stream: it can only close the connection.
fn never_reset() -> watch::Receiver<bool> {
    let (_, is_reset) = watch::channel(false);
    is_reset
}

/// The destination of incoming messages.
enum Receiver {
    Streams {
        senders: [Option<mpsc::Sender<Bytes>>; STREAMS],
        /// The first byte of the current message, once it has arrived.
        current: Option<u8>,
    },
    Tunnel(mpsc::Sender<Bytes>),
}

/// Serves the streams of a command until the session finishes or the client disconnects.
pub async fn serve<S, F>(client: S, session: impl FnOnce(Streams) -> F)
where
    S: AsyncRead + AsyncWrite,
    F: Future<Output = ()>,
{
    let (reader, writer) = split(client);
    let (frames, outgoing) = mpsc::channel(QUEUE_LENGTH);
    let mut inputs = [const { None }; STREAMS];
    let senders = inputs.each_mut().map(|input| {
        let (sender, receiver) = mpsc::channel(QUEUE_LENGTH);
        *input = Some(receiver);
        Some(sender)
    });

    let receiver = Receiver::Streams {
        senders,
        current: None,
    };
    let streams = Streams {
        inputs,
        frames: frames.clone(),
    };

    let receiving = receive(reader, receiver, frames.clone());
    let sending = send_frames(writer, outgoing, |frame| encode(frame, Framing::Streams));
    stream::serve(receiving, sending, session(streams), frames).await;
}

/// Serves a SPDY connection within a WebSocket.
pub(crate) async fn serve_tunnel<S, F>(client: S, session: impl FnOnce(mpsc::Receiver<spdy::Stream>) -> F)
where
    S: AsyncRead + AsyncWrite,
    F: Future<Output = ()>,
{
    let (spdy_end, tunnel_end) = duplex(CHUNK_MAX);
    let (from, to) = split(tunnel_end);

    serve_bytes(client, async |input, output| {
        let serving = async {
            tokio::join!(
                spdy::serve(spdy_end, session),
                copy_out(from, &output, pending::<()>)
            )
        };
        let receiving = async {
            copy_in(input, to).await;
            pending().await
        };
        tokio::select! {
            _ = serving => {}
            () = receiving => {}
        }
    })
    .await;
}

/// Serves a WebSocket whose messages are parts of one byte stream.
pub(crate) async fn serve_bytes<S, F>(client: S, session: impl FnOnce(Input, Output) -> F)
where
    S: AsyncRead + AsyncWrite,
    F: Future<Output = ()>,
{
    let (reader, writer) = split(client);
    let (frames, outgoing) = mpsc::channel(QUEUE_LENGTH);
    let (sender, input) = mpsc::channel(QUEUE_LENGTH);
    let output = Output {
        stream: 0,
        frames: frames.clone(),
        is_reset: never_reset(),
    };

    let receiving = receive(reader, Receiver::Tunnel(sender), frames.clone());
    let sending = send_frames(writer, outgoing, |frame| encode(frame, Framing::Tunnel));
    stream::serve(receiving, sending, session(input, output), frames).await;
}

/// Dispatches the client's messages until it closes the connection.
async fn receive<R: AsyncRead + Unpin>(client: R, mut receiver: Receiver, frames: mpsc::Sender<Frame>) {
    let mut client = Reader::new(client);
    loop {
        match client.next().await {
            Ok(Received::Data { is_first, bytes }) => receiver.dispatch(is_first, bytes).await,
            Ok(Received::Ping(content)) => {
                let pong = message(Message::Pong, &[], &content);
                // Fails only when nothing can be sent any more.
                _ = frames.send(Frame::Raw(pong.into())).await;
            }
            Ok(Received::Pong) => {}
            Ok(Received::Close(_)) => return,
            Err(error) => {
                tracing::trace!(reason = %error, "a client has disconnected");
                return;
            }
        }
    }
}

impl Receiver {
    async fn dispatch(&mut self, is_first: bool, mut bytes: Bytes) {
        // Sending fails if the program has closed its input.
        let (senders, current) = match self {
            Self::Tunnel(sender) => {
                _ = sender.send(bytes).await;
                return;
            }
            Self::Streams { senders, current } => (senders, current),
        };

        if is_first {
            *current = None;
        }
        if current.is_none() && !bytes.is_empty() {
            *current = Some(bytes.get_u8());
        }

        match *current {
            Some(CLOSE) => {
                for stream in bytes {
                    if let Some(sender) = senders.get_mut(usize::from(stream)) {
                        *sender = None;
                    }
                }
            }
            Some(stream) if !bytes.is_empty() => {
                if let Some(Some(sender)) = senders.get(usize::from(stream)) {
                    _ = sender.send(bytes).await;
                }
            }
            _ => {}
        }
    }
}

fn message(kind: Message, first: &[u8], rest: &[u8]) -> Vec<u8> {
    let mut message = head(kind, first.len() + rest.len());
    message.extend(first);
    message.extend(rest);
    message
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Framing {
    /// The first byte of each message identifies its stream.
    Streams,
    /// The messages are parts of one byte stream.
    Tunnel,
}

fn encode(frame: Frame, framing: Framing) -> Vec<u8> {
    match frame {
        Frame::Data(stream, bytes) if framing == Framing::Streams => message(
            Message::Binary,
            &[u8::try_from(stream).unwrap_or_default()],
            &bytes,
        ),
        Frame::Data(_, bytes) => message(Message::Binary, &[], &bytes),
        // The server's streams are closed with the connection.
        Frame::End(_) => Vec::new(),
        Frame::Raw(bytes) => bytes.into(),
        // kubectl times out 30 seconds after the last pong, even if its own ping is still queued behind input
        // that no program reads.
        Frame::Heartbeat => message(Message::Pong, &[], &[]),
        Frame::Finish => message(Message::Close, &[], &NORMAL),
    }
}

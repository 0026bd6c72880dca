//! The streams of a connection.

use std::collections::HashMap;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, split};
use tokio::sync::{mpsc, watch};

use super::frames::{Event, Reader, encode, ping, refuse_stream, reply};
use super::headers::Headers;
use crate::stream::{self, Frame, Input, Output, QUEUE_LENGTH, send_frames};

/// Limit on the open streams of a connection. Port-forward has two for each connection that it forwards.
const STREAMS_MAX: usize = 2000;

/// A stream that the client has opened.
#[derive(Debug)]
#[non_exhaustive]
pub struct Stream {
    pub headers: Headers,
    pub input: Input,
    pub output: Output,
}

/// Passes the streams that the client opens to a session, until the session finishes or the client
/// disconnects.
pub async fn serve<S, F>(client: S, session: impl FnOnce(mpsc::Receiver<Stream>) -> F)
where
    S: AsyncRead + AsyncWrite,
    F: Future<Output = ()>,
{
    let (reader, writer) = split(client);
    let (frames, outgoing) = mpsc::channel(QUEUE_LENGTH);
    let (opened, streams) = mpsc::channel(QUEUE_LENGTH);

    let open = OpenStreams {
        streams: HashMap::new(),
        last_stream_id: 0,
        frames: frames.clone(),
        opened,
    };

    let receiving = open.receive(Reader::new(reader));
    let sending = send_frames(writer, outgoing, encode);
    stream::serve(receiving, sending, session(streams), frames).await;
}

struct OpenStreams {
    streams: HashMap<u32, OpenStream>,
    /// The ID of the last stream that the client opened.
    last_stream_id: u32,
    frames: mpsc::Sender<Frame>,
    opened: mpsc::Sender<Stream>,
}

struct OpenStream {
    /// `None` once the client has closed its side.
    input: Option<mpsc::Sender<Bytes>>,
    /// Closed once this side has finished.
    reset: watch::Sender<bool>,
}

impl OpenStreams {
    /// Dispatches the client's frames until it disconnects.
    async fn receive<R: AsyncRead + Unpin>(mut self, mut client: Reader<R>) {
        loop {
            match client.next().await {
                Ok(Event::Open {
                    stream,
                    headers,
                    is_last,
                }) => self.open(stream, headers, is_last).await,
                Ok(Event::Data {
                    stream,
                    bytes,
                    is_last,
                }) => self.data(stream, bytes, is_last).await,
                Ok(Event::Reset(stream)) => {
                    if let Some(open) = self.streams.remove(&stream) {
                        open.reset.send_replace(true);
                    }
                }
                // Even IDs belong to the server's own pings.
                Ok(Event::Ping(id)) if id & 1 == 1 => self.send(ping(id)).await,
                Ok(Event::Ping(_) | Event::Other) => {}
                Ok(Event::Leave) => return,
                Err(error) => {
                    tracing::trace!(reason = %error, "a client has disconnected");
                    return;
                }
            }
        }
    }

    /// Sends a frame. That fails only when nothing can be sent any more.
    async fn send(&self, frame: Vec<u8>) {
        _ = self.frames.send(Frame::Raw(frame.into())).await;
    }

    async fn open(&mut self, stream: u32, headers: Headers, is_last: bool) {
        self.streams.retain(|_, open| !open.reset.is_closed());
        // Clients use odd numbers, in ascending order.
        if stream <= self.last_stream_id || stream & 1 == 0 || self.streams.len() >= STREAMS_MAX {
            return self.send(refuse_stream(stream)).await;
        }

        let is_first = self.last_stream_id == 0;
        self.last_stream_id = stream;
        self.send(reply(stream, is_first)).await;

        let (sender, input) = mpsc::channel(QUEUE_LENGTH);
        let (reset, is_reset) = watch::channel(false);
        let output = Output {
            stream,
            frames: self.frames.clone(),
            is_reset,
        };

        let mut open = OpenStream {
            input: Some(sender),
            reset,
        };
        if is_last {
            open.input = None;
        }
        self.streams.insert(stream, open);

        let stream = Stream {
            headers,
            input,
            output,
        };
        // This fails if the session expects no more streams.
        _ = self.opened.send(stream).await;
    }

    async fn data(&mut self, stream: u32, bytes: Bytes, is_last: bool) {
        let Some(open) = self.streams.get_mut(&stream) else {
            return;
        };

        if let Some(input) = &open.input
            && !bytes.is_empty()
        {
            // This fails if the program has closed its input.
            _ = input.send(bytes).await;
        }
        if is_last {
            open.input = None;
        }
    }
}

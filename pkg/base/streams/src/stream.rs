//! Streams that share one client connection, over SPDY or a WebSocket.
//!
//! Neither has flow control that clients honour. A stream whose reader falls behind therefore blocks the
//! others on its connection, as in a kubelet, and none buffers more than `QUEUE_LENGTH` chunks.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{mpsc, watch};
use tokio::time::{self, Instant, MissedTickBehavior, interval_at};

/// Limit on a chunk, in bytes.
pub(crate) const CHUNK_MAX: usize = 32 << 10;
/// The queue length for the chunks of a stream, and for frames to the client.
pub(crate) const QUEUE_LENGTH: usize = 8;
/// Heartbeat interval. Heartbeats keep kubectl from timing out while it waits for a program to read its
/// input, and detect dead clients.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// How long a client may take to close the connection after the last frame. A slow one has yet to read the
/// megabytes in the sockets' buffers.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The data that a client sends on a stream. Closed when the client closes the stream.
pub type Input = mpsc::Receiver<Bytes>;

/// A frame to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Frame {
    Data(u32, Bytes),
    /// The end of a stream.
    End(u32),
    /// A frame of the protocol itself.
    Raw(Bytes),
    Heartbeat,
    /// The last frame.
    Finish,
}

/// The client has closed the stream or the connection.
#[derive(Debug, thiserror::Error)]
#[error("the client has disconnected")]
#[non_exhaustive]
pub struct StreamClosed;

/// The sending half of a stream.
#[derive(Debug, Clone)]
pub struct Output {
    pub(crate) stream: u32,
    pub(crate) frames: mpsc::Sender<Frame>,
    /// Whether the client has reset the stream.
    pub(crate) is_reset: watch::Receiver<bool>,
}

impl Output {
    pub async fn send(&self, bytes: impl Into<Bytes>) -> Result<(), StreamClosed> {
        if *self.is_reset.borrow() {
            return Err(StreamClosed);
        }
        let frame = Frame::Data(self.stream, bytes.into());
        self.frames.send(frame).await.map_err(|_| StreamClosed)
    }

    pub async fn end(&self) {
        _ = self.frames.send(Frame::End(self.stream)).await;
    }

    /// Waits until the client resets the stream.
    pub async fn reset(&self) {
        _ = self.is_reset.clone().wait_for(|is_reset| *is_reset).await;
    }
}

/// Forwards the client's input, including EOF.
pub async fn copy_in(mut input: Input, mut to: impl AsyncWrite + Unpin) {
    while let Some(bytes) = input.recv().await {
        if to.write_all(&bytes).await.is_err() || to.flush().await.is_err() {
            return;
        }
    }
    _ = to.shutdown().await;
}

/// Copies to the client until EOF, a failure of either side, or until no data arrives before `timeout`
/// completes.
pub async fn copy_out<F: Future<Output = ()>>(
    mut from: impl AsyncRead + Unpin,
    output: &Output,
    timeout: impl Fn() -> F,
) {
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(CHUNK_MAX);
        let read = tokio::select! {
            read = from.read_buf(&mut buffer) => read,
            () = timeout() => return,
        };
        if !matches!(read, Ok(1..)) || output.send(buffer.split()).await.is_err() {
            return;
        }
    }
}

/// Sends frames, as `encode` writes them, until the last one.
pub(crate) async fn send_frames(
    mut client: impl AsyncWrite + Unpin,
    mut frames: mpsc::Receiver<Frame>,
    mut encode: impl FnMut(Frame) -> Vec<u8>,
) -> io::Result<()> {
    let mut heartbeats = interval_at(Instant::now() + HEARTBEAT_INTERVAL, HEARTBEAT_INTERVAL);
    heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let frame = tokio::select! {
            frame = frames.recv() => frame.unwrap_or(Frame::Finish),
            _ = heartbeats.tick() => Frame::Heartbeat,
        };

        let is_last = frame == Frame::Finish;
        client.write_all(&encode(frame)).await?;
        client.flush().await?;
        if is_last {
            return Ok(());
        }
    }
}

/// Serves a connection until the session finishes or the client disconnects.
pub(crate) async fn serve(
    receiving: impl Future<Output = ()>,
    sending: impl Future<Output = io::Result<()>>,
    session: impl Future<Output = ()>,
    frames: mpsc::Sender<Frame>,
) {
    tokio::pin!(receiving);
    let session = async {
        session.await;
        _ = frames.send(Frame::Finish).await;
        Ok(())
    };

    tokio::select! {
        () = &mut receiving => return,
        served = async { tokio::try_join!(session, sending) } => if served.is_err() {
            return;
        },
    }

    // If the server closes first, the last bytes may be lost in transit.
    _ = time::timeout(CLOSE_TIMEOUT, receiving).await;
}

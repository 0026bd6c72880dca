//! Streams that share one connection of a client, over SPDY or a WebSocket.
//!
//! Neither has flow control that clients honour. A stream whose reader falls behind therefore holds up the others of its connection, as
//! in a kubelet, and none needs more memory than [`WAITING_MAX`] chunks.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{mpsc, watch};
use tokio::time::{self, Instant, MissedTickBehavior, interval_at};

/// Limit on a chunk, in bytes.
pub(super) const CHUNK_MAX: usize = 32 << 10;
/// Chunks of a stream that may wait for its reader, and frames that may wait for the client.
pub(super) const WAITING_MAX: usize = 8;
/// Interval of signs of life. They keep kubectl from giving up while it waits for a program to read its input, and show that a client
/// has disappeared.
const BEAT_EVERY: Duration = Duration::from_secs(10);
/// How long a client may take to close the connection once it has everything.
const CLOSE_MAX: Duration = Duration::from_secs(10);

/// What a client sends on a stream. Ends when the client ends the stream.
pub(super) type Input = mpsc::Receiver<Bytes>;

/// What goes to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Frame {
    Data(u32, Bytes),
    /// The end of a stream.
    End(u32),
    /// A frame of the protocol itself.
    Raw(Bytes),
    Beat,
    /// The last one.
    Finish,
}

/// The client has closed the stream or the connection.
#[derive(Debug, thiserror::Error)]
#[error("the client has gone")]
pub(super) struct StreamClosed;

/// What this server sends on a stream.
#[derive(Debug, Clone)]
pub(super) struct Output {
    pub(super) stream: u32,
    pub(super) frames: mpsc::Sender<Frame>,
    /// Whether the client wants no more.
    pub(super) is_reset: watch::Receiver<bool>,
}

impl Output {
    pub(super) async fn send(&self, bytes: impl Into<Bytes>) -> Result<(), StreamClosed> {
        if *self.is_reset.borrow() {
            return Err(StreamClosed);
        }
        let frame = Frame::Data(self.stream, bytes.into());
        self.frames.send(frame).await.map_err(|_| StreamClosed)
    }

    pub(super) async fn end(&self) {
        _ = self.frames.send(Frame::End(self.stream)).await;
    }

    /// Waits until the client wants no more.
    pub(super) async fn reset(&self) {
        _ = self.is_reset.clone().wait_for(|is_reset| *is_reset).await;
    }
}

/// Passes the client's input on, and its end.
pub(super) async fn copy_in(mut input: Input, mut to: impl AsyncWrite + Unpin) {
    while let Some(bytes) = input.recv().await {
        if to.write_all(&bytes).await.is_err() || to.flush().await.is_err() {
            return;
        }
    }
    _ = to.shutdown().await;
}

/// Passes everything on to the client, until the end, a failure of either side, or until nothing comes before `timeout` is over.
pub(super) async fn copy_out<F: Future<Output = ()>>(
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
pub(super) async fn send_frames(
    mut client: impl AsyncWrite + Unpin,
    mut frames: mpsc::Receiver<Frame>,
    mut encode: impl FnMut(Frame) -> Vec<u8>,
) -> io::Result<()> {
    let mut beats = interval_at(Instant::now() + BEAT_EVERY, BEAT_EVERY);
    beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let frame = tokio::select! {
            frame = frames.recv() => frame.unwrap_or(Frame::Finish),
            _ = beats.tick() => Frame::Beat,
        };
        let is_last = frame == Frame::Finish;
        client.write_all(&encode(frame)).await?;
        client.flush().await?;
        if is_last {
            return Ok(());
        }
    }
}

/// Serves a connection until the session has ended or the client has gone.
pub(super) async fn serve(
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
    // A connection that this side closes first may lose its last bytes on their way.
    _ = time::timeout(CLOSE_MAX, receiving).await;
}

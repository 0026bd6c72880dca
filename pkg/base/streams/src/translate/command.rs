//! `exec` and `attach`: the channels of a client's WebSocket become the streams of a SPDY connection to a
//! kubelet.
//!
//! The two directions run independently, and each waits for its receiver. A session therefore buffers only a
//! few chunks, and a program can write all its output before it reads its input.

use std::future::pending;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, split};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use crate::spdy::frames::{self, Event, Reader};
use crate::stream::{Frame, Input, Output, QUEUE_LENGTH};
use crate::websocket::{self, ERROR, RESIZE, STDERR, STDIN, STDOUT, Streams};

/// How long a kubelet may take to accept the streams (client-go's timeout).
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// A kubelet is pinged only after this idle time. A ping that reaches a closed socket resets the connection,
/// which discards the output that is still in transit.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// How long a kubelet may leave pings unanswered.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// How long a kubelet may take to read the remaining input of a client that has disconnected.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit on the exit status, in bytes.
const STATUS_MAX: usize = 64 << 10;
/// Clients use odd numbers for their pings.
const PING_ID: u32 = 1;

/// The channels that a client has requested.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Channels {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
    /// Whether to omit the empty message that announces the channels.
    pub omits_greeting: bool,
}

/// A SPDY stream to open for a WebSocket channel.
struct StreamSpec {
    channel: u32,
    /// The value of the header `streamType`.
    stream_type: &'static str,
}

impl StreamSpec {
    fn new(channel: u32, stream_type: &'static str) -> Self {
        Self { channel, stream_type }
    }
}

impl Channels {
    /// The streams that the kubelet expects, in ascending order of their channels.
    fn streams(self) -> Vec<StreamSpec> {
        let mut streams = Vec::new();
        if self.stdin {
            streams.push(StreamSpec::new(STDIN, "stdin"));
        }
        if self.stdout {
            streams.push(StreamSpec::new(STDOUT, "stdout"));
        }
        // A terminal has one output.
        if self.stderr && !self.tty {
            streams.push(StreamSpec::new(STDERR, "stderr"));
        }

        streams.push(StreamSpec::new(ERROR, "error"));
        if self.tty {
            streams.push(StreamSpec::new(RESIZE, "resize"));
        }
        streams
    }

    /// The lowest channel that the client reads.
    fn first_output(self) -> u32 {
        match (self.stdout, self.stderr) {
            (true, _) => STDOUT,
            (false, true) => STDERR,
            (false, false) => ERROR,
        }
    }
}

/// Why a session has no exit status.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error("the kubelet did not accept the streams within {OPEN_TIMEOUT:?}")]
    OpenTimeout,
    #[error("the kubelet has not responded for {IDLE_TIMEOUT:?}")]
    IdleTimeout,
    #[error("the kubelet closed the connection without an exit status")]
    Closed,
    #[error("the connection to the kubelet failed: {0}")]
    Io(io::Error),
    #[error("the kubelet sent an exit status of more than {STATUS_MAX} bytes")]
    StatusTooLong,
}

/// Serves a client's WebSocket until the command exits or either side disconnects. `kubelet` is the upgraded
/// connection, or the Status that explains why there is none.
pub async fn command(
    client: impl AsyncRead + AsyncWrite,
    kubelet: Result<impl AsyncRead + AsyncWrite, Value>,
    channels: Channels,
) {
    // The session runs outside `serve`, so that it can deliver the input of a client that has disconnected.
    let (opened, streams) = oneshot::channel();
    let (finish, finished) = oneshot::channel();
    let mut serving = pin!(websocket::serve(client, async |streams| {
        _ = opened.send(streams);
        _ = finished.await;
    }));
    let mut session = pin!(async {
        if let Ok(streams) = streams.await {
            run(streams, kubelet, channels).await;
        }
        _ = finish.send(());
    });

    tokio::select! {
        () = &mut session => serving.await,
        () = &mut serving => timeout(DRAIN_TIMEOUT, session).await.unwrap_or_default(),
    }
}

async fn run(streams: Streams, kubelet: Result<impl AsyncRead + AsyncWrite, Value>, channels: Channels) {
    // Browsers wait for a first message, which may be empty.
    if !channels.omits_greeting {
        _ = streams.output(channels.first_output()).send(Bytes::new()).await;
    }

    let error = streams.output(ERROR);
    let status = match kubelet {
        Ok(kubelet) => relay(streams, kubelet, channels)
            .await
            .unwrap_or_else(failure_status),
        Err(status) => status.to_string().into_bytes(),
    };
    _ = error.send(status).await;
}

/// kube-apiserver reports success after a lost connection, so that truncated output looks complete. This
/// reports the failure.
fn failure_status(failure: SessionError) -> Vec<u8> {
    let status = json!({
        "metadata": {},
        "status": "Failure",
        "reason": "InternalError",
        "code": 500,
        "message": format!("Internal error occurred: {failure}"),
    });
    status.to_string().into_bytes()
}

/// Clients use odd numbers for their streams, in ascending order.
fn stream_id(channel: u32) -> u32 {
    2 * channel + 1
}

/// The state that [`Sender`] and [`Receiver`] share.
#[derive(Default)]
struct SharedState {
    /// Notified once the kubelet has accepted all streams. It discards earlier data.
    accepted: Notify,
    has_sent_input: AtomicBool,
}

/// Relays both directions, and returns the exit status.
async fn relay(
    mut streams: Streams,
    kubelet: impl AsyncRead + AsyncWrite,
    channels: Channels,
) -> Result<Vec<u8>, SessionError> {
    let requested = channels.streams();
    let (from_kubelet, to_kubelet) = split(kubelet);
    let (pings, pending_pings) = mpsc::channel(QUEUE_LENGTH);
    let shared = SharedState::default();

    let mut sender = Sender {
        stdin: None,
        resize: None,
        pings: pending_pings,
        client: streams.output(ERROR),
    };
    let mut receiver = Receiver {
        outputs: Vec::new(),
        status: Vec::new(),
        pending_streams: Some(PendingStreams {
            stream_count: requested.len(),
            deadline: Instant::now() + OPEN_TIMEOUT,
        }),
        pings,
    };

    for &StreamSpec { channel, .. } in &requested {
        match channel {
            STDIN => sender.stdin = streams.input(STDIN),
            RESIZE => sender.resize = streams.input(RESIZE),
            _ => receiver.outputs.push(streams.output(channel)),
        }
    }
    // Input on other channels is discarded.
    drop(streams);

    let sending = async {
        // After a failure, the kubelet's output and exit status may still be in transit.
        _ = sender.run(to_kubelet, &requested, &shared).await;
        pending().await
    };
    tokio::select! {
        status = receiver.run(Reader::new(from_kubelet), &shared) => status,
        never = sending => never,
    }
}

/// The direction from the client to the kubelet.
struct Sender {
    stdin: Option<Input>,
    resize: Option<Input>,
    pings: mpsc::Receiver<u32>,
    client: Output,
}

impl Sender {
    async fn run(
        mut self,
        mut kubelet: impl AsyncWrite + Unpin,
        requested: &[StreamSpec],
        shared: &SharedState,
    ) -> io::Result<()> {
        for (index, spec) in requested.iter().enumerate() {
            let frame = frames::open(
                stream_id(spec.channel),
                "streamtype",
                spec.stream_type,
                index == 0,
            );
            kubelet.write_all(&frame).await?;
        }
        kubelet.flush().await?;
        shared.accepted.notified().await;

        loop {
            let has_input = self.stdin.is_some() || self.resize.is_some();
            let frame = tokio::select! {
                frame = next_input(&mut self.stdin, STDIN) => frame,
                frame = next_input(&mut self.resize, RESIZE) => frame,
                Some(id) = self.pings.recv() => Frame::Raw(frames::ping(id).into()),
                () = self.client.frames.closed(), if !has_input => return kubelet.shutdown().await,
            };
            if matches!(frame, Frame::Data(..)) {
                shared.has_sent_input.store(true, Ordering::Relaxed);
            }
            kubelet.write_all(&frames::encode(frame)).await?;
            kubelet.flush().await?;
        }
    }
}

/// The next data of a channel, then its end, and then nothing.
async fn next_input(input: &mut Option<Input>, channel: u32) -> Frame {
    let Some(open) = input else {
        return pending().await;
    };
    match open.recv().await {
        Some(bytes) => Frame::Data(stream_id(channel), bytes),
        None => {
            *input = None;
            Frame::End(stream_id(channel))
        }
    }
}

/// The direction from the kubelet to the client.
struct Receiver {
    /// The channels whose streams the kubelet has not closed yet.
    outputs: Vec<Output>,
    /// The exit status is held back until all output is delivered, because some clients stop reading at it.
    status: Vec<u8>,
    /// `None` once the kubelet has accepted all streams.
    pending_streams: Option<PendingStreams>,
    pings: mpsc::Sender<u32>,
}

/// The streams that the kubelet must accept before a deadline.
#[derive(Clone, Copy)]
struct PendingStreams {
    stream_count: usize,
    deadline: Instant,
}

impl Receiver {
    async fn run(
        mut self,
        mut kubelet: Reader<impl AsyncRead + Unpin>,
        shared: &SharedState,
    ) -> Result<Vec<u8>, SessionError> {
        while !self.outputs.is_empty() {
            let event = match self.next(&mut kubelet, shared).await {
                Ok(event) => event,
                // Runtimes send the status last.
                Err(_) if !self.status.is_empty() => break,
                Err(failure) => return Err(failure),
            };

            match event {
                Event::Data {
                    stream,
                    bytes,
                    is_last,
                } => {
                    self.deliver(stream, bytes).await?;
                    if is_last {
                        self.close(stream);
                    }
                }
                Event::Reset(stream) => self.close(stream),
                // The reply is dropped while the kubelet does not read.
                Event::Ping(id) if id & 1 == 0 => {
                    _ = self.pings.try_send(id);
                }
                Event::Leave => break,
                Event::Ping(_) | Event::Open { .. } | Event::Other => {}
            }

            if let Some(pending_streams) = self.pending_streams
                && kubelet.replies() >= pending_streams.stream_count
            {
                self.pending_streams = None;
                shared.accepted.notify_one();
            }
        }

        if self.status.is_empty() {
            return Err(SessionError::Closed);
        }
        Ok(self.status)
    }

    /// Waits for the kubelet's next frame, and pings it meanwhile.
    async fn next(
        &self,
        kubelet: &mut Reader<impl AsyncRead + Unpin>,
        shared: &SharedState,
    ) -> Result<Event, SessionError> {
        let idle_since = Instant::now();
        let mut event = pin!(kubelet.next());
        loop {
            tokio::select! {
                event = &mut event => return event.map_err(|error| match error.kind() {
                    io::ErrorKind::UnexpectedEof => SessionError::Closed,
                    _ => SessionError::Io(error),
                }),
                () = sleep(PING_INTERVAL) => {}
            }
            _ = self.pings.try_send(PING_ID);

            let now = Instant::now();
            if self
                .pending_streams
                .is_some_and(|pending_streams| now >= pending_streams.deadline)
            {
                return Err(SessionError::OpenTimeout);
            }

            // Pings wait behind input that the program has not read. Only TCP can then detect a dead peer.
            let expects_pong = !shared.has_sent_input.load(Ordering::Relaxed);
            if expects_pong && now >= idle_since + IDLE_TIMEOUT {
                return Err(SessionError::IdleTimeout);
            }
        }
    }

    async fn deliver(&mut self, stream: u32, bytes: Bytes) -> Result<(), SessionError> {
        let Some(output) = self
            .outputs
            .iter()
            .find(|output| stream_id(output.stream) == stream)
        else {
            return Ok(());
        };

        if output.stream == ERROR {
            if self.status.len() + bytes.len() > STATUS_MAX {
                return Err(SessionError::StatusTooLong);
            }
            self.status.extend(bytes);
        } else if !bytes.is_empty() {
            // This fails if the client has disconnected, which the other direction handles.
            _ = output.send(bytes).await;
        }

        Ok(())
    }

    fn close(&mut self, stream: u32) {
        self.outputs.retain(|output| stream_id(output.stream) != stream);
    }
}

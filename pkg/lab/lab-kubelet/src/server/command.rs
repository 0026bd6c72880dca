//! `exec` and `attach`: connects a client with a program in a container.

use std::collections::HashMap;
use std::future::pending;
use std::time::Duration;

use serde::Deserialize;
use serde_json::json;
use svcnet_streams::spdy::Stream;
use svcnet_streams::stream::{Input, Output, copy_in, copy_out};
use svcnet_streams::websocket::{self, ERROR, RESIZE, STDERR, STDIN, STDOUT};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::container::{self, AccessError, ContainerRef, Exit, Io, PodAccess, Session, TerminalSize};

/// How long a client may take to open its streams.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// A program that has exited may leave children that keep its output open. It is read until it has been idle
/// for this long.
const OUTPUT_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Limit on an incomplete message on the stream of terminal sizes, in bytes.
const RESIZE_MESSAGE_MAX: usize = 1 << 10;

/// The client's request for a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Command {
    Exec(Vec<String>),
    Attach,
}

/// The version of the protocol, as in `v4.channel.k8s.io`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version(u8);

impl Version {
    /// Parses a protocol name. The oldest version has no number.
    pub(super) fn of(protocol: &str) -> Self {
        let number = protocol.strip_prefix('v').and_then(|rest| rest.split('.').next());
        Self(number.and_then(|number| number.parse().ok()).unwrap_or(1))
    }

    fn has_terminal_sizes(self) -> bool {
        self.0 >= 3
    }

    /// Whether this version reports the exit code.
    fn has_status(self) -> bool {
        self.0 >= 4
    }
}

/// The purpose of a SPDY stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum StreamType {
    Error,
    Stdin,
    Stdout,
    Stderr,
    Resize,
}

impl StreamType {
    const ALL: [Self; 5] = [Self::Error, Self::Stdin, Self::Stdout, Self::Stderr, Self::Resize];

    fn of(stream: &Stream) -> Option<Self> {
        match stream.headers.get("streamtype") {
            "error" => Some(Self::Error),
            "stdin" => Some(Self::Stdin),
            "stdout" => Some(Self::Stdout),
            "stderr" => Some(Self::Stderr),
            "resize" => Some(Self::Resize),
            _ => None,
        }
    }

    /// Whether the client opens a stream of this type.
    fn is_expected(self, io: Io, version: Version) -> bool {
        match self {
            Self::Error => true,
            Self::Stdin => io.stdin,
            Self::Stdout => io.stdout,
            Self::Stderr => io.stderr,
            Self::Resize => io.terminal && version.has_terminal_sizes(),
        }
    }
}

/// The client's ends of the streams.
#[derive(Debug)]
pub(super) struct ClientStreams {
    stdin: Option<Input>,
    stdout: Option<Output>,
    stderr: Option<Output>,
    sizes: Option<Input>,
    /// Reports the exit status.
    error: Output,
}

impl ClientStreams {
    pub(super) fn of_websocket(mut streams: websocket::Streams, io: Io) -> Self {
        Self {
            stdin: if io.stdin { streams.input(STDIN) } else { None },
            stdout: if io.stdout {
                Some(streams.output(STDOUT))
            } else {
                None
            },
            stderr: if io.stderr {
                Some(streams.output(STDERR))
            } else {
                None
            },
            sizes: if io.terminal { streams.input(RESIZE) } else { None },
            error: streams.output(ERROR),
        }
    }

    /// Waits until the client has opened all its streams.
    pub(super) async fn of_spdy(
        opened: &mut mpsc::Receiver<Stream>,
        io: Io,
        version: Version,
    ) -> Option<Self> {
        let count = StreamType::ALL
            .iter()
            .filter(|type_| type_.is_expected(io, version))
            .count();

        let mut streams = HashMap::new();
        let accept_all = async {
            while streams.len() < count {
                let stream = opened.recv().await?;
                if let Some(type_) = StreamType::of(&stream)
                    && type_.is_expected(io, version)
                {
                    streams.insert(type_, stream);
                }
            }
            Some(())
        };

        timeout(OPEN_TIMEOUT, accept_all).await.ok()??;

        Some(Self {
            error: streams.remove(&StreamType::Error)?.output,
            stdin: streams.remove(&StreamType::Stdin).map(|stream| stream.input),
            stdout: streams.remove(&StreamType::Stdout).map(|stream| stream.output),
            stderr: streams.remove(&StreamType::Stderr).map(|stream| stream.output),
            sizes: streams.remove(&StreamType::Resize).map(|stream| stream.input),
        })
    }
}

/// Runs a command to completion, and reports its exit status to the client.
pub(super) async fn run(
    pods: &dyn PodAccess,
    container: &ContainerRef,
    command: &Command,
    io: Io,
    client: ClientStreams,
    version: Version,
) {
    let ClientStreams {
        stdin,
        stdout,
        stderr,
        sizes,
        error,
    } = client;

    let session = match command {
        Command::Exec(words) => pods.exec(container, words, io).await,
        Command::Attach => pods.attach(container, io).await,
    };

    let result = match session {
        Ok(session) => Ok(connect(session, stdin, sizes, stdout.as_ref(), stderr.as_ref()).await),
        Err(failure) => Err(failure),
    };

    if let Some(stdout) = &stdout {
        stdout.end().await;
    }
    if let Some(stderr) = &stderr {
        stderr.end().await;
    }

    // Attached clients do not receive the container's exit code.
    let result = result.map(|exit| if *command == Command::Attach { 0 } else { exit.code });
    if let Some(status) = status(result, version) {
        _ = error.send(status).await;
    }
    error.end().await;
}

/// Copies data in both directions until the program has exited and its output is complete.
async fn connect(
    session: Session,
    input: Option<Input>,
    sizes: Option<Input>,
    to_stdout: Option<&Output>,
    to_stderr: Option<&Output>,
) -> Exit {
    let Session {
        stdin,
        stdout,
        stderr,
        resize,
        exit,
    } = session;

    let exited = CancellationToken::new();
    let exit = async {
        let exit = exit.await;
        exited.cancel();
        exit
    };

    let program = async {
        let stdout = copy_output(stdout, to_stdout, &exited);
        let stderr = copy_output(stderr, to_stderr, &exited);
        let (exit, (), ()) = tokio::join!(exit, stdout, stderr);
        exit
    };

    let client = async {
        let input = async {
            if let Some(input) = input
                && let Some(to) = stdin
            {
                copy_in(input, to).await;
            }
        };

        let sizes = async {
            if let Some(sizes) = sizes
                && let Some(to) = resize
            {
                copy_sizes(sizes, to).await;
            }
        };

        tokio::join!(input, sizes);
        pending().await
    };

    tokio::select! {
        exit = program => exit,
        exit = client => exit,
    }
}

async fn copy_output(from: Option<container::Output>, to: Option<&Output>, exited: &CancellationToken) {
    if let Some(from) = from
        && let Some(to) = to
    {
        copy_out(from, to, || idle_after_exit(exited)).await;
    }
}

async fn idle_after_exit(exited: &CancellationToken) {
    exited.cancelled().await;
    sleep(OUTPUT_IDLE_TIMEOUT).await;
}

/// The size of a terminal in Go's JSON.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Size {
    width: u16,
    height: u16,
}

/// Forwards the client's terminal sizes, which arrive as a sequence of JSON objects.
async fn copy_sizes(mut sizes: Input, to: mpsc::Sender<TerminalSize>) {
    let mut text = Vec::new();
    while let Some(bytes) = sizes.recv().await {
        text.extend(bytes);

        let mut parser = serde_json::Deserializer::from_slice(&text).into_iter::<Size>();
        let mut latest = None;
        while let Some(Ok(size)) = parser.next() {
            latest = Some(size);
        }

        let read = parser.byte_offset();
        text.drain(..read);
        if text.len() > RESIZE_MESSAGE_MAX {
            return;
        }

        if let Some(Size { width, height }) = latest
            && to.send(TerminalSize { width, height }).await.is_err()
        {
            return;
        }
    }
}

/// The content of the `error` stream for an exit code.
fn status(result: Result<i32, AccessError>, version: Version) -> Option<Vec<u8>> {
    let (message, status) = match result {
        Ok(0) if !version.has_status() => return None,
        Ok(0) => {
            let success = json!({"metadata": {}, "status": "Success"});
            return Some(success.to_string().into_bytes());
        }

        Ok(code) => {
            let message = format!("command terminated with non-zero exit code: {code}");
            // Clients treat exit codes as bytes, as the kernel does.
            let cause = json!({"reason": "ExitCode", "message": (code & 0xff).to_string()});
            let status = json!({
                "metadata": {},
                "status": "Failure",
                "reason": "NonZeroExitCode",
                "message": message,
                "details": {"causes": [cause]},
            });
            (message, status)
        }

        Err(failure) => {
            let message = format!("{failure:#}");
            let status = json!({
                "metadata": {},
                "status": "Failure",
                "reason": "InternalError",
                "message": message,
                "code": 500,
            });
            (message, status)
        }
    };

    let text = if version.has_status() {
        status.to_string()
    } else {
        message
    };
    Some(text.into_bytes())
}

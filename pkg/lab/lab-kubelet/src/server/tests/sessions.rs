//! Sessions with the bytes that kubectl sends.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use svcnet_streams::spdy::client::{Event, HeaderWriter, Reader, encode, open};
use svcnet_streams::stream::Frame;
use svcnet_streams::websocket::{ERROR, STDERR, STDOUT};
use svcnet_streams::{port_forward, spdy, websocket};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::FakePods;
use crate::container::{ContainerRef, Io, PodAccess as _, TerminalSize};
use crate::server::command::{self, ClientStreams, Command, Version};
use crate::server::handler::connect;

/// A generous timeout for steps that should complete immediately.
const TIMEOUT: Duration = Duration::from_secs(60);
const BUFFER_SIZE: usize = 1 << 10;

const ALL_STREAMS: Io = Io {
    stdin: true,
    stdout: true,
    stderr: true,
    terminal: false,
};

fn container() -> ContainerRef {
    ContainerRef {
        namespace: "d".to_string(),
        pod: "web".to_string(),
        uid: None,
        container: "c".to_string(),
    }
}

fn shell(script: &str) -> Command {
    Command::Exec(["sh", "-c", script].map(str::to_string).into())
}

/// A client of a command over a WebSocket.
fn connect_websocket(command: Command, io: Io) -> (DuplexStream, JoinHandle<FakePods>) {
    let (client, server) = duplex(BUFFER_SIZE);
    let task = tokio::spawn(async move {
        let pods = FakePods::new();
        let session = async |streams| {
            let streams = ClientStreams::of_websocket(streams, io);
            let version = Version::of("v5.channel.k8s.io");
            command::run(&pods, &container(), &command, io, streams, version).await;
        };
        websocket::serve(server, session).await;
        pods
    });
    (client, task)
}

/// A message as a client sends it. A mask of zeros changes nothing.
fn message(content: &[u8]) -> Vec<u8> {
    let length = 0x80 | u8::try_from(content.len()).unwrap();
    [&[0x82, length, 0, 0, 0, 0][..], content].concat()
}

/// Returns what the server has sent on each stream until it closed the connection.
async fn read_messages(client: &mut DuplexStream) -> BTreeMap<u32, Vec<u8>> {
    let mut streams: BTreeMap<u32, Vec<u8>> = BTreeMap::new();
    loop {
        let kind = client.read_u8().await.unwrap();
        let length = match client.read_u8().await.unwrap() {
            126 => usize::from(client.read_u16().await.unwrap()),
            127 => panic!("a chunk is shorter"),
            length => usize::from(length),
        };
        let mut content = vec![0; length];
        client.read_exact(&mut content).await.unwrap();

        match kind {
            0x82 => streams
                .entry(u32::from(content[0]))
                .or_default()
                .extend(&content[1..]),
            0x88 => {
                assert_eq!(content, [3, 0xe8]);
                return streams;
            }
            // A pong, sent as a keepalive.
            0x8a => {}
            other => panic!("frame {other:x}"),
        }
    }
}

#[tokio::test]
async fn a_program_reads_until_the_client_ends_its_input() {
    let (mut client, task) = connect_websocket(shell("cat; echo end >&2; exit 3"), ALL_STREAMS);
    // The second message also ends a stream of the server, which means nothing.
    for content in [&b"\0hello"[..], b"\xff\0\x01"] {
        client.write_all(&message(content)).await.unwrap();
    }

    let streams = read_messages(&mut client).await;
    assert_eq!(streams[&STDOUT], b"hello");
    assert_eq!(streams[&STDERR], b"end\n");

    let status: Value = serde_json::from_slice(&streams[&ERROR]).unwrap();
    assert_eq!(status["reason"], "NonZeroExitCode");
    assert_eq!(
        status["details"]["causes"],
        json!([{"reason": "ExitCode", "message": "3"}])
    );

    drop(client);
    task.await.unwrap();
}

#[tokio::test]
async fn pings_are_answered_and_failures_explained() {
    let (mut client, _task) = connect_websocket(shell("read x"), ALL_STREAMS);
    client.write_all(b"\x89\x82\0\0\0\0hi").await.unwrap();
    let mut pong = [0; 4];
    client.read_exact(&mut pong).await.unwrap();
    assert_eq!(&pong, b"\x8a\x02hi");

    let missing = Command::Exec(vec!["/missing".to_string()]);
    let (mut client, _task) = connect_websocket(missing, ALL_STREAMS);
    let streams = read_messages(&mut client).await;
    let status: Value = serde_json::from_slice(&streams[&ERROR]).unwrap();
    assert!(
        status["message"].as_str().unwrap().contains("/missing"),
        "{status}"
    );
}

#[tokio::test]
async fn what_a_program_leaves_behind_does_not_hold_the_client() {
    let (mut client, _task) = connect_websocket(shell("sleep 600 & echo $!"), ALL_STREAMS);
    let streams = timeout(TIMEOUT, read_messages(&mut client)).await.unwrap();
    let orphan_pid = String::from_utf8(streams[&STDOUT].clone()).unwrap();
    kill(Pid::from_raw(orphan_pid.trim().parse().unwrap()), Signal::SIGKILL).unwrap();
}

#[tokio::test]
async fn a_program_ends_with_its_client() {
    // It never reads its input, and its client never reads its output.
    let (mut client, task) = connect_websocket(shell("echo $$ > pid; exec yes"), ALL_STREAMS);
    for _ in 0..20 {
        let input = message(&[0; 100]);
        if timeout(Duration::from_millis(10), client.write_all(&input))
            .await
            .is_err()
        {
            break;
        }
    }

    client.read_u8().await.unwrap();
    drop(client);
    let pods = timeout(TIMEOUT, task).await.unwrap().unwrap();

    let pid = std::fs::read_to_string(pods.path().join("pid")).unwrap();
    let exited = async {
        while std::fs::read_to_string(format!("/proc/{}/comm", pid.trim())).is_ok_and(|name| name == "yes\n")
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, exited).await.unwrap();
}

fn terminal_size(width: u16, height: u16) -> TerminalSize {
    TerminalSize { width, height }
}

#[tokio::test]
async fn terminal_sizes_arrive() {
    let io = Io {
        terminal: true,
        stderr: false,
        ..ALL_STREAMS
    };
    let (mut client, task) = connect_websocket(shell("cat"), io);

    let size = b"\x04{\"Width\":80,\"Height\":24}\n{\"Width\":81,";
    for content in [&size[..], b"\x04\"Height\":25}", b"\xff\0"] {
        client.write_all(&message(content)).await.unwrap();
    }

    read_messages(&mut client).await;
    drop(client);
    let pods = task.await.unwrap();

    let mut sizes = pods.sizes.lock().unwrap().take().unwrap();
    assert_eq!(sizes.recv().await, Some(terminal_size(80, 24)));
    assert_eq!(sizes.recv().await, Some(terminal_size(81, 25)));
}

/// A client over SPDY that opens streams with these headers.
struct Spdy {
    client: DuplexStream,
    headers: HeaderWriter,
    last_stream_id: u32,
}

/// The two streams of a forwarded connection.
struct Forwarding {
    errors: u32,
    data: u32,
}

impl Spdy {
    fn new(client: DuplexStream) -> Self {
        Self {
            client,
            headers: HeaderWriter::new(),
            last_stream_id: 0,
        }
    }

    async fn open(&mut self, headers: &[(&str, &str)]) -> u32 {
        // The streams of a client have odd IDs.
        self.last_stream_id += if self.last_stream_id == 0 { 1 } else { 2 };
        let frame = open(self.last_stream_id, headers, &mut self.headers);
        self.client.write_all(&frame).await.unwrap();
        self.last_stream_id
    }

    async fn send(&mut self, frame: Frame) {
        self.client.write_all(&encode(frame)).await.unwrap();
    }

    async fn forward(&mut self, request_id: &str, port: &str) -> Forwarding {
        let mut headers = [("streamtype", "error"), ("port", port), ("requestid", request_id)];
        let errors = self.open(&headers).await;

        headers[0] = ("streamtype", "data");
        let data = self.open(&headers).await;

        Forwarding { errors, data }
    }

    /// Returns what the server sends until these streams have ended. The reader cannot be kept, as it may not
    /// be cancelled.
    async fn read_until_closed(&mut self, mut streams: Vec<u32>) -> BTreeMap<u32, Vec<u8>> {
        let mut reader = Reader::new(&mut self.client);
        let mut received: BTreeMap<u32, Vec<u8>> = BTreeMap::new();
        while !streams.is_empty() {
            if let Event::Data {
                stream,
                bytes,
                is_last,
            } = reader.next().await.unwrap()
            {
                received.entry(stream).or_default().extend(bytes);
                if is_last {
                    streams.retain(|open| *open != stream);
                }
            }
        }
        received
    }
}

#[tokio::test]
async fn older_clients_run_commands_over_spdy() {
    for (protocol, error) in [
        ("v4.channel.k8s.io", "\"ExitCode\""),
        (
            "v2.channel.k8s.io",
            "command terminated with non-zero exit code: 3",
        ),
    ] {
        let (client, server) = duplex(BUFFER_SIZE);
        let version = Version::of(protocol);
        let task = tokio::spawn(async move {
            let pods = FakePods::new();
            let session = async |mut opened| {
                let streams = ClientStreams::of_spdy(&mut opened, ALL_STREAMS, version)
                    .await
                    .unwrap();
                command::run(
                    &pods,
                    &container(),
                    &shell("cat; exit 3"),
                    ALL_STREAMS,
                    streams,
                    version,
                )
                .await;
            };
            spdy::serve(server, session).await;
        });

        let mut spdy = Spdy::new(client);
        let errors = spdy.open(&[("streamtype", "error")]).await;
        let stdin = spdy.open(&[("streamtype", "stdin")]).await;
        let stdout = spdy.open(&[("streamtype", "stdout")]).await;
        let stderr = spdy.open(&[("streamtype", "stderr")]).await;

        spdy.send(Frame::Data(stdin, Bytes::from_static(b"hello"))).await;
        spdy.send(Frame::End(stdin)).await;

        let received = spdy.read_until_closed(vec![errors, stdout, stderr]).await;
        assert_eq!(received[&stdout], b"hello");

        let status = String::from_utf8(received[&errors].clone()).unwrap();
        assert!(status.contains(error), "{status}");

        drop(spdy);
        task.await.unwrap();
    }
}

#[tokio::test]
async fn ports_are_forwarded_each_by_itself() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port().to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut all = Vec::new();
                stream.read_to_end(&mut all).await.unwrap();
                all.reverse();
                stream.write_all(&all).await.unwrap();
            });
        }
    });

    let (client, server) = duplex(BUFFER_SIZE);
    let task = tokio::spawn(async move {
        let pods = FakePods::new();
        port_forward::serve(server, false, "web", |port| connect(&pods, "d", "web", port)).await;
    });

    let mut spdy = Spdy::new(client);
    let first = spdy.forward("0", &port).await;
    // Nothing listens on port 1, which only root may bind.
    let refused = spdy.forward("1", "1").await;
    let last = spdy.forward("2", &port).await;

    let mut streams = Vec::new();
    for (number, forwarding) in [&first, &refused, &last].into_iter().enumerate() {
        let text = format!("{number}abc");
        spdy.send(Frame::Data(forwarding.data, text.into())).await;
        spdy.send(Frame::End(forwarding.data)).await;
        streams.extend([forwarding.errors, forwarding.data]);
    }
    let received = spdy.read_until_closed(streams).await;

    assert_eq!(received[&first.errors], b"");
    assert_eq!(received[&first.data], b"cba0");
    assert_eq!(received[&last.errors], b"");
    assert_eq!(received[&last.data], b"cba2");

    let error = std::str::from_utf8(&received[&refused.errors]).unwrap();
    assert!(
        error.starts_with("error forwarding port 1 to pod web: "),
        "{error}"
    );

    drop(spdy);
    timeout(TIMEOUT, task).await.unwrap().unwrap();
}

#[tokio::test]
async fn attached_clients_learn_nothing_of_the_exit_code() {
    let (mut client, _task) = connect_websocket(Command::Attach, ALL_STREAMS);
    let streams = read_messages(&mut client).await;
    assert_eq!(streams[&STDOUT], b"main\n");
    assert_eq!(streams[&ERROR], b"{\"metadata\":{},\"status\":\"Success\"}");

    assert_eq!(FakePods::new().pods().len(), 1);
}

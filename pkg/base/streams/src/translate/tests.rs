use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use svcnet_websocket::{Frame, head};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{Channels, command, port_forward};
use crate::spdy::{self, Stream};
use crate::stream::CHUNK_MAX;

const SUCCESS: &str = r#"{"status":"Success"}"#;
/// The clock is paused, so this passes as soon as nothing can make progress.
const HOUR: Duration = Duration::from_secs(3600);
const PIPES: Channels = Channels {
    stdin: true,
    stdout: true,
    stderr: true,
    tty: false,
    omits_greeting: false,
};

/// A translated session, with the client's and the kubelet's end of its connections.
struct Session {
    client: DuplexStream,
    kubelet: DuplexStream,
    task: JoinHandle<()>,
}

fn session(channels: Channels) -> Session {
    let (client, downstream) = duplex(1 << 10);
    let (upstream, kubelet) = duplex(1 << 10);
    let task = tokio::spawn(command(downstream, Ok(upstream), channels));
    Session {
        client,
        kubelet,
        task,
    }
}

/// Accepts `count` streams, and returns them by their type.
async fn accept(kubelet: DuplexStream, count: usize) -> (BTreeMap<String, Stream>, JoinHandle<()>) {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let task = tokio::spawn(spdy::serve(kubelet, async move |mut opened| {
        while let Some(stream) = opened.recv().await {
            sender.send(stream).unwrap();
        }
    }));

    let mut streams = BTreeMap::new();
    while streams.len() < count {
        let stream = receiver.recv().await.unwrap();
        streams.insert(stream.headers.get("streamtype").to_string(), stream);
    }
    (streams, task)
}

async fn exit(streams: &BTreeMap<String, Stream>, status: &'static str) {
    streams["error"].output.send(status).await.unwrap();
    for stream in streams.values() {
        stream.output.end().await;
    }
}

async fn read_to_end(streams: &mut BTreeMap<String, Stream>, name: &str) -> Vec<u8> {
    let mut content = Vec::new();
    while let Some(bytes) = streams.get_mut(name).unwrap().input.recv().await {
        content.extend(bytes);
    }
    content
}

/// A client's frame. A mask of zeros changes nothing.
fn masked_frame(frame: Frame, content: &[u8]) -> Vec<u8> {
    let mut bytes = head(frame, content.len());
    bytes[1] |= 0x80;
    [&bytes, &[0; 4][..], content].concat()
}

async fn send(client: &mut DuplexStream, content: &[u8]) {
    client
        .write_all(&masked_frame(Frame::Binary, content))
        .await
        .unwrap();
}

/// The binary messages until the WebSocket is closed.
async fn read_messages(client: &mut DuplexStream) -> Vec<Vec<u8>> {
    let mut messages = Vec::new();
    loop {
        let kind = client.read_u8().await.unwrap();
        let length = match client.read_u8().await.unwrap() {
            126 => usize::from(client.read_u16().await.unwrap()),
            length => usize::from(length),
        };

        let mut content = vec![0; length];
        client.read_exact(&mut content).await.unwrap();
        match kind {
            0x82 => messages.push(content),
            0x88 => return messages,
            _ => {}
        }
    }
}

async fn read_failure(client: &mut DuplexStream) -> String {
    let last = read_messages(client).await.pop().unwrap();
    let (&channel, content) = last.split_first().unwrap();
    assert_eq!(channel, 3);

    let status: Value = serde_json::from_slice(content).unwrap();
    assert_eq!(status["status"], "Failure");
    status["message"].as_str().unwrap().to_string()
}

#[tokio::test(start_paused = true)]
async fn input_is_closed_and_the_status_follows_all_output() {
    let Session {
        mut client,
        kubelet,
        task,
    } = session(PIPES);

    for content in [&b"\0hel"[..], b"\0lo", b"\xff\0"] {
        send(&mut client, content).await;
    }

    // Input on these channels is discarded.
    for _ in 0..100 {
        send(&mut client, b"\x01x").await;
        send(&mut client, b"\x04x").await;
    }

    let (mut streams, _kubelet) = accept(kubelet, 4).await;
    assert_eq!(read_to_end(&mut streams, "stdin").await, b"hello");

    streams["error"].output.send("exit ").await.unwrap();
    streams["stdout"].output.send("out").await.unwrap();
    streams["stderr"].output.send("err").await.unwrap();
    exit(&streams, "3").await;

    let expected = [&b"\x01"[..], b"\x01out", b"\x02err", b"\x03exit 3"];
    assert_eq!(read_messages(&mut client).await, expected);

    drop(client);
    task.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_greeting_can_be_omitted() {
    let Session {
        mut client, kubelet, ..
    } = session(Channels {
        omits_greeting: true,
        ..PIPES
    });

    let (streams, _kubelet) = accept(kubelet, 4).await;
    exit(&streams, "0").await;

    assert_eq!(read_messages(&mut client).await, [b"\x030"]);
}

#[tokio::test(start_paused = true)]
async fn a_terminal_has_sizes_instead_of_stderr() {
    let Session {
        mut client, kubelet, ..
    } = session(Channels { tty: true, ..PIPES });
    let (mut streams, _kubelet) = accept(kubelet, 4).await;

    assert_eq!(
        Vec::from_iter(streams.keys()),
        ["error", "resize", "stdin", "stdout"]
    );

    send(&mut client, b"\x04{\"Width\":80,\"Height\":24}").await;
    let size = streams.get_mut("resize").unwrap().input.recv().await.unwrap();
    assert_eq!(size, r#"{"Width":80,"Height":24}"#);
}

#[tokio::test(start_paused = true)]
async fn each_direction_waits_for_its_receiver() {
    let Session {
        mut client,
        kubelet,
        task,
    } = session(PIPES);
    let (streams, kubelet) = accept(kubelet, 4).await;
    let chunk = vec![0; CHUNK_MAX];

    let mut sent = 0;
    while timeout(HOUR, send(&mut client, &chunk)).await.is_ok() {
        sent += 1;
        assert!(sent < 30, "input is buffered without a limit");
    }

    let mut sent = 0;
    while let Ok(result) = timeout(HOUR, streams["stdout"].output.send(chunk.clone())).await {
        result.unwrap();
        sent += 1;
        assert!(sent < 30, "output is buffered without a limit");
    }

    // The session notices a disconnected client although both directions are blocked.
    drop(client);
    timeout(HOUR, task).await.unwrap().unwrap();
    timeout(HOUR, kubelet).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn input_arrives_although_its_client_has_closed_the_connection() {
    let Session {
        mut client,
        kubelet,
        task,
    } = session(PIPES);

    sleep(Duration::from_secs(1)).await;
    send(&mut client, b"\0last words").await;
    client.write_all(&masked_frame(Frame::Close, &[])).await.unwrap();
    sleep(Duration::from_secs(1)).await;

    let (mut streams, _kubelet) = accept(kubelet, 4).await;
    assert_eq!(read_to_end(&mut streams, "stdin").await, b"last words");

    task.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_idle_session_stays_open() {
    let Session {
        mut client, kubelet, ..
    } = session(PIPES);
    let (streams, _kubelet) = accept(kubelet, 4).await;

    let program = async {
        sleep(HOUR).await;
        exit(&streams, SUCCESS).await;
    };
    let (messages, ()) = tokio::join!(read_messages(&mut client), program);

    assert_eq!(messages[1][1..], *SUCCESS.as_bytes());
}

#[tokio::test(start_paused = true)]
async fn failures_of_the_kubelet_are_reported() {
    let Session {
        mut client,
        kubelet: _kubelet,
        ..
    } = session(PIPES);

    assert!(
        read_failure(&mut client)
            .await
            .contains("did not accept the streams")
    );

    let Session {
        mut client, kubelet, ..
    } = session(PIPES);
    let (_streams, kubelet) = accept(kubelet, 4).await;
    kubelet.abort();

    assert!(read_failure(&mut client).await.contains("without an exit status"));

    let Session {
        mut client,
        mut kubelet,
        ..
    } = session(PIPES);

    for (index, stream) in [1, 3, 5, 7].into_iter().enumerate() {
        let reply = spdy::frames::reply(stream, index == 0);
        kubelet.write_all(&reply).await.unwrap();
    }

    assert!(read_failure(&mut client).await.contains("has not responded"));

    let Session {
        mut client, kubelet, ..
    } = session(PIPES);
    let (streams, _kubelet) = accept(kubelet, 4).await;
    streams["error"].output.send(vec![b' '; 1 << 20]).await.unwrap();

    assert!(
        read_failure(&mut client)
            .await
            .contains("exit status of more than")
    );
}

#[tokio::test(start_paused = true)]
async fn port_forwarding_relays_the_content_of_messages() {
    let (mut client, downstream) = duplex(1 << 10);
    let (upstream, mut kubelet) = duplex(1 << 10);
    let task = tokio::spawn(port_forward(downstream, upstream));

    client.write_all(&masked_frame(Frame::Ping, b"?")).await.unwrap();
    let mut pong = [0; 3];
    client.read_exact(&mut pong).await.unwrap();
    assert_eq!(&pong, b"\x8a\x01?");

    send(&mut client, b"\xffab").await;
    let mut request = [0; 3];
    kubelet.read_exact(&mut request).await.unwrap();
    assert_eq!(&request, b"\xffab");

    kubelet.write_all(b"last").await.unwrap();
    drop(kubelet);
    assert_eq!(read_messages(&mut client).await, [b"last"]);

    drop(client);
    task.await.unwrap();
}

//! Requests that are refused before their body has arrived, and requests with long headers.

use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::harness::{TestServer, read_until, text};

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_survives_a_refusal_before_the_body() {
    let server = TestServer::start().await;
    let mut stream = TcpStream::connect(server.plain_url.trim_start_matches("http://"))
        .await
        .unwrap();
    for _ in 0..3 {
        let head = "POST /api/v1/namespaces/default HTTP/1.1\r\nhost: x\r\ncontent-length: 100000\r\n\r\n";
        stream.write_all(head.as_bytes()).await.unwrap();
        let response = read_until(&mut stream, "MethodNotAllowed").await;
        assert!(response.starts_with("HTTP/1.1 405"), "{response}");
        stream.write_all(&[b' '; 100_000]).await.unwrap();
    }

    stream
        .write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n")
        .await
        .unwrap();
    let response = read_until(&mut stream, "\r\n\r\nok").await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");

    server.stop().await;
}

/// The response and its code as curl prints them, or curl's error.
async fn curl(server: &TestServer, path: &str, options: &[&str]) -> String {
    let output = Command::new("curl")
        .args(["-sSk", "-w", " %{http_code}"])
        .args(options)
        .arg(format!("{}{path}", server.url))
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(Duration::from_secs(120), output)
        .await
        .expect("curl ends")
        .unwrap();
    text(&output.stderr) + &text(&output.stdout)
}

/// Selectors with many values make long URLs.
#[tokio::test(flavor = "multi_thread")]
async fn long_urls_are_accepted() {
    let server = TestServer::start().await;
    let names: Vec<String> = (0..4000).map(|number| format!("name-{number}")).collect();
    let path = format!(
        "/api/v1/namespaces?labelSelector=app%20in%20({})",
        names.join(",")
    );
    assert!(path.len() > 30_000, "{}", path.len());

    for version in ["--http1.1", "--http2"] {
        let output = curl(&server, &path, &[version]).await;
        assert!(output.ends_with(" 401"), "{version}: {output}");
    }

    server.stop().await;
}

/// curl sends headers and body separately, and loses a response if its stream is reset right after it.
#[tokio::test(flavor = "multi_thread")]
async fn curl_receives_early_refusals() {
    let server = TestServer::start().await;
    let body = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(body.path(), vec![b' '; 4 << 20]).unwrap();
    let short = "{}".to_string();
    let long = format!("@{}", body.path().display());

    for (path, data) in [
        ("/api/v1/namespaces", &short),
        ("/api/v1/namespaces", &long),
        ("/svcnet/v1/join", &long),
        ("/nope", &short),
    ] {
        for version in ["--http1.1", "--http2"] {
            let output = curl(&server, path, &[version, "-X", "POST", "--data-binary", data]).await;
            assert!(output.ends_with(" 401"), "{version} {path} with {data}: {output}");
        }
    }

    server.stop().await;
}

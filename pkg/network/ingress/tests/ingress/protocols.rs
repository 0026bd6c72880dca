//! Protocols on both sides: framing, TLS, HTTP/2, gRPC, upgrades, the PROXY protocol.

use std::convert::Infallible;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;

use crate::cluster::{ROOT, prefix, ready};
use crate::outcome::{redirect_to, served_by};
use crate::world::{C, World, issue_certificate, ok, pod, read_until, world};

fn padded(name: &str, length: usize) -> String {
    format!("{name}{}", "a".repeat(length))
}

#[test]
fn requests_that_two_servers_could_read_differently_are_refused() {
    world(|w| {
        w.serve(&[]);
        let many = "X: a\r\n".repeat(1000);
        let mut failures = Vec::new();

        for (line, header, expected) in [
            ("GET / HTTP/1.1", "Content-Length: 1\r\nContent-Length: 2", 400),
            ("GET / HTTP/1.1", "Content-Length: +1", 400),
            ("GET / HTTP/1.1", "Transfer-Encoding: gzip", 501),
            ("GET / HTTP/1.1", "Transfer-Encoding: chunked, identity", 501),
            ("GET / HTTP/1.0", "Transfer-Encoding: chunked", 400),
            ("GET / HTTP/1.1", "Host: x.test", 400),
            ("GET / HTTP/1.1", "X : a", 400),
            ("GET / HTTP/1.1", "X: a\r\n b", 400),
            ("GET / HTTP/1.1", "X: a\0b", 400),
            ("GET / HTTP/1.1", &padded("X: ", 70_000), 431),
            ("GET / HTTP/1.1", many.trim_end(), 431),
            (&format!("{} HTTP/1.1", padded("GET /", 9000)), "X: a", 414),
            ("CONNECT w.test:80 HTTP/1.1", "X: a", 405),
        ] {
            let response = w.raw(&format!("{line}\r\nHost: w.test\r\n{header}\r\n\r\n"));
            if response.status != expected {
                failures.push(format!(
                    "{line:.30} {header:.50}: {}, not {expected}",
                    response.status
                ));
            }
        }

        assert!(failures.is_empty(), "{failures:#?}");
        assert_eq!(w.raw("GET / HTTP/1.1\r\n\r\n").status, 400, "no host");

        let both = "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n";
        assert_eq!(w.send("POST /", both).status, 400);

        let invalid = "Transfer-Encoding: chunked\r\n\r\n2\nhi\r\n0\r\n";
        assert_eq!(w.send("POST /", invalid).status, 400);
    });
}

#[test]
fn generated_responses_over_http2_have_no_forbidden_content() {
    world(|w| {
        w.serve(&[]);
        for (url, status) in [("https://unknown.test/", 404), ("https://w.test/%00", 400)] {
            let length = w.curl(&["--http2", url]).len();
            let head = w.curl(&["--http2", "--head", url]);

            assert!(head.starts_with(&format!("HTTP/2 {status}")), "{head}");
            assert!(head.contains(&format!("content-length: {length}\r\n")), "{head}");
            assert!(!head.contains("curl:"), "{head}");
        }

        w.serve(&[("configuration-snippet", "return 204;")]);
        let response = w.curl(&["--http2", "-i", "https://w.test/"]);
        assert!(response.starts_with("HTTP/2 204"), "{response}");
        assert!(response.ends_with("\r\n\r\n"), "{response}");
    });
}

#[test]
fn an_http2_client_gets_an_early_response_while_it_uploads() {
    world(|w| {
        w.serve(&[("proxy-body-size", "1m")]);
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(5_000_000).unwrap();
        let data = format!("@{}", file.path().display());

        for (url, status) in [("https://w.test/", 413), ("https://unknown.test/", 404)] {
            let response = w.curl(&["--http2", "-i", "--data-binary", &data, url]);
            assert!(response.starts_with(&format!("HTTP/2 {status}")), "{response}");
            assert!(!response.contains("curl:"), "{response}");
        }
    });
}

fn certificate_subject(w: &World) -> String {
    let output = w.curl(&["-v", "https://w.test/", "-o", "/dev/null"]);
    output
        .lines()
        .find_map(|line| line.split_once("subject: "))
        .map(|(_, subject)| subject.to_string())
        .unwrap_or(output)
}

fn serve_with_certificate(w: &mut World, name: &str) {
    let mut params = rcgen::CertificateParams::new(["w.test".to_string()]).unwrap();
    params.distinguished_name.push(rcgen::DnType::CommonName, name);
    let key = rcgen::KeyPair::generate().unwrap();
    let pem = params.self_signed(&key).unwrap().pem();
    w.cluster
        .secret(name, &[("tls.crt", &pem), ("tls.key", &key.serialize_pem())]);

    let tls = json!({"tls": [{"hosts": ["w.test"], "secretName": name}]});
    w.cluster.ingress_with("w", &[], ROOT, tls);
    w.apply();
}

#[test]
fn certificates_are_chosen_by_name_and_renewed_at_once() {
    world(|w| {
        w.serve(&[]);
        assert_eq!(certificate_subject(w), "CN=svcnet ingress default certificate");

        serve_with_certificate(w, "one");
        assert_eq!(certificate_subject(w), "CN=one");

        serve_with_certificate(w, "two");
        assert_eq!(certificate_subject(w), "CN=two");

        let redirected = w.get("/x?y=1");
        assert_eq!(redirected.status, 308);
        assert_eq!(redirected.header("location"), Some("https://w.test/x?y=1"));

        let body = w.curl(&["--http2", "-i", "https://w.test/x"]);
        assert!(body.starts_with("HTTP/2 200"), "{body}");
        assert!(body.contains("max-age=31536000; includeSubDomains"), "{body}");
        assert!(body.contains("\nx-forwarded-proto: https\n"), "{body}");
        assert!(body.contains("\nhost: w.test\n"), "{body}");
        assert!(
            w.curl(&["--http1.1", "https://w.test/x"])
                .starts_with("a\nGET /x HTTP/1.1\n")
        );
    });
}

#[test]
fn a_wildcard_ingress_gives_tls_to_the_hosts_of_other_ingresses() {
    world(|w| {
        let issued = issue_certificate("*.shops.test");
        w.cluster.secret(
            "shops",
            &[("tls.crt", &issued.certificate), ("tls.key", &issued.key)],
        );
        let tls = json!({"tls": [{"hosts": ["*.shops.test"], "secretName": "shops"}]});
        w.cluster
            .ingress_with("all", &[], &[prefix("*.shops.test", "/", "a")], tls);
        w.cluster.ingress(
            "hats",
            &[],
            &[
                prefix("hats.shops.test", "/", "a"),
                prefix("a.b.shops.test", "/", "a"),
            ],
        );
        w.cluster.ingress(
            "plain",
            &[("ssl-redirect", "false")],
            &[prefix("plain.shops.test", "/", "a")],
        );
        w.apply();

        assert_eq!(
            w.cluster.get("http://hats.shops.test/"),
            redirect_to(308, "https://hats.shops.test/")
        );
        assert_eq!(w.cluster.get("http://a.b.shops.test/"), served_by("a"));
        assert_eq!(w.cluster.get("http://plain.shops.test/"), served_by("a"));
        assert!(
            w.curl(&["-i", "https://hats.shops.test/"])
                .contains("strict-transport-security")
        );

        // curl and rustls remove a trailing dot from the server name.
        let output = std::process::Command::new("openssl")
            .args([
                "s_client",
                "-servername",
                "hats.shops.test.",
                "-connect",
                &w.https.to_string(),
            ])
            .stdin(std::process::Stdio::null())
            .output();
        let output = String::from_utf8(output.unwrap().stdout).unwrap();
        assert!(output.contains(&issued.certificate), "{output}");
    });
}

#[test]
fn a_handshake_uses_the_key_share_that_the_client_has_sent() {
    world(|w| {
        w.serve(&[]);
        for (groups, expected) in [("X25519:P-256:P-384", "X25519"), ("P-384", "secp384r1")] {
            let output = std::process::Command::new("openssl")
                .args([
                    "s_client",
                    "-msg",
                    "-groups",
                    groups,
                    "-connect",
                    &w.https.to_string(),
                ])
                .stdin(std::process::Stdio::null())
                .output();
            let output = String::from_utf8(output.unwrap().stdout).unwrap();
            assert_eq!(output.matches("ClientHello").count(), 1, "{output}");
            let key = output.lines().find(|line| line.contains("Temp Key"));
            assert!(key.is_some_and(|line| line.contains(expected)), "{output}");
        }
    });
}

#[test]
fn http_2_needs_no_tls() {
    world(|w| {
        w.serve(&[]);
        let body = w.curl(&["--http2-prior-knowledge", "-i", "-d", "hello", "http://w.test/x"]);
        assert!(body.starts_with("HTTP/2 200"), "{body}");
        assert!(body.ends_with("\nhello"), "{body}");
    });
}

fn open_websocket(w: &World) -> TcpStream {
    let mut stream = w.connect();
    let upgrade = "Connection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n";
    let request = format!("GET / HTTP/1.1\r\nHost: w.test\r\n{upgrade}\r\n");
    stream.write_all(request.as_bytes()).unwrap();

    let head = read_until(&mut stream, "\r\n\r\n");
    assert!(head.starts_with("HTTP/1.1 101 "), "{head}");

    stream
}

#[test]
fn upgraded_connections_are_relayed_and_outlive_their_ingress() {
    world(|w| {
        let listener = std::net::TcpListener::bind(C).unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                std::thread::spawn(|| switch_and_echo(stream.unwrap()));
            }
        });
        w.cluster.endpoints("a", "http", &[ready("10.244.0.3")]);
        w.serve(&[]);

        let mut stream = open_websocket(w);
        w.cluster
            .ingress("w", &[("proxy-read-timeout", "1")], &[prefix("v.test", "/", "a")]);
        w.apply();

        let mut echoed = [0; 5];
        stream.write_all(b"hello").unwrap();
        stream.read_exact(&mut echoed).unwrap();
        assert_eq!(&echoed, b"hello");

        w.serve(&[("proxy-read-timeout", "1")]);
        assert_eq!(
            open_websocket(w).read(&mut echoed).unwrap(),
            0,
            "closed after a second of silence"
        );

        stream.write_all(b"still").unwrap();
        stream.read_exact(&mut echoed).unwrap();
        w.policy.deny(C);
        assert_eq!(stream.read(&mut echoed).unwrap(), 0, "closed by a NetworkPolicy");
    });
}

#[test]
fn grpc_streams_arrive_with_their_trailers() {
    world(|w| {
        let listener = std::net::TcpListener::bind(C).unwrap();
        std::thread::spawn(move || serve_grpc(listener));
        w.cluster.endpoints("a", "http", &[ready("10.244.0.3")]);
        w.serve(&[("backend-protocol", "GRPC")]);
        let arguments = ["-v", "-H", "TE: trailers", "-d", "message"];

        for url in [
            &["--http2-prior-knowledge", "http://w.test/s/m"][..],
            &["https://w.test/s/m"],
        ] {
            let output = w.curl(&[&arguments, url].concat());
            assert_eq!(
                output.matches("POST /s/m trailers message;").count(),
                100,
                "{output}"
            );
            assert!(output.contains("< grpc-status: 0"), "{output}");
        }
    });
}

/// Responds to each request with 100 messages and trailers.
pub(crate) fn serve_grpc(listener: std::net::TcpListener) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();

    let service = service_fn(async |request: http::Request<Incoming>| {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let te = head.headers["te"].to_str().unwrap();
        let message = format!(
            "{} {} {te} {};",
            head.method,
            head.uri.path(),
            String::from_utf8_lossy(&body)
        );

        let trailers = [("grpc-status".parse().unwrap(), "0".parse().unwrap())]
            .into_iter()
            .collect();
        let messages = (0..100).map(move |_| Frame::data(Bytes::from(message.clone())));
        let frames = messages
            .chain([Frame::trailers(trailers)])
            .map(Ok::<_, Infallible>);
        Ok::<_, hyper::Error>(http::Response::new(StreamBody::new(futures::stream::iter(
            frames,
        ))))
    });

    runtime.block_on(async {
        listener.set_nonblocking(true).unwrap();
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
        }
    });
}

#[test]
fn the_proxy_protocol_names_the_client() {
    world(|w| {
        w.cluster.view.defaults.use_proxy_protocol = true;
        w.serve(&[("whitelist-source-range", "192.0.2.1")]);
        let get = "GET / HTTP/1.1\r\nHost: w.test\r\nConnection: close\r\n\r\n";
        let response = w.raw(&format!("PROXY TCP4 192.0.2.1 10.0.0.1 5 80\r\n{get}"));

        assert!(response.body.contains("\nx-real-ip: 192.0.2.1\n"), "{response:?}");
        assert_eq!(
            w.raw(&format!("PROXY TCP4 192.0.2.2 10.0.0.1 5 80\r\n{get}"))
                .status,
            403
        );
        assert_eq!(w.raw(get).status, 0, "closed without a response");
    });
}

#[test]
fn backends_may_use_tls_with_any_certificate() {
    world(|w| {
        // The ingress itself is the backend, behind the name that it chooses by SNI and path.
        let port = w.https.port();
        w.cluster.service("tls", json!({"ports": [{"port": port}]}));
        w.cluster.endpoints_at("tls", "", port, &[ready("127.0.0.1")]);
        let backend = format!("tls:{port}");
        let annotations = [("backend-protocol", "HTTPS"), ("upstream-vhost", "inner.test")];
        w.cluster
            .ingress("w", &annotations, &[prefix("w.test", "/", &backend)]);
        w.cluster.ingress("inner", &[], &[prefix("inner.test", "/", "a")]);
        w.apply();

        let response = w.get("/");
        assert!(response.body.starts_with("a\n"), "{response:?}");
        assert!(
            response.body.contains("\nx-forwarded-proto: https\n"),
            "{response:?}"
        );
    });
}

#[test]
fn certificates_of_backends_are_verified_if_asked_for() {
    world(|w| {
        // The ingress itself is the backend, as inner.test.
        let port = w.https.port();
        let inner = issue_certificate("inner.test");
        let other = issue_certificate("other.test");
        w.cluster.secret(
            "inner",
            &[("tls.crt", &inner.certificate), ("tls.key", &inner.key)],
        );
        w.cluster.secret("good", &[("ca.crt", &inner.authority)]);
        w.cluster.secret("bad", &[("ca.crt", &other.authority)]);
        w.cluster.secret("empty", &[]);

        w.cluster.service("tls", json!({"ports": [{"port": port}]}));
        w.cluster.endpoints_at("tls", "", port, &[ready("127.0.0.1")]);
        let tls = json!({"tls": [{"hosts": ["inner.test"], "secretName": "inner"}]});
        w.cluster
            .ingress_with("inner", &[], &[prefix("inner.test", "/", "a")], tls);

        let backend = format!("tls:{port}");
        for (secret, status) in [
            ("good", 200),
            ("default/good", 200),
            ("bad", 502),
            ("empty", 503),
            ("absent", 503),
            ("other/good", 503),
        ] {
            let annotations = [
                ("backend-protocol", "HTTPS"),
                ("upstream-vhost", "inner.test"),
                ("proxy-ssl-name", "inner.test"),
                ("proxy-ssl-verify", "on"),
                ("proxy-ssl-secret", secret),
            ];
            w.cluster
                .ingress("w", &annotations, &[prefix("w.test", "/", &backend)]);
            w.apply();

            assert_eq!(w.get("/").status, status, "{secret}");
        }
    });
}

#[test]
fn requests_complete_after_shutdown() {
    world(|w| {
        pod(C, |_| {
            std::thread::sleep(Duration::from_secs(1));
            ok("done")
        });

        w.cluster.endpoints("a", "http", &[ready("10.244.0.3")]);
        w.serve(&[]);

        let mut stream = w.connect();
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: w.test\r\n\r\n")
            .unwrap();
        std::thread::sleep(Duration::from_millis(300));

        w.server.shutdown();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.ends_with("done"), "{response}");
        assert!(
            response.to_ascii_lowercase().contains("connection: close"),
            "{response}"
        );
        assert!(std::net::TcpStream::connect(w.http).is_err());
    });
}

pub(crate) fn switch_and_echo(mut stream: TcpStream) {
    let mut buffer = [0; 4096];
    let length = stream.read(&mut buffer).unwrap();
    let head = String::from_utf8_lossy(&buffer[..length]).to_ascii_lowercase();
    assert!(head.contains("\r\nconnection: upgrade\r\n"), "{head}");
    assert!(head.contains("\r\nupgrade: websocket\r\n"), "{head}");

    stream
        .write_all(b"HTTP/1.1 101 X\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
        .unwrap();
    while let Ok(length @ 1..) = stream.read(&mut buffer) {
        stream.write_all(&buffer[..length]).unwrap();
    }
}

/// The first message of a TLS client.
fn client_hello(host: &str) -> Vec<u8> {
    let provider = svcnet_tls::ring_provider();
    let config = rustls::ClientConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let host = host.to_string().try_into().unwrap();
    let mut client = rustls::ClientConnection::new(config.into(), host).unwrap();
    let mut hello = Vec::new();
    client.write_tls(&mut hello).unwrap();
    hello
}

#[test]
fn tls_connections_pass_through_to_their_backend() {
    world(|w| {
        let listener = std::net::TcpListener::bind(C).unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let stream = stream.unwrap();
                std::thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
            }
        });

        w.cluster.service("tls", json!({"ports": [{"port": 443}]}));
        w.cluster.endpoints("tls", "", &[ready("10.244.0.3")]);
        w.cluster.view.defaults.ssl_passthrough = true;
        let passthrough = [("ssl-passthrough", "true")];
        w.cluster
            .ingress("passing", &passthrough, &[prefix("w.test", "/", "tls:443")]);
        w.cluster.ingress("other", &[], &[prefix("v.test", "/", "a")]);
        w.apply();

        let hello = client_hello("W.test");
        let mut stream = TcpStream::connect(w.https).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let (first, rest) = hello.split_at(50);
        stream.write_all(first).unwrap();
        std::thread::sleep(Duration::from_millis(20));
        stream.write_all(rest).unwrap();

        let mut echoed = vec![0; hello.len()];
        stream.read_exact(&mut echoed).unwrap();
        assert_eq!(echoed, hello, "the backend got what the client sent");
        assert!(
            w.curl(&["https://v.test/"]).starts_with("a\n"),
            "others are terminated"
        );

        w.policy.deny(C);
        assert_eq!(stream.read(&mut echoed).unwrap(), 0, "closed by a NetworkPolicy");
    });
}

#[test]
fn unusual_requests_that_nginx_accepts_are_forwarded() {
    world(|w| {
        w.serve(&[]);
        let body = w.send("GET /<a>?q={\"b\":%31}", &"X: a\r\n".repeat(998)).body;
        assert!(body.contains("GET /%3Ca%3E?q={%22b%22:%31} "), "{body:.200}");
        assert_eq!(body.lines().filter(|line| *line == "x: a").count(), 998);
    });
}

//! The ExternalAuth filter with a service that speaks Envoy's ext_authz protocol. Messages are built from the
//! field numbers in Envoy's `.proto` files, independently of the ingress's types.

use std::convert::Infallible;
use std::sync::mpsc::{Receiver, Sender, channel};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::encoding::{WireType, encode_key, encode_varint};

use super::external_auth::{send, values};
use super::site::{Site, site};
use crate::world::C;

/// The `google.rpc.Status` UNAUTHENTICATED.
const UNAUTHENTICATED: &[u8] = b"\x08\x10";

/// Encodes a field that contains a message or a string.
fn field(number: u32, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut encoded = Vec::new();
    encode_key(number, WireType::LengthDelimited, &mut encoded);
    encode_varint(content.as_ref().len() as u64, &mut encoded);
    encoded.extend_from_slice(content.as_ref());
    encoded
}

fn entry(key: &str, value: &str) -> Vec<u8> {
    [field(1, key), field(2, value)].concat()
}

/// Encodes a field that contains a `HeaderValueOption`.
fn header(number: u32, name: &str, value: &str) -> Vec<u8> {
    field(number, field(1, entry(name, value)))
}

fn contains(message: &[u8], part: &[u8]) -> bool {
    message.windows(part.len()).any(|window| window == part)
}

/// The `CheckResponse` for a request, by its path.
fn decide(request: &[u8]) -> Vec<u8> {
    if contains(request, &field(4, "/allowed?token=1&x=2")) {
        let changes = [
            header(2, "Remote-User", "ann"),
            field(5, "authorization"),
            header(6, "set-cookie", "s=2"),
            field(7, entry("user", "ann")),
            field(8, "token"),
        ];
        [field(1, ""), field(3, changes.concat())].concat()
    } else if contains(request, &field(4, "/login")) {
        let found = field(1, b"\x08\xae\x02");
        let denial = [found, header(2, "location", "/sso"), field(3, "sign in")];
        [field(1, UNAUTHENTICATED), field(2, denial.concat())].concat()
    } else if contains(request, &field(4, "/invalid")) {
        field(3, header(2, "x", "a\r\nb"))
    } else if contains(request, &field(4, "/empty")) {
        Vec::new()
    } else {
        field(1, UNAUTHENTICATED)
    }
}

async fn respond(
    request: http::Request<Incoming>,
    requests: Sender<Bytes>,
) -> Result<http::Response<impl hyper::body::Body<Data = Bytes, Error = Infallible>>, hyper::Error> {
    assert_eq!(request.uri().path(), "/envoy.service.auth.v3.Authorization/Check");
    let request = request.into_body().collect().await?.to_bytes();

    let message = decide(&request);
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let frame = [&[0][..], &length, &message].concat();

    let has_failed = contains(&request, &field(4, "/unavailable"));
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from(if has_failed { 14 } else { 0 }));
    _ = requests.send(request);

    let body = Full::new(Bytes::from(frame)).with_trailers(std::future::ready(Some(Ok(trailers))));
    Ok(http::Response::new(body))
}

/// Starts the service, and returns the `CheckRequest`s that it receives.
fn auth_service() -> Receiver<Bytes> {
    let listener = std::net::TcpListener::bind(C).unwrap();
    listener.set_nonblocking(true).unwrap();
    let (sender, requests) = channel();

    let serving = async move {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        while let Ok((stream, _)) = listener.accept().await {
            let sender = sender.clone();
            let service = service_fn(move |request| respond(request, sender.clone()));
            let builder = http2::Builder::new(TokioExecutor::new());
            tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
        }
    };
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(serving);
    });
    requests
}

fn protect(s: &mut Site<'_>, config: &str) {
    s.service("c", C);
    let auth = format!("protocol: GRPC, backendRef: {{name: c, port: 80}}, {config}");
    let filter = format!("{{type: ExternalAuth, externalAuth: {{{auth}}}}}");
    s.apply(
        "HTTPRoute r",
        &format!("rules: [{{filters: [{filter}], backendRefs: [{{name: a, port: 80}}]}}]"),
    );
}

#[test]
fn the_service_decides_and_changes_the_request() {
    site(|s| {
        let _requests = auth_service();
        protect(s, "grpc: {}");

        let headers = "Remote-User: root\r\nAuthorization: Bearer 1\r\n";
        let allowed = send(s, "GET /allowed?token=1&x=2", headers, "");
        assert!(
            allowed.body.starts_with("a\nGET /allowed?x=2&user=ann "),
            "{allowed:?}"
        );
        assert_eq!(values(&allowed.body, "remote-user"), ["ann"]);
        assert!(values(&allowed.body, "authorization").is_empty());
        assert_eq!(allowed.header("set-cookie"), Some("s=2"));

        let login = send(s, "GET /login", "", "");
        assert_eq!(login.status, 302);
        assert_eq!(login.header("location"), Some("/sso"));
        assert_eq!(login.body, "sign in");

        for (path, status) in [
            ("/other", 403),
            ("/empty", 500),
            ("/invalid", 500),
            ("/unavailable", 500),
        ] {
            assert_eq!(s.send("g:80", path).status, status, "{path}");
        }
    });
}

#[test]
fn the_service_receives_the_allowed_headers_and_the_body() {
    site(|s| {
        let requests = auth_service();
        let headers = "Cookie: a=1\r\nCookie: b=2\r\nX-Other: 1\r\nContent-Length: 4\r\n";
        let cookie = field(3, entry("cookie", "a=1; b=2"));
        let other = field(3, entry("x-other", "1"));
        let body = field(11, "text");

        protect(s, "grpc: {}");
        assert_eq!(send(s, "POST /", headers, "text").status, 403);
        let request = requests.try_recv().unwrap();
        for part in [
            &cookie,
            &other,
            &field(2, "POST"),
            &field(5, "w.test"),
            &field(2, "127.0.0.1"),
        ] {
            assert!(contains(&request, part), "{part:?} in {request:?}");
        }
        assert!(!contains(&request, &body));

        protect(s, "grpc: {allowedHeaders: [Cookie]}, forwardBody: {maxSize: 4}");
        assert_eq!(send(s, "POST /", headers, "text").status, 403);
        let request = requests.try_recv().unwrap();
        assert!(
            contains(&request, &cookie) && contains(&request, &body),
            "{request:?}"
        );
        assert!(!contains(&request, &other));
    });
}

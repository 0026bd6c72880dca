//! The WebSocket upgrade request and its response.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{CONNECTION, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use ring::digest;

const KEY: HeaderName = HeaderName::from_static("sec-websocket-key");
const ACCEPT: HeaderName = HeaderName::from_static("sec-websocket-accept");
const PROTOCOL: HeaderName = HeaderName::from_static("sec-websocket-protocol");
const VERSION: HeaderName = HeaderName::from_static("sec-websocket-version");
/// Appended to the key before it is hashed (section 1.3).
const GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// A valid request for a WebSocket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Handshake {
    /// The subprotocols that the client offers, the preferred one first.
    pub protocols: Vec<String>,
    accept: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    #[error("Sec-WebSocket-Version must be 13")]
    Version,
    #[error("Sec-WebSocket-Key is missing")]
    Key,
}

/// Parses the handshake of a request; `None` if it is not a WebSocket upgrade.
pub fn handshake(method: &Method, headers: &HeaderMap) -> Result<Option<Handshake>, HandshakeError> {
    if method != Method::GET
        || !has_token(headers, &UPGRADE, "websocket")
        || !has_token(headers, &CONNECTION, "upgrade")
    {
        return Ok(None);
    }
    if header_tokens(headers, &VERSION).next() != Some("13") {
        return Err(HandshakeError::Version);
    }

    let key = header_tokens(headers, &KEY).next().ok_or(HandshakeError::Key)?;
    let hash = digest::digest(
        &digest::SHA1_FOR_LEGACY_USE_ONLY,
        format!("{key}{GUID}").as_bytes(),
    );

    Ok(Some(Handshake {
        protocols: header_tokens(headers, &PROTOCOL).map(str::to_string).collect(),
        accept: STANDARD.encode(hash),
    }))
}

/// Returns the headers of a client's upgrade request with this subprotocol.
pub fn request_headers(protocol: &str) -> HeaderMap {
    let key = STANDARD.encode(rand::random::<[u8; 16]>());
    let headers = [
        (UPGRADE, "websocket"),
        (CONNECTION, "Upgrade"),
        (VERSION, "13"),
        (KEY, &key),
        (PROTOCOL, protocol),
    ];

    headers
        .into_iter()
        .filter_map(|(name, text)| Some((name, HeaderValue::from_bytes(text.as_bytes()).ok()?)))
        .collect()
}

/// Returns the elements of a comma-separated header.
fn header_tokens<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a str> {
    headers
        .get_all(name)
        .into_iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .filter(|token| !token.is_empty())
}

fn has_token(headers: &HeaderMap, name: &HeaderName, expected: &str) -> bool {
    header_tokens(headers, name).any(|token| token.eq_ignore_ascii_case(expected))
}

impl Handshake {
    /// The headers of the response, whose status is 101.
    pub fn accept(&self, protocol: Option<&str>) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));

        if let Ok(accept) = HeaderValue::from_bytes(self.accept.as_bytes()) {
            headers.insert(ACCEPT, accept);
        }
        if let Some(Ok(protocol)) = protocol.map(|name| HeaderValue::from_bytes(name.as_bytes())) {
            headers.insert(PROTOCOL, protocol);
        }
        headers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> HeaderMap {
        let headers = [
            ("connection", "keep-alive, Upgrade"),
            ("upgrade", "WebSocket"),
            ("sec-websocket-version", "13"),
            ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
            ("sec-websocket-protocol", "a, b"),
        ];
        let headers =
            headers.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        headers.into_iter().collect()
    }

    #[test]
    fn a_handshake_is_answered_as_in_the_rfc() {
        let parsed = handshake(&Method::GET, &request()).unwrap().unwrap();
        assert_eq!(parsed.protocols, ["a", "b"]);

        let response = parsed.accept(Some("b"));
        assert_eq!(response[ACCEPT], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        assert_eq!(response[PROTOCOL], "b");
        assert!(!parsed.accept(None).contains_key(PROTOCOL));
    }

    fn handshake_without(name: HeaderName) -> Result<Option<Handshake>, HandshakeError> {
        let mut headers = request();
        headers.remove(name);
        handshake(&Method::GET, &headers)
    }

    #[test]
    fn other_requests_are_not_handshakes_and_incomplete_ones_are_refused() {
        assert_eq!(handshake(&Method::POST, &request()), Ok(None));
        assert_eq!(handshake(&Method::GET, &HeaderMap::new()), Ok(None));
        assert_eq!(handshake_without(VERSION), Err(HandshakeError::Version));
        assert_eq!(handshake_without(KEY), Err(HandshakeError::Key));
    }
}

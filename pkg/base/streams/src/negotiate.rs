//! Chooses the protocol of an upgraded connection.

use http::header::{CONNECTION, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Request};

const SPDY: &str = "SPDY/3.1";
const SPDY_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");

/// The protocols that a server supports over each transport.
#[derive(Debug, Clone, Copy)]
pub struct Protocols {
    websocket: &'static [&'static str],
    spdy: &'static [&'static str],
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Negotiated {
    /// The headers of the response that switches protocols.
    pub headers: HeaderMap,
    pub is_websocket: bool,
    /// `None` if the client offers none.
    pub protocol: Option<&'static str>,
}

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NegotiationError {
    #[error(transparent)]
    Handshake(#[from] svcnet_websocket::HandshakeError),
    #[error("this request requires a connection upgrade to WebSocket or SPDY/3.1")]
    NoUpgrade,
    #[error("unable to negotiate protocol: client supports {offered}, server accepts {supported}")]
    NoCommonProtocol { offered: String, supported: String },
}

impl Protocols {
    pub const fn new(websocket: &'static [&'static str], spdy: &'static [&'static str]) -> Self {
        Self { websocket, spdy }
    }
}

/// Negotiates a protocol that both sides support. kubectl tries another one after any error.
pub fn negotiate<B>(request: &Request<B>, supported: Protocols) -> Result<Negotiated, NegotiationError> {
    let headers = request.headers();
    if let Some(handshake) = svcnet_websocket::handshake(request.method(), headers)? {
        let offered: Vec<&str> = handshake.protocols.iter().map(String::as_str).collect();
        let protocol = choose(&offered, supported.websocket)?;
        return Ok(Negotiated {
            headers: handshake.accept(protocol),
            is_websocket: true,
            protocol,
        });
    }

    let upgrade = headers.get(UPGRADE).and_then(|value| value.to_str().ok());
    if !upgrade.is_some_and(|protocol| protocol.eq_ignore_ascii_case(SPDY)) {
        return Err(NegotiationError::NoUpgrade);
    }

    let offered: Vec<&str> = headers
        .get_all(SPDY_PROTOCOL)
        .into_iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .collect();
    let protocol = choose(&offered, supported.spdy)?;

    let mut headers = HeaderMap::new();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static(SPDY));
    if let Some(protocol) = protocol {
        headers.insert(SPDY_PROTOCOL, HeaderValue::from_static(protocol));
    }

    Ok(Negotiated {
        headers,
        is_websocket: false,
        protocol,
    })
}

/// The client's first protocol that the server supports. `None` if the client offers none.
fn choose(offered: &[&str], supported: &[&'static str]) -> Result<Option<&'static str>, NegotiationError> {
    let common = offered
        .iter()
        .find_map(|name| supported.iter().find(|known| *known == name));
    match common {
        Some(protocol) => Ok(Some(protocol)),
        None if offered.is_empty() => Ok(None),
        None => Err(NegotiationError::NoCommonProtocol {
            offered: offered.join(", "),
            supported: supported.join(", "),
        }),
    }
}

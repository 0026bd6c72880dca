//! URLs in annotations to which svcnet sends its own requests.

use http::Uri;
use http::uri::Authority;

use crate::routing::request::Scheme;
use crate::routing::settings::{BackendProtocol, Settings};
use crate::routing::table::Endpoints;

pub(super) struct Target {
    pub(super) scheme: Scheme,
    pub(super) authority: Authority,
    /// Path and query.
    pub(super) uri: String,
    /// The endpoints of the Service that the URL refers to, or else the host itself.
    pub(super) endpoints: Endpoints,
    pub(super) settings: Settings,
}

impl Target {
    pub(super) fn of(url: &str) -> Option<Self> {
        let uri: Uri = url.parse().ok()?;
        let authority = uri.authority()?.clone();
        let (scheme, port) = if uri.scheme_str() == Some("https") {
            (Scheme::Https, 443)
        } else {
            (Scheme::Http, 80)
        };
        let host = authority.host().to_string();

        Some(Self {
            scheme,
            uri: uri.path_and_query().map_or("/", |uri| uri.as_str()).to_string(),
            endpoints: Endpoints::Name {
                host: host.clone(),
                port: authority.port_u16().unwrap_or(port),
            },
            settings: Settings {
                protocol: BackendProtocol::Auto,
                backend_tls_name: Some(host),
                ..Settings::default()
            },
            authority,
        })
    }
}

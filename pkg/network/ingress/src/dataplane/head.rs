//! Reads the fields that routing needs from the head of a request, and rejects heads that two servers could
//! interpret differently.

use std::net::IpAddr;
use std::sync::Arc;

use http::request::Parts;
use http::{Method, StatusCode, Version, header};

use super::entrance::Entrance;
use crate::routing::defaults::Defaults;
use crate::routing::entry_point::EntryPoint;
use crate::routing::handshake::Handshake;
use crate::routing::request::{Request, Scheme, without_port};

/// Maximum URI length. Longer URIs are rejected with 414.
const URI_MAX: usize = 8 << 10;

/// The client of a connection.
#[derive(Debug, Clone)]
pub(super) struct Connection {
    /// The client address, taken from the PROXY protocol header if that is enabled.
    pub(super) client: IpAddr,
    pub(super) scheme: Scheme,
    pub(super) handshake: Option<Arc<Handshake>>,
    pub(super) entry_point: EntryPoint,
    /// `None` for the default entrance and for Gateways.
    pub(super) entrance: Option<Arc<Entrance>>,
}

/// Validates the head, and determines the client and the host.
pub(super) fn read<'a>(
    parts: &'a Parts,
    connection: &'a Connection,
    defaults: &Defaults,
) -> Result<Request<'a>, StatusCode> {
    let headers = &parts.headers;
    if parts.method == Method::CONNECT {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }
    if headers.contains_key(header::TRANSFER_ENCODING) && headers.contains_key(header::CONTENT_LENGTH) {
        return Err(StatusCode::BAD_REQUEST);
    }

    let uri = parts.uri.path_and_query().map_or("/", |uri| uri.as_str());
    if uri.len() > URI_MAX {
        return Err(StatusCode::URI_TOO_LONG);
    }

    let trusted = defaults.trusts(connection.client);
    let forwarded = trusted && defaults.use_forwarded_headers;
    let real_ip = trusted && defaults.enable_real_ip;
    let mut request = Request {
        scheme: connection.scheme,
        method: &parts.method,
        host: host(parts)?,
        uri,
        headers,
        client: connection.client,
        trusted: forwarded,
        handshake: connection.handshake.as_deref(),
        id: "",
        entrance: connection.entry_point,
    };

    if forwarded || real_ip {
        request.client = forwarded_client(&request, defaults).unwrap_or(connection.client);
    }

    if forwarded {
        request.scheme = match request.header("x-forwarded-proto") {
            Some("http") => Scheme::Http,
            Some("https") => Scheme::Https,
            _ => connection.scheme,
        };
    }

    Ok(request)
}

/// The host that the client requests. An absolute URI takes precedence over `Host` in HTTP/1; in HTTP/2, both
/// must agree.
fn host(parts: &Parts) -> Result<&str, StatusCode> {
    let mut values = parts.headers.get_all(header::HOST).into_iter();
    let host = values.next();
    let is_repeated = values.next().is_some();
    let host = host
        .map(|host| host.to_str().map_err(|_| StatusCode::BAD_REQUEST))
        .transpose()?;

    let authority = parts.uri.authority().map(|authority| authority.as_str());
    let requested = match (authority, host) {
        _ if is_repeated => None,
        (Some(authority), Some(host)) if parts.version == Version::HTTP_2 && host != authority => None,
        (Some(authority), _) => Some(authority),
        (None, Some(host)) => Some(host),
        // Load balancer health checks may omit the host.
        (None, None) if parts.version < Version::HTTP_11 => Some(""),
        (None, None) => None,
    };

    requested
        .filter(|host| is_valid_host(host))
        .ok_or(StatusCode::BAD_REQUEST)
}

fn is_valid_host(host: &str) -> bool {
    host.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte))
}

/// The last address in the header that is not a trusted proxy, or the first one if all are.
fn forwarded_client(request: &Request<'_>, defaults: &Defaults) -> Option<IpAddr> {
    let values: Vec<&str> = request
        .headers
        .get_all(&defaults.forwarded_for)
        .into_iter()
        .filter_map(|value| value.to_str().ok())
        .collect();

    let mut client_address = None;
    for text in values.iter().rev().flat_map(|value| value.rsplit(',')) {
        let text = text.trim();
        let address = text
            .parse()
            .or_else(|_| without_port(text).trim_matches(['[', ']']).parse());
        let Ok(address) = address else { break };

        client_address = Some(address);
        if !defaults.trusts(address) {
            break;
        }
    }

    client_address
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(uri: &str, version: Version, headers: &[(&str, &str)]) -> Parts {
        let mut request = http::Request::builder().uri(uri).version(version);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }

        request.body(()).unwrap().into_parts().0
    }

    static CONNECTION: Connection = Connection {
        client: IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1)),
        scheme: Scheme::Http,
        handshake: None,
        entry_point: EntryPoint::Ingress,
        entrance: None,
    };

    fn host_of(uri: &str, version: Version, headers: &[(&str, &str)]) -> Result<String, u16> {
        let parts = parts(uri, version, headers);
        let request = read(&parts, &CONNECTION, &Defaults::default());
        request
            .map(|request| request.host.to_string())
            .map_err(|status| status.as_u16())
    }

    #[test]
    fn a_request_is_for_one_host() {
        assert_eq!(
            host_of("/", Version::HTTP_11, &[("host", "a.test:80")]).unwrap(),
            "a.test:80"
        );
        assert_eq!(
            host_of("http://b.test/", Version::HTTP_11, &[("host", "a.test")]).unwrap(),
            "b.test"
        );
        assert_eq!(
            host_of("http://b.test/", Version::HTTP_2, &[("host", "a.test")]),
            Err(400)
        );
        assert_eq!(
            host_of("http://b.test/", Version::HTTP_2, &[("host", "b.test")]).unwrap(),
            "b.test"
        );
        assert_eq!(
            host_of("/", Version::HTTP_11, &[("host", "a"), ("host", "a")]),
            Err(400)
        );
        assert_eq!(host_of("/", Version::HTTP_11, &[]), Err(400));
        assert_eq!(host_of("/", Version::HTTP_10, &[]).unwrap(), "");
        assert_eq!(host_of("/", Version::HTTP_11, &[("host", "a b")]), Err(400));

        let ambiguous_framing = [
            ("host", "a"),
            ("content-length", "1"),
            ("transfer-encoding", "chunked"),
        ];

        assert_eq!(host_of("/", Version::HTTP_11, &ambiguous_framing), Err(400));
        assert_eq!(
            host_of(
                &format!("/{}", "a".repeat(9000)),
                Version::HTTP_11,
                &[("host", "a")]
            ),
            Err(414)
        );
    }

    fn read_behind<'a>(parts: &'a Parts, trusted: &str, use_forwarded_headers: bool) -> Request<'a> {
        let data = [
            ("proxy-real-ip-cidr".to_string(), trusted.to_string()),
            (
                "use-forwarded-headers".to_string(),
                use_forwarded_headers.to_string(),
            ),
        ];

        let defaults = Defaults::parse(&data.into());

        read(parts, &CONNECTION, &defaults).unwrap()
    }

    #[test]
    fn only_trusted_proxies_name_the_client() {
        let headers = [
            ("host", "a"),
            ("x-forwarded-for", "1.1.1.1, 2.2.2.2:80"),
            ("x-forwarded-for", "10.0.0.2"),
            ("x-forwarded-proto", "https"),
        ];
        let parts = parts("/", Version::HTTP_11, &headers);

        let disabled = read_behind(&parts, "", false);
        assert_eq!(disabled.scheme, Scheme::Http);
        assert_eq!(disabled.client, CONNECTION.client);

        let trusted = read_behind(&parts, "10.0.0.0/8", true);
        assert_eq!(trusted.scheme, Scheme::Https);
        assert_eq!(trusted.client, IpAddr::from([2, 2, 2, 2]));

        let all_trusted = read_behind(&parts, "", true);
        assert_eq!(all_trusted.scheme, Scheme::Https);
        assert_eq!(all_trusted.client, IpAddr::from([1, 1, 1, 1]));

        // An invalid network trusts no proxy.
        for network in ["10.0.0.9", "10.0.0.0/33"] {
            let untrusted = read_behind(&parts, network, true);
            assert_eq!(untrusted.scheme, Scheme::Http, "{network}");
            assert_eq!(untrusted.client, CONNECTION.client, "{network}");
        }
    }
}

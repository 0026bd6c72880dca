//! The URL of a proxy, and connections through it.

use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{HOST, PROXY_AUTHORIZATION};
use http::{HeaderValue, Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use super::{OpenError, Settings, connect, host, is_transient, join_host_port, start_tls};
use crate::{Body, Stream, http1};

/// All but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// A proxy. It is displayed without its credentials.
pub struct Proxy {
    scheme: Scheme,
    host: String,
    port: u16,
    /// The user and the password.
    credentials: Option<[Vec<u8>; 2]>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scheme {
    Http,
    Https,
    /// Only containerd supports it.
    Socks5,
}

impl Proxy {
    /// Parses `[SCHEME://][USER[:PASSWORD]@]HOST[:PORT]`. The password need not be percent-encoded.
    pub(super) fn parse(value: &str) -> Option<Self> {
        let (scheme, rest) = value.split_once("://").unwrap_or(("http", value));
        let (scheme, default_port) = match scheme.to_ascii_lowercase().as_str() {
            "http" => (Scheme::Http, 80),
            "https" => (Scheme::Https, 443),
            "socks5" | "socks5h" => (Scheme::Socks5, 1080),
            _ => return None,
        };

        let (credentials, address) = match rest.rsplit_once('@') {
            Some((credentials, address)) => {
                let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
                let decoded = [user, password].map(|text| percent_decode_str(text).collect());
                (Some(decoded), address)
            }
            None => (None, rest),
        };

        let url: Uri = format!("http://{address}").parse().ok()?;
        let port = match url.authority()?.as_str().strip_prefix(url.host()?)? {
            "" | ":" => default_port,
            _ => url.port_u16()?,
        };
        let host = host(&url).to_string();
        let is_valid = !host.is_empty()
            && host
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-._:%".contains(c));
        is_valid.then_some(Self {
            scheme,
            host,
            port,
            credentials,
        })
    }

    /// The URL with its credentials, escaped for strict parsers.
    pub(super) fn url(&self) -> String {
        let scheme = match self.scheme {
            Scheme::Http => "http",
            Scheme::Https => "https",
            Scheme::Socks5 => "socks5",
        };
        match &self.credentials {
            Some([user, password]) => {
                let user = percent_encode(user, ESCAPED);
                let password = percent_encode(password, ESCAPED);
                format!("{scheme}://{user}:{password}@{self}")
            }
            None => format!("{scheme}://{self}"),
        }
    }

    pub(super) fn authorization(&self) -> Option<HeaderValue> {
        let credentials = STANDARD.encode(self.credentials.as_ref()?.join(&b':'));
        let mut value = HeaderValue::try_from(format!("Basic {credentials}")).ok()?;
        value.set_sensitive(true);
        Some(value)
    }

    pub(super) async fn connect(&self, settings: &Settings) -> Result<Box<dyn Stream>, OpenError> {
        if self.scheme == Scheme::Socks5 {
            let reason = "only containerd supports SOCKS; set an http:// or https:// proxy";
            return Err(OpenError::Permanent(self.failure(reason)));
        }

        let connected = match connect(&self.host, self.port).await {
            Ok(stream) if self.scheme == Scheme::Https => {
                start_tls(stream, Arc::new(settings.roots()), &self.host).await
            }
            connected => connected,
        };
        connected.map_err(|error| match error {
            OpenError::Unreachable(reason) => OpenError::Unreachable(self.failure(reason)),
            OpenError::Transient(reason) => OpenError::Transient(self.failure(reason)),
            OpenError::Permanent(reason) => OpenError::Permanent(self.failure(reason)),
        })
    }

    /// Connects to a server through this proxy (RFC 9110, section 9.3.6).
    pub async fn tunnel(
        &self,
        settings: &Settings,
        host: &str,
        port: u16,
    ) -> Result<Box<dyn Stream>, OpenError> {
        let target = join_host_port(host, port);
        let mut request = Request::connect(&target)
            .header(HOST, &target)
            .body(Body::empty())
            .map_err(|error| OpenError::Permanent(self.failure(error)))?;
        if let Some(credentials) = self.authorization() {
            request.headers_mut().insert(PROXY_AUTHORIZATION, credentials);
        }

        let broken = |error: hyper::Error| OpenError::Transient(self.failure(error));
        let stream = self.connect(settings).await?;
        let response = http1::send(stream, request).await.map_err(broken)?;

        let status = response.status();
        if status.is_success() {
            let upgraded = hyper::upgrade::on(response).await.map_err(broken)?;
            return Ok(Box::new(TokioIo::new(upgraded)));
        }

        let suspects = match status {
            // tinyproxy answers a wrong password with 401.
            StatusCode::PROXY_AUTHENTICATION_REQUIRED | StatusCode::UNAUTHORIZED => {
                "the user and the password in HTTPS_PROXY"
            }
            _ => "HTTPS_PROXY and NO_PROXY",
        };
        let message = self.failure(format!("it answered {status} for {target}; check {suspects}"));
        if is_transient(status) {
            return Err(OpenError::Transient(message));
        }
        Err(OpenError::Permanent(message))
    }

    fn failure(&self, reason: impl fmt::Display) -> String {
        format!("cannot use the proxy {self}: {reason}")
    }
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&join_host_port(&self.host, self.port))
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proxy({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_normalized() {
        for (value, expected) in [
            ("proxy.test:3128", "http://proxy.test:3128"),
            ("HTTPS://proxy.test/", "https://proxy.test:443"),
            ("socks5h://[2001:db8::1]", "socks5://[2001:db8::1]:1080"),
            ("http://me@proxy.test", "http://me:@proxy.test:80"),
            (
                r"lan\me:a#b/c@d%40 :@proxy.test:1",
                "http://lan%5Cme:a%23b%2Fc%40d%40%20%3A@proxy.test:1",
            ),
        ] {
            assert_eq!(Proxy::parse(value).unwrap().url(), expected);
            assert_eq!(Proxy::parse(expected).unwrap().url(), expected);
        }

        for value in [
            "ftp://proxy.test",
            "http://me:secret",
            "proxy.test:99999",
            ":3128",
            "$http_proxy",
        ] {
            assert!(Proxy::parse(value).is_none(), "{value}");
        }
    }
}

//! The address of a server and the certificates to trust.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Uri;
use serde_json::Value;
use svcnet_api::Fields as _;

use super::Error;
use super::trust::Trust;

const HTTPS_PORT: u16 = 443;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServiceRef {
    pub(super) namespace: String,
    pub(super) name: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// `None` if the target is a URL.
    pub(super) service: Option<ServiceRef>,
    /// The name or address that the certificate must cover.
    pub(super) server_name: String,
    pub(super) port: u16,
    /// The value of the `Host` header.
    pub(super) authority: String,
    pub(super) path: String,
    pub(super) trust: Trust,
}

impl Target {
    /// Parses a `WebhookClientConfig`. A bundle without certificates fails the calls, as in kube-apiserver.
    pub fn parse(client_config: &Value) -> Result<Self, Error> {
        let bundle = STANDARD
            .decode(client_config.text("caBundle"))
            .map_err(|error| Error(format!("caBundle is not Base64: {error}")))?;
        if client_config.has("url") {
            return Self::url(client_config.text("url"), &bundle);
        }

        let service = &client_config["service"];
        if !service.is_object() {
            return Err(Error::new(
                "webhook configuration must have either service or URL",
            ));
        }
        let port = match service["port"].as_i64() {
            Some(port) => {
                u16::try_from(port).map_err(|_| Error(format!("{} is not a port", service["port"])))?
            }
            None => HTTPS_PORT,
        };

        Ok(Self {
            path: format!("/{}", service.text("path").trim_start_matches('/')),
            ..Self::service(
                service.text("namespace"),
                service.text("name"),
                port,
                Some(&bundle),
                false,
            )
        })
    }

    /// `ca_bundle` is PEM. Without one, the host's CAs are trusted; with `insecure`, any certificate is.
    pub fn service(namespace: &str, name: &str, port: u16, ca_bundle: Option<&[u8]>, insecure: bool) -> Self {
        let server_name = format!("{name}.{namespace}.svc");
        Self {
            service: Some(ServiceRef {
                namespace: namespace.to_string(),
                name: name.to_string(),
            }),
            authority: format!("{server_name}:{port}"),
            server_name,
            port,
            path: "/".to_string(),
            trust: if insecure {
                Trust::Any
            } else {
                Trust::of(ca_bundle.unwrap_or_default())
            },
        }
    }

    fn url(url: &str, bundle: &[u8]) -> Result<Self, Error> {
        let uri: Uri = url
            .parse()
            .map_err(|error| Error(format!("unparsable URL: {error}")))?;
        let authority = match uri.authority() {
            Some(authority) if uri.scheme_str() == Some("https") => authority,
            _ => return Err(Error::new("the URL must have the form https://host[/path]")),
        };

        let port = match authority.as_str().strip_prefix(authority.host()) {
            Some("" | ":") => Some(HTTPS_PORT),
            Some(_) => authority.port_u16(),
            None => return Err(Error::new("user information is not permitted in the URL")),
        };

        Ok(Self {
            service: None,
            server_name: authority.host().trim_matches(['[', ']']).to_string(),
            port: port.ok_or_else(|| Error::new("the URL has an invalid port"))?,
            authority: authority.to_string(),
            path: uri.path().to_string(),
            trust: Trust::of(bundle),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    struct Case {
        config: Value,
        server_name: &'static str,
        port: u16,
        authority: &'static str,
        path: &'static str,
    }

    #[test]
    fn a_target_is_a_url_or_a_service() {
        for case in [
            Case {
                config: json!({"url": "https://example.com"}),
                server_name: "example.com",
                port: 443,
                authority: "example.com",
                path: "/",
            },
            Case {
                config: json!({"url": "https://[::1]:8443/a/b"}),
                server_name: "::1",
                port: 8443,
                authority: "[::1]:8443",
                path: "/a/b",
            },
            Case {
                config: json!({"service": {"namespace": "n", "name": "s"}}),
                server_name: "s.n.svc",
                port: 443,
                authority: "s.n.svc:443",
                path: "/",
            },
            Case {
                config: json!({"service": {"namespace": "n", "name": "s", "port": 1, "path": "/a/"}}),
                server_name: "s.n.svc",
                port: 1,
                authority: "s.n.svc:1",
                path: "/a/",
            },
        ] {
            let target = Target::parse(&case.config).unwrap();

            assert_eq!(target.server_name, case.server_name);
            assert_eq!(target.port, case.port);
            assert_eq!(target.authority, case.authority);
            assert_eq!(target.path, case.path);
        }

        for config in [
            json!({}),
            json!({"url": "http://example.com"}),
            json!({"url": "https://example.com:70000"}),
            json!({"url": "https://user@example.com"}),
            json!({"url": "https://example.com", "caBundle": "?"}),
            json!({"service": {"namespace": "n", "name": "s", "port": 1_i64 << 31}}),
        ] {
            assert!(Target::parse(&config).is_err(), "{config}");
        }
    }
}

//! The address of a server and the certificates to trust.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Uri;
use serde_json::Value;
use svcnet_api::Fields as _;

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
    pub fn parse(client_config: &Value) -> Result<Self, String> {
        let bundle = STANDARD
            .decode(client_config.text("caBundle"))
            .map_err(|error| format!("caBundle is not Base64: {error}"))?;
        if client_config.has("url") {
            return Self::url(client_config.text("url"), &bundle);
        }

        let service = &client_config["service"];
        if !service.is_object() {
            return Err("webhook configuration must have either service or URL".to_string());
        }
        let port = match service["port"].as_i64() {
            Some(port) => u16::try_from(port).map_err(|_| format!("{} is not a port", service["port"]))?,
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

    fn url(url: &str, bundle: &[u8]) -> Result<Self, String> {
        let uri: Uri = url.parse().map_err(|error| format!("unparsable URL: {error}"))?;
        let authority = match uri.authority() {
            Some(authority) if uri.scheme_str() == Some("https") => authority,
            _ => return Err("the URL must have the form https://host[/path]".to_string()),
        };

        let port = match authority.as_str().strip_prefix(authority.host()) {
            Some("" | ":") => Some(HTTPS_PORT),
            Some(_) => authority.port_u16(),
            None => return Err("user information is not permitted in the URL".to_string()),
        };

        Ok(Self {
            service: None,
            server_name: authority.host().trim_matches(['[', ']']).to_string(),
            port: port.ok_or("the URL has an invalid port")?,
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

    fn parse_summary(config: &Value) -> Result<String, String> {
        let target = Target::parse(config)?;
        Ok(format!(
            "{} {} {}{}",
            target.server_name, target.port, target.authority, target.path
        ))
    }

    #[test]
    fn a_target_is_a_url_or_a_service() {
        for (config, expected) in [
            (
                json!({"url": "https://example.com"}),
                "example.com 443 example.com/",
            ),
            (
                json!({"url": "https://[::1]:8443/a/b"}),
                "::1 8443 [::1]:8443/a/b",
            ),
            (
                json!({"service": {"namespace": "n", "name": "s"}}),
                "s.n.svc 443 s.n.svc:443/",
            ),
            (
                json!({"service": {"namespace": "n", "name": "s", "port": 1, "path": "/a/"}}),
                "s.n.svc 1 s.n.svc:1/a/",
            ),
        ] {
            assert_eq!(parse_summary(&config).as_deref(), Ok(expected));
        }

        for config in [
            json!({}),
            json!({"url": "http://example.com"}),
            json!({"url": "https://example.com:70000"}),
            json!({"url": "https://user@example.com"}),
            json!({"url": "https://example.com", "caBundle": "?"}),
            json!({"service": {"namespace": "n", "name": "s", "port": 1_i64 << 31}}),
        ] {
            assert!(parse_summary(&config).is_err(), "{config}");
        }
    }
}

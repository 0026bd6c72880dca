//! Serves the dashboard on loopback, with the credentials of the user who started it.
//!
//! Other local users can reach that port, and so can the sites that the user's browser visits. Data requests
//! therefore need a key that is generated for each run, and `Host` and `Origin` must be loopback.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Context as _;
use axum::Router;
use axum::extract::Request;
use http::header::{HOST, ORIGIN};
use http::uri::Authority;
use http::{HeaderMap, HeaderName, StatusCode};
use sha2::{Digest as _, Sha256};
use tokio::net::TcpListener;

use crate::requests::{ClusterName, PAGE_HEADER, error_response, respond};

/// The default port. It is fixed, so that a link also works on a colleague's machine.
const DEFAULT_PORT: u16 = 10280;

#[derive(Debug)]
pub struct LocalServer {
    listener: TcpListener,
    address: SocketAddr,
    key: String,
    cluster_name: Option<ClusterName>,
}

#[derive(Clone, Copy)]
enum Rejection {
    ForeignHost,
    CrossSite,
    WrongKey,
}

impl LocalServer {
    /// Binds to `port`. Without one, uses the default port, or any free port if that is in use.
    pub async fn bind(port: Option<u16>) -> anyhow::Result<Self> {
        let preferred_port = port.unwrap_or(DEFAULT_PORT);
        let bound = match TcpListener::bind((Ipv4Addr::LOCALHOST, preferred_port)).await {
            Err(error) if error.kind() == ErrorKind::AddrInUse && port.is_none() => {
                TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await
            }
            bound => bound,
        };
        let listener =
            bound.with_context(|| format!("cannot listen on 127.0.0.1:{preferred_port} (--port)"))?;

        Ok(Self {
            address: listener.local_addr()?,
            listener,
            key: format!("{:032x}", rand::random::<u128>()),
            cluster_name: None,
        })
    }

    /// Sets the cluster name. Without one, the dashboard identifies the cluster by the address of its API
    /// server.
    #[must_use]
    pub fn with_cluster_name(mut self, name: Option<String>) -> Self {
        self.cluster_name = name.map(ClusterName);
        self
    }

    /// The dashboard URL. The key is in the fragment, which browsers never send to a server; the script reads
    /// it from there.
    pub fn url(&self) -> String {
        format!("http://{}/#key={}", self.address, self.key)
    }

    /// Serves until the future is dropped.
    pub async fn run(self, client: kube::Client) {
        let key = self.key;
        let cluster_name = self.cluster_name;
        let router = Router::new().fallback(async move |mut request: Request| {
            if let Some(name) = cluster_name {
                request.extensions_mut().insert(name);
            }

            let path = request.uri().path().trim_start_matches('/').to_string();
            match validate_request(request.headers(), &key, path.is_empty()) {
                Ok(()) => respond(client, path, request).await,
                Err(rejection) => error_response(StatusCode::FORBIDDEN, rejection.message()),
            }
        });

        svcnet_runtime::serve::serve(self.listener, router).await;
    }
}

impl Rejection {
    fn message(self) -> &'static str {
        match self {
            Self::ForeignHost => "The dashboard is only served at 127.0.0.1 and localhost.",
            Self::CrossSite => "Cross-site requests are not allowed.",
            Self::WrongKey => {
                "This browser has no access key. Open the URL that `svcnet ui` or `svcnet lab ui` printed."
            }
        }
    }
}

/// The value of a header; empty if it is not ASCII.
fn header(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

fn is_loopback(host: Authority) -> bool {
    ["127.0.0.1", "localhost", "[::1]"].contains(&host.host())
}

/// Validates a request. The document holds no data, and needs no key. Any port is accepted, for `ssh -L`.
fn validate_request(headers: &HeaderMap, key: &str, is_document: bool) -> Result<(), Rejection> {
    let host = header(headers, HOST).unwrap_or_default();
    if !host.parse().is_ok_and(is_loopback) {
        return Err(Rejection::ForeignHost);
    }

    if header(headers, ORIGIN).is_some_and(|origin| origin.strip_prefix("http://") != Some(host)) {
        return Err(Rejection::CrossSite);
    }

    // Compare digests, so that the timing reveals nothing about the key.
    if !is_document && header(headers, PAGE_HEADER).map(Sha256::digest) != Some(Sha256::digest(key)) {
        return Err(Rejection::WrongKey);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_allowed(headers: &[(&'static str, &'static str)], is_document: bool) -> bool {
        let headers = headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        validate_request(&headers.collect(), "secret", is_document).is_ok()
    }

    #[test]
    fn data_needs_the_key_and_a_loopback_name() {
        let host = ("host", "127.0.0.1:10280");
        let key = ("svcnet-page", "secret");

        assert!(is_allowed(&[host], true));
        assert!(is_allowed(&[host, key], false));
        assert!(is_allowed(
            &[
                ("host", "localhost:8000"),
                ("origin", "http://localhost:8000"),
                key
            ],
            false
        ));

        assert!(!is_allowed(&[host], false));
        assert!(!is_allowed(&[host, ("svcnet-page", "secre")], false));
        assert!(!is_allowed(&[key], false));
        assert!(!is_allowed(
            &[("host", "localhost.example.test:10280"), key],
            true
        ));
        assert!(!is_allowed(
            &[host, ("origin", "http://127.0.0.1:8000"), key],
            false
        ));
        assert!(!is_allowed(&[host, ("origin", "null"), key], false));
    }
}

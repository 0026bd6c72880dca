//! An extension API server, and how requests are sent to it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::HOST;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use hyper::body::Incoming;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use svcnet_api::{ApiError, Fields as _};
use svcnet_sync::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::condition::available;
use super::priority::{Api, is_built_in_group};
use super::resource::Resource;
use crate::object::meta_text;
use crate::outbound::forward::{Forwarder, Reuse};
use crate::outbound::{self, Target};
use crate::registry::Registry;

/// The characters of an `extra` key that are escaped in the name of its header.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
const PAGES_IN_FLIGHT_MAX: usize = 2;

/// An APIService that has a Service.
#[derive(Debug)]
pub(crate) struct Remote {
    pub(crate) api: Api,
    /// Whether the APIService is for a built-in group, which cannot be delegated.
    pub(super) is_ignored: bool,
    pub(super) namespace: String,
    pub(super) service: String,
    pub(super) port: u16,
    /// Cancelled when the APIService is deleted or its spec changes.
    pub(super) cancellation: CancellationToken,
    /// Limits the pages of lists that are in memory at once.
    pub(super) page_permits: Semaphore,
    uid: String,
    spec: Value,
    target: Target,
    forwarder: Arc<Forwarder>,
    is_probed: AtomicBool,
    observed: Mutex<Observed>,
}

/// The results of this server's probes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Observed {
    pub(crate) is_available: bool,
    /// The resources of the last valid discovery document.
    pub(crate) resources: Arc<[Resource]>,
    /// Whether the last probe returned `resources`.
    pub(crate) is_current: bool,
    /// The hash in the URL of its OpenAPI v3 document, if it has one.
    pub(crate) openapi_hash: Option<String>,
}

impl Remote {
    pub(super) fn new(object: &Value, forwarder: Arc<Forwarder>) -> Self {
        let spec = &object["spec"];
        let service = &spec["service"];
        let namespace = service.text("namespace");
        let name = service.text("name");
        let port = u16::try_from(service.number("port")).unwrap_or_default();
        let bundle = STANDARD.decode(spec.text("caBundle")).unwrap_or_default();

        // Until the first probe, as after a restart, the stored condition applies.
        let observed = Observed {
            is_available: available(object).is_some_and(|condition| condition["status"] == "True"),
            ..Observed::default()
        };

        Self {
            api: Api::new(
                spec.text("group"),
                spec.text("version"),
                spec.number("groupPriorityMinimum"),
                spec.number("versionPriority"),
            ),
            is_ignored: is_built_in_group(spec.text("group")),
            namespace: namespace.to_string(),
            service: name.to_string(),
            port,
            cancellation: CancellationToken::new(),
            page_permits: Semaphore::new(PAGES_IN_FLIGHT_MAX),
            uid: meta_text(object, "uid").to_string(),
            spec: spec.clone(),
            target: Target::service(
                namespace,
                name,
                port,
                Some(&bundle),
                spec.flag("insecureSkipTLSVerify"),
            ),
            forwarder,
            is_probed: AtomicBool::new(false),
            observed: Mutex::new(observed),
        }
    }

    pub(super) fn matches_spec(&self, object: &Value) -> bool {
        meta_text(object, "uid") == self.uid && object["spec"] == self.spec
    }

    /// Whether the caller must start the probing task. Returns true only for the first caller.
    pub(super) fn claim_probing(&self) -> bool {
        !self.is_probed.swap(true, Ordering::Relaxed)
    }

    pub(crate) fn observed(&self) -> Observed {
        self.lock().clone()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock()
    }

    pub(super) fn host(&self) -> String {
        format!("{}.{}.svc:{}", self.service, self.namespace, self.port)
    }

    /// Sends a request with the front proxy's certificate. The caller sets the timeout.
    pub(crate) async fn send(
        &self,
        registry: &Registry,
        mut request: Request<Body>,
        reuse: Reuse,
    ) -> Result<Response<Incoming>, outbound::Error> {
        let host = HeaderValue::from_bytes(self.host().as_bytes())
            .map_err(|error| outbound::Error::caused_by(&error))?;
        request.headers_mut().insert(HOST, host);

        self.forwarder
            .send(&registry.outbound, &self.target, request, reuse)
            .await
    }
}

/// Adds the front-proxy headers for a UserInfo. The caller has removed the client's.
pub(crate) fn set_identity(headers: &mut HeaderMap, user: &Value) -> Result<(), ApiError> {
    append_header(headers, "x-remote-user", user.text("username"))?;
    if !user.text("uid").is_empty() {
        append_header(headers, "x-remote-uid", user.text("uid"))?;
    }

    for group in user.list("groups").iter().filter_map(Value::as_str) {
        append_header(headers, "x-remote-group", group)?;
    }

    for (key, _) in user.entries("extra") {
        let name = format!("x-remote-extra-{}", utf8_percent_encode(key, ESCAPED));
        for value in user["extra"].list(key).iter().filter_map(Value::as_str) {
            append_header(headers, &name, value)?;
        }
    }

    Ok(())
}

fn append_header(headers: &mut HeaderMap, name: &str, text: &str) -> Result<(), ApiError> {
    // The backend would trim the value, and see another user or group.
    if text.trim_ascii() == text
        && let Ok(header) = HeaderName::from_bytes(name.as_bytes())
        && let Ok(value) = HeaderValue::from_bytes(text.as_bytes())
        && headers.try_append(header, value).is_ok()
    {
        return Ok(());
    }

    Err(ApiError::bad_request(format!(
        "{text:?} cannot be sent in the header {name}"
    )))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn identities_are_sent_unchanged_or_not_at_all() {
        let mut headers = HeaderMap::new();
        let user = json!({"username": "zoë", "groups": ["a", "b"], "extra": {"example.com/k": ["v"]}});

        set_identity(&mut headers, &user).unwrap();
        assert_eq!(headers["x-remote-user"].as_bytes(), "zoë".as_bytes());
        assert_eq!(headers.get_all("x-remote-group").iter().count(), 2);
        assert_eq!(headers["x-remote-extra-example.com%2fk"], "v");

        for group in [" system:masters", "a\r\nx-remote-group: b"] {
            let user = json!({"username": "u", "groups": [group]});
            assert!(set_identity(&mut HeaderMap::new(), &user).is_err(), "{group:?}");
        }
    }
}

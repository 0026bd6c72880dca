//! The objects that the controller reads and writes: Secrets, and the ConfigMap with challenges and back-offs.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{Method, StatusCode};
use serde_json::{Map, Value, json};
use svcnet_model::Fields as _;
use svcnet_model::acme::{CHALLENGE_KEY_PREFIX, CONFIG_MAP};
use svcnet_model::ingress_names::NAMESPACE;
use svcnet_model::types::ObjectKey;

use crate::plan::{Cause, Error, Failure};
use crate::secret::Secret;

const KEY_FAILURES: &str = "failures";
/// Keeps the ConfigMap within its limit of 1 MB.
const FAILURES_BYTES_MAX: usize = 800_000;
const TIMEOUT: Duration = Duration::from_secs(15);

/// By `namespace/name` of the Secret.
pub(crate) type Failures = BTreeMap<String, Failure>;

#[derive(Clone)]
pub(crate) struct Objects(pub(crate) kube::Client);

/// A failed request to the API server.
struct RequestError {
    /// `None` without a response.
    status: Option<StatusCode>,
    reason: String,
}

impl Objects {
    pub(crate) async fn secret(&self, key: &ObjectKey) -> Result<Option<Secret>, Error> {
        Ok(self.get("secrets", key).await?.map(Secret))
    }

    /// Creates a Secret, or replaces the version that it was read at.
    pub(crate) async fn write_secret(
        &self,
        key: &ObjectKey,
        secret: &Secret,
        is_dry_run: bool,
    ) -> Result<(), Error> {
        let (method, name) = if secret.is_stored() {
            (Method::PUT, key.name.as_str())
        } else {
            (Method::POST, "")
        };
        let mut path = path("secrets", &key.namespace, name);
        if is_dry_run {
            path += "?dryRun=All";
        }

        self.request(method, path, &secret.0)
            .await
            .map_err(|error| error.during(&format!("write the Secret {key}")))?;
        Ok(())
    }

    /// An unreadable entry only ends a back-off early.
    pub(crate) async fn failures(&self) -> Result<Failures, Error> {
        let key = ObjectKey::new(NAMESPACE, CONFIG_MAP);
        let map = self.get("configmaps", &key).await?.unwrap_or_default();
        let text = map.get("data").map_or("", |data| data.text(KEY_FAILURES));
        Ok(serde_json::from_str(text).unwrap_or_default())
    }

    /// Replaces the ConfigMap. `challenges` are tokens with their responses.
    pub(crate) async fn publish(
        &self,
        failures: &Failures,
        challenges: &[(String, String)],
    ) -> Result<(), Error> {
        let failures = match serde_json::to_string(failures) {
            Ok(text) if text.len() <= FAILURES_BYTES_MAX => text,
            _ => String::new(),
        };

        let mut data = Map::new();
        data.insert(KEY_FAILURES.to_string(), failures.into());
        for (token, response) in challenges {
            data.insert(format!("{CHALLENGE_KEY_PREFIX}{token}"), response.as_str().into());
        }
        let map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": CONFIG_MAP},
            "data": data,
        });

        let mut written = self
            .request(Method::PUT, path("configmaps", NAMESPACE, CONFIG_MAP), &map)
            .await;
        if written.as_ref().is_err_and(RequestError::is_not_found) {
            written = self
                .request(Method::POST, path("configmaps", NAMESPACE, ""), &map)
                .await;
        }
        written.map_err(|error| error.during(&format!("write the ConfigMap {NAMESPACE}/{CONFIG_MAP}")))?;
        Ok(())
    }

    async fn get(&self, plural: &str, key: &ObjectKey) -> Result<Option<Value>, Error> {
        // The name comes from a user's object, and becomes part of a path.
        if !is_safe_name(&key.name) {
            let reason = format!("{:?} is not a valid name for a Secret", key.name);
            return Err(Error::new(Cause::Refused, reason));
        }

        let path = path(plural, &key.namespace, &key.name);
        match self.request(Method::GET, path, &Value::Null).await {
            Ok(object) => Ok(Some(object)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error.during(&format!("read {plural} {key}"))),
        }
    }

    async fn request(&self, method: Method, path: String, body: &Value) -> Result<Value, RequestError> {
        let body = if body.is_null() {
            Vec::new()
        } else {
            body.to_string().into_bytes()
        };
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", "application/json")
            .body(body)
            .map_err(|error| RequestError::without_response(error.to_string()))?;

        match tokio::time::timeout(TIMEOUT, self.0.request(request)).await {
            Ok(Ok(object)) => Ok(object),
            Ok(Err(kube::Error::Api(status))) => Err(RequestError {
                status: StatusCode::from_u16(status.code).ok(),
                reason: status.message,
            }),
            Ok(Err(error)) => Err(RequestError::without_response(svcnet_runtime::reason(&error))),
            Err(_) => Err(RequestError::without_response(
                "the API server does not respond".to_string(),
            )),
        }
    }
}

impl RequestError {
    fn without_response(reason: String) -> Self {
        Self { status: None, reason }
    }

    fn is_not_found(&self) -> bool {
        self.status == Some(StatusCode::NOT_FOUND)
    }

    /// Converts it to the error of an order. `action` completes "cannot ...".
    fn during(self, action: &str) -> Error {
        let cause = match self.status {
            Some(status) if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS => {
                Cause::Refused
            }
            _ => Cause::Unavailable,
        };
        Error::new(cause, format!("cannot {action}: {}", self.reason))
    }
}

fn is_safe_name(name: &str) -> bool {
    !name.starts_with('.')
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
}

fn path(plural: &str, namespace: &str, name: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/{plural}/{name}")
        .trim_end_matches('/')
        .to_string()
}

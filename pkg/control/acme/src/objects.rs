//! The objects that the controller reads and writes: Secrets, and the ConfigMap with challenges and back-offs.

use std::collections::BTreeMap;
use std::time::Duration;

use http::Method;
use serde_json::{Value, json};
use svcnet_api::Fields as _;
use svcnet_api::acme::{CHALLENGE_KEY_PREFIX, CONFIG_MAP};
use svcnet_api::ingress_names::NAMESPACE;
use svcnet_api::types::ObjectKey;

use crate::plan::{Cause, Error, Failure};

const KEY_FAILURES: &str = "failures";
/// Keeps the ConfigMap within its limit of 1 MB.
const FAILURES_BYTES_MAX: usize = 800_000;
const TIMEOUT: Duration = Duration::from_secs(15);

/// By `namespace/name` of the Secret.
pub(crate) type Failures = BTreeMap<String, Failure>;

#[derive(Clone)]
pub(crate) struct Objects(pub(crate) kube::Client);

impl Objects {
    pub(crate) async fn secret(&self, key: &ObjectKey) -> Result<Option<Value>, Error> {
        self.get("secrets", key).await
    }

    /// Creates a Secret, or replaces the version that it was read at.
    pub(crate) async fn write_secret(
        &self,
        key: &ObjectKey,
        secret: &Value,
        is_dry_run: bool,
    ) -> Result<(), Error> {
        let query = if is_dry_run { "?dryRun=All" } else { "" };
        let (method, name) = if secret["metadata"].has("uid") {
            (Method::PUT, key.name.as_str())
        } else {
            (Method::POST, "")
        };
        let written = self
            .request(
                method,
                format!("{}{query}", path("secrets", &key.namespace, name)),
                secret,
            )
            .await;
        written
            .map(drop)
            .map_err(|error| failed(&format!("write the Secret {key}"), error))
    }

    /// An unreadable entry only ends a back-off early.
    pub(crate) async fn failures(&self) -> Result<Failures, Error> {
        let map = self
            .get("configmaps", &ObjectKey::new(NAMESPACE, CONFIG_MAP))
            .await?
            .unwrap_or_default();
        Ok(serde_json::from_str(map["data"].text(KEY_FAILURES)).unwrap_or_default())
    }

    /// Replaces the ConfigMap. `challenges` are tokens with their responses.
    pub(crate) async fn publish(
        &self,
        failures: &Failures,
        challenges: &[(String, String)],
    ) -> Result<(), Error> {
        let failures = serde_json::to_string(failures)
            .ok()
            .filter(|text| text.len() <= FAILURES_BYTES_MAX);
        let mut data = json!({KEY_FAILURES: failures.unwrap_or_default()});
        for (token, response) in challenges {
            data[format!("{CHALLENGE_KEY_PREFIX}{token}")] = response.as_str().into();
        }

        let map =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CONFIG_MAP}, "data": data});
        let written = match self
            .request(Method::PUT, path("configmaps", NAMESPACE, CONFIG_MAP), &map)
            .await
        {
            Err((404, _)) => {
                self.request(Method::POST, path("configmaps", NAMESPACE, ""), &map)
                    .await
            }
            other => other,
        };
        written
            .map(drop)
            .map_err(|error| failed(&format!("write the ConfigMap {NAMESPACE}/{CONFIG_MAP}"), error))
    }

    async fn get(&self, plural: &str, key: &ObjectKey) -> Result<Option<Value>, Error> {
        // The name comes from a user's object, and becomes part of a path.
        if !key
            .name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
            || key.name.starts_with('.')
        {
            return Err(Error::new(
                Cause::Refused,
                format!("{:?} is not a valid name for a Secret", key.name),
            ));
        }
        match self
            .request(Method::GET, path(plural, &key.namespace, &key.name), &Value::Null)
            .await
        {
            Ok(object) => Ok(Some(object)),
            Err((404, _)) => Ok(None),
            Err(error) => Err(failed(&format!("read {plural} {key}"), error)),
        }
    }

    /// The error has the status code, or 0 without a response.
    async fn request(&self, method: Method, path: String, body: &Value) -> Result<Value, (u16, String)> {
        let body = if body.is_null() {
            Vec::new()
        } else {
            body.to_string().into_bytes()
        };
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", "application/json");
        let request = request.body(body).map_err(|error| (0, error.to_string()))?;
        match tokio::time::timeout(TIMEOUT, self.0.request(request)).await {
            Ok(Ok(object)) => Ok(object),
            Ok(Err(kube::Error::Api(status))) => Err((status.code, status.message)),
            Ok(Err(error)) => Err((0, svcnet_runtime::reason(&error))),
            Err(_) => Err((0, "the API server does not respond".to_string())),
        }
    }
}

fn path(plural: &str, namespace: &str, name: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/{plural}/{name}")
        .trim_end_matches('/')
        .to_string()
}

fn failed(action: &str, (code, reason): (u16, String)) -> Error {
    let is_refused = (400..500).contains(&code) && code != 429;
    Error::new(
        if is_refused {
            Cause::Refused
        } else {
            Cause::Unavailable
        },
        format!("cannot {action}: {reason}"),
    )
}

//! Reads and writes Secrets, and the ConfigMap with the controller's state.

use std::time::Duration;

use http::StatusCode;
use kube::api::{GetParams, PostParams};
use kube::core::{Request, request};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use svcnet_model::acme::CONFIG_MAP;
use svcnet_model::ingress_names::NAMESPACE;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::lenient;
use tokio::time::timeout;

use crate::plan::{Cause, Error};
use crate::secret::Secret;

const TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone)]
pub(crate) struct Objects(pub(crate) kube::Client);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteMode {
    DryRun,
    Persist,
}

/// A failed request to the API server.
enum RequestError {
    Failed(kube::Error),
    TimedOut,
}

impl Objects {
    pub(crate) async fn secret(&self, key: &ObjectKey) -> Result<Option<Secret>, Error> {
        self.get("secrets", key).await
    }

    /// Creates a Secret, or replaces the version that it was read at.
    pub(crate) async fn write_secret(
        &self,
        key: &ObjectKey,
        secret: &Secret,
        mode: WriteMode,
    ) -> Result<(), Error> {
        let secrets = collection("secrets", &key.namespace);
        let params = PostParams {
            dry_run: mode == WriteMode::DryRun,
            ..PostParams::default()
        };

        let body = json!(secret).to_string().into_bytes();
        let request = if secret.is_stored() {
            secrets.replace(&key.name, &params, body)
        } else {
            secrets.create(&params, body)
        };

        self.send::<Value>(request)
            .await
            .map_err(|error| error.into_order_error(&format!("write the Secret {key}")))?;
        Ok(())
    }

    /// Reads the ConfigMap. It is null if it does not exist.
    pub(crate) async fn config_map(&self) -> Result<Value, Error> {
        let key = ObjectKey::new(NAMESPACE, CONFIG_MAP);
        let map = self.get("configmaps", &key).await?;
        Ok(map.unwrap_or_default())
    }

    /// Replaces the ConfigMap.
    pub(crate) async fn write_config_map(&self, data: Map<String, Value>) -> Result<(), Error> {
        let map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": CONFIG_MAP},
            "data": data,
        });

        let maps = collection("configmaps", NAMESPACE);
        let params = PostParams::default();
        let body = map.to_string().into_bytes();
        let mut written = self
            .send::<Value>(maps.replace(CONFIG_MAP, &params, body.clone()))
            .await;
        if written.as_ref().is_err_and(RequestError::is_not_found) {
            written = self.send(maps.create(&params, body)).await;
        }
        written.map_err(|error| {
            error.into_order_error(&format!("write the ConfigMap {NAMESPACE}/{CONFIG_MAP}"))
        })?;
        Ok(())
    }

    async fn get<T: DeserializeOwned>(&self, plural: &str, key: &ObjectKey) -> Result<Option<T>, Error> {
        // The name comes from a user's object, and becomes part of a path.
        if !is_safe_name(&key.name) {
            let reason = format!("{:?} is not a valid name for a Secret", key.name);
            return Err(Error::new(Cause::Storage, reason));
        }

        let request = collection(plural, &key.namespace).get(&key.name, &GetParams::default());
        match self.send(request).await {
            Ok(object) => Ok(Some(object)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error.into_order_error(&format!("read {plural} {key}"))),
        }
    }

    async fn send<T: DeserializeOwned>(
        &self,
        request: Result<http::Request<Vec<u8>>, request::Error>,
    ) -> Result<T, RequestError> {
        timeout(TIMEOUT, lenient::request(&self.0, request))
            .await
            .map_err(|_| RequestError::TimedOut)?
            .map_err(RequestError::Failed)
    }
}

impl RequestError {
    fn is_not_found(&self) -> bool {
        matches!(self, Self::Failed(kube::Error::Api(status)) if status.code == StatusCode::NOT_FOUND)
    }

    /// Converts it to the error of an order. `action` completes "cannot ...".
    fn into_order_error(self, action: &str) -> Error {
        let (cause, reason) = match self {
            Self::Failed(kube::Error::Api(status)) if is_refusal(status.code) => {
                (Cause::Storage, status.message)
            }
            Self::Failed(kube::Error::Api(status)) => (Cause::ApiUnavailable, status.message),
            Self::Failed(error) => (Cause::ApiUnavailable, svcnet_runtime::reason(&error)),
            Self::TimedOut => (
                Cause::ApiUnavailable,
                "the API server does not respond".to_string(),
            ),
        };
        Error::new(cause, format!("cannot {action}: {reason}"))
    }
}

fn is_refusal(code: u16) -> bool {
    (400..500).contains(&code) && code != StatusCode::TOO_MANY_REQUESTS && code != StatusCode::CONFLICT
}

fn is_safe_name(name: &str) -> bool {
    !name.starts_with('.')
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
}

fn collection(plural: &str, namespace: &str) -> Request {
    Request::new(format!("/api/v1/namespaces/{namespace}/{plural}"))
}

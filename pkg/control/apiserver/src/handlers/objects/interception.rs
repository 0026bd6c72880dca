//! Webhooks and policies for subresources whose objects are not stored: bindings, evictions, token requests,
//! and the options of connections.

use std::pin::pin;

use serde_json::{Value, json};
use svcnet_api::ApiError;

use super::{Call, verbs};
use crate::handlers::list_body::remove_type;
use crate::http::request_info;
use crate::object::Subresource;
use crate::registry::WriteRequest;
use crate::registry::interception::{Chain, Operation};

impl Call {
    pub(super) async fn intercept(
        &self,
        request: &WriteRequest,
        operation: Operation,
        object: &mut Value,
    ) -> Result<(), ApiError> {
        let registry = &self.server.registry;
        let Some(chain) = Chain::of(registry, request, operation) else {
            return Ok(());
        };

        let version = verbs::subresource_kind(&request.subresource)
            .map_or_else(|| "v1".to_string(), |kind| kind.api_version());
        object["apiVersion"] = version.into();
        object["kind"] = verbs::kind_of(request.kind, &request.subresource).into();
        registry.budget.job().offload().await;
        chain.mutate(registry, request, None, Some(object)).await?;
        chain.validate(registry, request, None, Some(object)).await
    }

    /// Admits `exec`, `attach`, `portforward` or `proxy`.
    pub(super) async fn intercept_connect(&self, path: &str) -> Result<(), ApiError> {
        let info = &self.info;
        if info.subresource == Subresource::Log {
            return Ok(());
        }

        let request = WriteRequest {
            user: self.user.clone(),
            subresource: info.subresource.clone(),
            recorder: self.admission.clone(),
            ..WriteRequest::internal(info.verb, info.kind, &info.namespace, &info.name)
        };
        let options = self.connect_options(path);
        let mut admitted = options.clone();
        let job = self.allowance.job();
        job.run(pin!(self.intercept(&request, Operation::Connect, &mut admitted)))
            .await?;

        // The request is forwarded with its own query, so a patch must not be ignored silently.
        remove_type(&mut admitted);
        if admitted == options {
            return Ok(());
        }
        let why = format!(
            "a mutating webhook or policy changed the options of {}, which svcnet does not support",
            info.subresource
        );
        Err(ApiError::forbidden(info.kind, &info.name, &why))
    }

    fn connect_options(&self, path: &str) -> Value {
        let query = &self.query;
        let mut options = json!({});
        if self.info.subresource == Subresource::Proxy {
            if let Some((_, Some(rest))) = request_info::split_proxy_path(path) {
                options["path"] = format!("/{rest}").into();
            }
            return options;
        }

        for name in ["stdin", "stdout", "stderr", "tty"] {
            if query.flag(name) {
                options[name] = true.into();
            }
        }

        if let Some(container) = query.get("container") {
            options["container"] = container.into();
        }
        if self.info.subresource == Subresource::Exec {
            options["command"] = query.all("command").collect();
        }

        let ports: Vec<u16> = query
            .all("ports")
            .flat_map(|ports| ports.split(','))
            .filter_map(|port| port.parse().ok())
            .collect();
        if !ports.is_empty() {
            options["ports"] = ports.into();
        }

        options
    }
}

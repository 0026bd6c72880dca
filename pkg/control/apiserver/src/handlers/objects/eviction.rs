//! Evictions, by which `kubectl drain` deletes pods: unlike a deletion, they respect PodDisruptionBudgets
//! (pkg/registry/core/pod/storage/eviction.go).

use axum::response::Response;
use serde_json::{Value, json};
use svcnet_api::registry::{EVICTION, by_resource};
use svcnet_api::{ApiError, Kind};

use super::{Call, request_body};
use crate::http::response;
use crate::object::eviction::{Decision, consume_disruption, decide};
use crate::object::{self, Subresource, Verb, decode, meta_text};
use crate::registry::interception::Operation;
use crate::registry::{DeleteOptions, WriteRequest};

impl Call {
    pub(super) async fn evict(&self, body: &[u8]) -> Result<Response, ApiError> {
        let options = self.options()?;
        let media = request_body::media_type(&self.headers);
        let (mut eviction, warnings) = decode::object(&EVICTION, None, media, body, options.validation)?;
        self.intercept(&self.request(&options), Operation::Create, &mut eviction)
            .await?;

        let info = &self.info;
        let registry = &self.server.registry;
        let eviction_name = meta_text(&eviction, "name");
        if !eviction_name.is_empty() && eviction_name != info.name {
            let why = format!("name in URL does not match name in Eviction object: {eviction_name}");
            return Err(ApiError::bad_request(why));
        }

        let mut deletion = DeleteOptions::of(&eviction["deleteOptions"])?;
        let is_dry_run = options.dry_run || deletion.dry_run;
        let pod = match registry.get(info.kind, &info.namespace, &info.name) {
            Some(entry) => object::parse(&entry)?,
            None => return Err(ApiError::not_found(info.kind, &info.name)),
        };

        registry
            .authorizer
            .admit(&self.user, &info.attributes(), Some(&pod), None)?;
        if deletion.uid.is_empty() {
            // The pod's controller may recreate a pod with the same name concurrently.
            deletion.uid = meta_text(&pod, "uid").to_string();
        }

        let budgets = by_resource("policy", "v1", "poddisruptionbudgets");
        if let Some(kind) = budgets {
            for entry in registry.entries(kind, Some(&info.namespace)) {
                registry.budget.job().prepare_read(&entry.value).await?;
            }
        }

        let candidates = registry.objects(budgets, Some(&info.namespace));
        if let Decision::Consumes(name) = decide(&pod, candidates)?
            && let Some(kind) = budgets
        {
            self.record_disruption(kind, &name, &pod, is_dry_run).await?;
        }

        self.mark_disrupted(&mut deletion, is_dry_run).await?;
        let request = WriteRequest {
            verb: Verb::Delete,
            is_admitted: true,
            subresource: Subresource::None,
            dry_run: is_dry_run,
            ..self.request(&options)
        };
        registry.delete(request, &deletion).await?;

        let status =
            json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
        Ok(self.with_warnings(response::json(201, &status), warnings))
    }

    /// Records the disruption in the pod's status, so that a Job can ignore the failure.
    async fn mark_disrupted(&self, deletion: &mut DeleteOptions, is_dry_run: bool) -> Result<(), ApiError> {
        let info = &self.info;
        let request = WriteRequest {
            subresource: Subresource::Status,
            is_admitted: true,
            dry_run: is_dry_run,
            ..WriteRequest::internal(Verb::Update, info.kind, &info.namespace, &info.name)
        };
        let condition = json!({
            "type": "DisruptionTarget",
            "status": "True",
            "reason": "EvictionByEvictionAPI",
            "message": "Eviction API: evicting",
        });

        // The deletion's preconditions apply to this write, which changes the revision.
        let uid = deletion.uid.clone();
        let revision = std::mem::take(&mut deletion.revision);

        self.server
            .registry
            .modify(request, |pod| {
                let mut pod = pod.clone();
                object::set_condition(&mut pod, &condition);
                let metadata = object::metadata(&mut pod);
                metadata.insert("uid".to_string(), uid.as_str().into());
                if !revision.is_empty() {
                    metadata.insert("resourceVersion".to_string(), revision.as_str().into());
                }
                Ok(pod)
            })
            .await?;
        Ok(())
    }

    /// Counts the eviction in the budget's status, unless a concurrent eviction changed it first.
    async fn record_disruption(
        &self,
        kind: &'static Kind,
        name: &str,
        pod: &Value,
        is_dry_run: bool,
    ) -> Result<(), ApiError> {
        let request = WriteRequest {
            subresource: Subresource::Status,
            is_admitted: true,
            dry_run: is_dry_run,
            ..WriteRequest::internal(Verb::Update, kind, &self.info.namespace, name)
        };
        self.server
            .registry
            .modify(request, |budget| consume_disruption(budget, pod))
            .await?;
        Ok(())
    }
}

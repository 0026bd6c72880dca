//! Requests for the subresource `scale`, as `kubectl scale` and autoscalers send them.

use axum::response::Response;
use bytes::Bytes;
use serde_json::Value;
use svcnet_api::ApiError;
use svcnet_api::registry::SCALE;
use svcnet_crd::definition::Scale;

use super::{Call, read, request_body};
use crate::object::decode::{self, FieldValidation};
use crate::object::patch::{self, PatchKind};
use crate::object::{self, Verb, managed, scale};
use crate::registry::WriteResult;

/// Derives a new Scale from the current one.
type Change = Box<dyn Fn(&Value) -> Result<Value, ApiError> + Send + Sync>;

impl Call {
    pub(super) async fn scale(&self) -> Result<Response, ApiError> {
        let registry = &self.server.registry;
        let entry = read::get_entry(registry, &self.info, self.custom.as_ref()).await?;
        registry.budget.job().prepare_read(&entry.value).await?;
        let workload = object::parse(&entry)?;
        scale::check_types(&workload, self.scale_paths())?;
        scale::check_present(&workload, self.scale_paths())?;
        self.scale_response(&workload)
    }

    pub(super) fn scale_paths(&self) -> Option<&Scale> {
        self.custom.as_ref()?.version().scale.as_ref()
    }

    /// Changes the number of replicas, given a complete Scale or a patch.
    pub(super) async fn rescale(&self, body: &[u8]) -> Result<Response, ApiError> {
        let media = request_body::media_type(&self.headers);
        if self.info.verb == Verb::Patch && PatchKind::of(media)? == PatchKind::Apply {
            return self.apply_scale(body).await;
        }

        let options = self.options()?;
        let change: Change = if self.info.verb == Verb::Patch {
            let patch_kind = PatchKind::of(media)?;
            let (patch, _) = patch::parse(patch_kind, body)?;
            Box::new(move |current| {
                let mut new = patch::apply(&SCALE, patch_kind, &patch, current)?;
                decode::checked(&SCALE, None, &mut new, &[], FieldValidation::Ignore)?;
                Ok(new)
            })
        } else {
            let (scale, _) = decode::object(&SCALE, None, media, body, options.validation)?;
            Box::new(move |_| Ok(scale.clone()))
        };

        let paths = self.scale_paths();
        let result = self
            .server
            .registry
            .modify(self.request(&options), |workload| {
                scale::check_types(workload, paths)?;
                let changed = change(&scale::of(workload, paths))?;
                scale::apply(workload, &changed, paths)
            })
            .await?;
        self.rescale_response(&result).await
    }

    /// Applies a Scale. Its field belongs to the same managers as `spec.replicas` of the workload.
    async fn apply_scale(&self, body: &[u8]) -> Result<Response, ApiError> {
        let options = self.apply_options()?;
        let (patch, strict_errors) = patch::parse(PatchKind::Apply, body)?;
        patch::check_applied(&SCALE, &patch)?;
        managed::check(&SCALE, None, &patch)?;

        let workload = scale::applied(self.info.kind, &patch, self.scale_paths())?;
        let (result, _) = self.merge_applied(&workload, &strict_errors, &options).await?;
        self.rescale_response(&result).await
    }

    async fn rescale_response(&self, result: &WriteResult) -> Result<Response, ApiError> {
        let served = self.served_object(result).await?;
        let workload: Value = serde_json::from_slice(&served).map_err(ApiError::internal)?;
        let response = self.scale_response(&workload)?;
        Ok(self.with_warnings(response, Vec::new()))
    }

    fn scale_response(&self, workload: &Value) -> Result<Response, ApiError> {
        let scale = Bytes::from(scale::of(workload, self.scale_paths()).to_string());
        read::render(&SCALE, self.custom.as_ref(), 200, &scale, &self.query, self.form)
    }
}

//! Requests for the subresource `scale`, as `kubectl scale` and autoscalers send them.

use axum::response::Response;
use bytes::Bytes;
use serde_json::Value;
use svcnet_api::ApiError;
use svcnet_api::registry::SCALE;

use super::{Call, read, request_body};
use crate::object::decode::{self, FieldValidation};
use crate::object::patch::{self, PatchKind};
use crate::object::{self, managed, scale};

/// Derives a new Scale from the current one.
type Change = Box<dyn Fn(&Value) -> Result<Value, ApiError> + Send + Sync>;

impl Call {
    pub(super) fn scale(&self) -> Result<Response, ApiError> {
        let info = &self.info;
        let entry = self.server.registry.get(info.kind, &info.namespace, &info.name);
        let entry = entry.ok_or_else(|| ApiError::not_found(info.kind, &info.name))?;
        self.scale_of(&object::parse(&entry)?)
    }

    /// Changes the number of replicas, given a complete Scale or a patch.
    pub(super) async fn rescale(&self, body: &[u8]) -> Result<Response, ApiError> {
        let media = request_body::media_type(&self.headers);
        if self.info.verb == "patch" && PatchKind::of(media)? == PatchKind::Apply {
            return self.apply_scale(body).await;
        }
        let options = self.options(false)?;
        let change: Change = if self.info.verb == "patch" {
            let how = PatchKind::of(media)?;
            let (patch, _) = patch::parse(how, body)?;
            Box::new(move |current| {
                let mut new = patch::apply(&SCALE, how, &patch, current)?;
                decode::checked(&SCALE, &mut new, &[], FieldValidation::Ignore)?;
                Ok(new)
            })
        } else {
            let (scale, _) = decode::object(&SCALE, media, body, options.validation)?;
            Box::new(move |_| Ok(scale.clone()))
        };
        let rescale = |workload: &Value| scale::apply(workload, &change(&scale::of(workload))?);
        let done = self
            .server
            .registry
            .modify(self.request(&options), rescale)
            .await?;
        self.scale_of(&serde_json::from_slice(&done.object).map_err(ApiError::internal)?)
    }

    /// Applies a Scale. Its field belongs to the same managers as `spec.replicas` of the workload.
    async fn apply_scale(&self, body: &[u8]) -> Result<Response, ApiError> {
        let options = self.options(true)?;
        let (patch, strict_errors) = patch::parse(PatchKind::Apply, body)?;
        patch::check_applied(&SCALE, &patch)?;
        managed::check(&SCALE, &patch)?;
        let workload = scale::applied(self.info.kind, &patch);
        let (done, _) = self.merge_applied(&workload, &strict_errors, &options).await?;
        self.scale_of(&serde_json::from_slice(&done.object).map_err(ApiError::internal)?)
    }

    fn scale_of(&self, workload: &Value) -> Result<Response, ApiError> {
        let scale = Bytes::from(scale::of(workload).to_string());
        read::render(&SCALE, 200, &scale, &self.query, self.form)
    }
}

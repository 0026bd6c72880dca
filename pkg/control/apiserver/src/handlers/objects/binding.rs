//! Assigns Pods to nodes, through their subresource `binding` or the older resource `bindings`.

use axum::response::Response;
use serde_json::{Value, json};
use svcnet_api::ApiError;
use svcnet_api::registry::by_resource;
use svcnet_api::unstored::BINDING;

use super::Call;
use crate::http::errors::not_found;
use crate::http::{request_body, response};
use crate::object::binding::Binding;
use crate::object::{Subresource, decode, meta_text};
use crate::registry::interception::Operation;
use crate::registry::{WriteRequest, set_namespace};

impl Call {
    pub(super) async fn bind(&self, body: &[u8]) -> Result<Response, ApiError> {
        let options = self.options()?;
        let request = self.request(&options);
        let media = request_body::media_type(&self.headers);
        let (mut object, warnings) = decode::object(&BINDING, None, media, body, options.validation)?;
        self.intercept(&request, Operation::Create, &mut object).await?;
        self.assign(request, &object, warnings).await
    }

    /// Creates a Binding that has the name of its Pod. Authorization and admission see the resource
    /// `bindings`.
    pub(super) async fn create_binding(&self, body: &[u8]) -> Result<Response, ApiError> {
        let options = self.options()?;
        let request = self.request(&options);
        let (mut object, warnings) = self.decode_object(body, &options)?;
        set_namespace(&request, &mut object)?;
        self.trail.set_name(meta_text(&object, "name"));
        self.intercept(&request, Operation::Create, &mut object).await?;

        let name = meta_text(&object, "name");
        if name.is_empty() {
            return Err(ApiError::bad_request("Name parameter required."));
        }

        let pods = by_resource("", "v1", "pods").ok_or_else(not_found)?;
        let request = WriteRequest {
            kind: pods,
            served: pods,
            name: name.to_string(),
            subresource: Subresource::Binding,
            ..request
        };
        self.assign(request, &object, warnings).await
    }

    /// Writes the Pod of a Binding that has been admitted.
    async fn assign(
        &self,
        request: WriteRequest,
        object: &Value,
        warnings: Vec<String>,
    ) -> Result<Response, ApiError> {
        let binding = Binding::parse(object, &request.name)?;

        let kind = request.kind;
        let request = WriteRequest {
            is_admitted: true,
            ..request
        };
        self.server
            .registry
            .modify(request, |pod| binding.apply(kind, pod))
            .await?;

        let status =
            json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
        Ok(self.with_warnings(response::json(201, &status), warnings))
    }
}

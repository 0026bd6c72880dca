//! Requests that delete an object or a collection.

use axum::response::Response;
use serde_json::{Value, json};
use svcnet_api::registry::EVICTION;
use svcnet_api::{ApiError, Kind, Reason, schema};

use super::{Call, request_body};
use crate::handlers::list::{Lister, Output, Window};
use crate::handlers::list_body::ListForm;
use crate::handlers::selection::Selection;
use crate::http::{Query, response};
use crate::object::{self, decode, projection};
use crate::registry::{DeleteOptions, Outcome, WriteRequest};

impl Call {
    pub(super) async fn delete(&self, body: &[u8]) -> Result<Response, ApiError> {
        let (request, options) = self.parse_deletion(body)?;
        let result = self.server.registry.delete(request, &options).await?;
        let kind = self.info.kind;
        if result.outcome == Outcome::Terminating || kind.returns_deleted {
            return self.write_response(&result, Vec::new()).await;
        }

        let status = deletion_status(kind, &self.info.name, &result.object);
        Ok(self.with_warnings(response::json(200, &status), Vec::new()))
    }

    /// The options of a deletion are in its body: `DeleteOptions` in JSON, YAML or protobuf. Without a body
    /// they are in the query.
    fn parse_deletion(&self, body: &[u8]) -> Result<(WriteRequest, DeleteOptions), ApiError> {
        let write_options = self.options()?;
        let mut request = self.request(&write_options);
        let raw_options = match body {
            [] => delete_parameters(&self.query)?,
            body => decode_options(request_body::media_type(&self.headers), body)?,
        };

        let options = DeleteOptions::of(&raw_options)?;
        request.dry_run |= options.dry_run;
        request.options = raw_options;
        Ok((request, options))
    }

    pub(super) async fn delete_collection(&self, body: &[u8]) -> Result<Response, ApiError> {
        let (request, options) = self.parse_deletion(body)?;
        let registry = &self.server.registry;
        let selection = Selection::of(&self.info, &self.query)?;
        let form = ListForm::plain(self.info.kind, &self.headers);

        let lister = Lister {
            registry,
            info: &self.info,
            custom: self.custom.as_ref(),
            selection: &selection,
            allowance: &self.allowance,
            // Deleted objects are no longer shared with the store.
            output: form.output().max(Output::Rendered),
        };
        let window = Window::of(registry, &self.query)?;
        let (mut page, download) = lister.page(&window).await?;
        lister.serve(&mut page).await?;

        let job = registry.budget.job();
        let mut deleted = Vec::new();
        for entry in page.entries {
            job.prepare_read(&entry.value).await?;
            let identity = projection::identity(&entry.value).map_err(object::corrupt_object_error)?;

            let request = WriteRequest {
                name: object::meta_text(&identity, "name").to_string(),
                ..request.clone()
            };

            match registry.delete(request, &options).await {
                // Kubernetes responds with the objects as it has listed them.
                Ok(_) => deleted.push(entry.value),
                // Another client deleted it first.
                Err(error) if error.reason == Reason::NotFound => {}
                Err(error) => return Err(error),
            }
        }

        let metadata = json!({"resourceVersion": registry.store.revision().to_string()});
        let response = form.render(&job, deleted, &metadata).await?;
        Ok(self.with_warnings(response::hold(response, download), Vec::new()))
    }
}

/// Decodes `DeleteOptions`. A mistyped option must not count as missing: a dry run would delete the object.
fn decode_options(media: &str, body: &[u8]) -> Result<Value, ApiError> {
    let (options, _) = decode::value(media, body)?;
    if !options.is_object() && !options.is_null() {
        return Err(ApiError::bad_request(
            "the body must be an object of type DeleteOptions",
        ));
    }

    // Clients send the options in the version of any group.
    if !matches!(options["kind"].as_str(), None | Some("" | "DeleteOptions")) {
        return Err(ApiError::bad_request(
            "decoded object cannot be converted to DeleteOptions",
        ));
    }

    // The options are not a kind, but the schema of an Eviction includes them.
    let mut eviction = json!({});
    eviction["deleteOptions"] = options;
    if let Some(error) = schema::check(&EVICTION, &eviction).type_error {
        return Err(ApiError::bad_request(error.replace(".deleteOptions.", ".")));
    }

    Ok(eviction["deleteOptions"].take())
}

/// An empty option does not count as missing, unless it is a precondition
/// (`Convert_url_Values_To_v1_DeleteOptions`).
fn delete_parameters(query: &Query) -> Result<Value, ApiError> {
    let mut options = json!({});

    if let Some(seconds) = query.first("gracePeriodSeconds") {
        let seconds: i64 = seconds.parse().map_err(|_| {
            let why = format!("strconv.ParseInt: parsing {seconds:?}: invalid syntax");
            ApiError::bad_request(why)
        })?;
        options["gracePeriodSeconds"] = seconds.into();
    }
    if let Some(policy) = query.first("propagationPolicy") {
        options["propagationPolicy"] = policy.into();
    }
    if query.has("orphanDependents") {
        options["orphanDependents"] = query.flag("orphanDependents").into();
    }
    for name in ["uid", "resourceVersion"] {
        if let Some(value) = query.get(name) {
            options["preconditions"][name] = value.into();
        }
    }

    Ok(options)
}

/// The response to a deletion after which the object is gone.
fn deletion_status(kind: &Kind, name: &str, object: &[u8]) -> Value {
    let object = projection::identity(object).unwrap_or_default();
    let uid = object::meta_text(&object, "uid");
    let mut details = json!({"name": name, "kind": kind.plural, "uid": uid});
    if !kind.group.is_empty() {
        details["group"] = kind.group.into();
    }
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details})
}

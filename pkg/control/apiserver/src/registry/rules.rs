//! The defaults and validation of all kinds: those in `svcnet-api`, those of the kinds that need a CEL
//! compiler, and the schemas of custom resources.

use serde_json::{Value, json};
use svcnet_api::registry::{EVICTION, SCALE, TOKEN_REQUEST};
use svcnet_api::unstored::BINDING;
use svcnet_api::{ApiError, FieldError, Kind, schema};
use svcnet_crd::definition;
use svcnet_crd::schema::Part;
use svcnet_crd::status::CLEANUP_FINALIZER;

use super::catalog::{self, CustomKind};
use super::{Registry, WriteRequest, address_pools, update};
use crate::object::decode::{self, FieldValidation};
use crate::object::{self, Subresource, meta_text, scale};

/// The maximum number of definitions. The largest known installations, of Crossplane's providers, have about
/// 1,000.
const DEFINITIONS_MAX: usize = 2000;
/// The maximum number of errors that are reported for one object.
const ERRORS_MAX: usize = 1000;
const GROUP_ADMISSION: &str = "admissionregistration.k8s.io";

pub(super) fn is_definition(kind: &Kind) -> bool {
    kind.group == "apiextensions.k8s.io" && kind.plural == "customresourcedefinitions"
}

pub(super) fn default(
    request: &WriteRequest,
    custom: Option<&CustomKind>,
    new: &mut Value,
    old: Option<&Value>,
) -> Result<(), ApiError> {
    if let Some(custom) = custom {
        return default_custom(custom, &request.subresource, new);
    }

    let kind = request.kind;
    if is_definition(kind) {
        definition::default(new, old);
    } else if kind.group == GROUP_ADMISSION {
        svcnet_admission::default(kind, new);
    }

    (kind.default)(new, old);
    schema::complete(kind, new);
    Ok(())
}

/// Kubernetes defaults the request's body, so a write adds no defaults of its version to the parts of the
/// object that it cannot change.
fn default_custom(custom: &CustomKind, subresource: &Subresource, new: &mut Value) -> Result<(), ApiError> {
    match subresource {
        Subresource::Scale => {
            custom.schema()?.prune(new);
        }
        Subresource::Status => {
            let mut completed = new.clone();
            custom.complete(&mut completed)?;
            update::take(new, &mut completed, "status");
        }
        // Reads rely on the stored defaults of the storage version.
        _ if custom.kind().status && !custom.version().storage => {
            let mut kept = json!({});
            update::take(&mut kept, new, "status");
            custom.complete(new)?;
            update::take(new, &mut kept, "status");
        }
        _ => custom.complete(new)?,
    }
    Ok(())
}

/// Adds the finalizer that keeps a definition until its objects are deleted.
pub(super) fn add_cleanup_finalizer(kind: &Kind, object: &mut Value) {
    if !is_definition(kind) || catalog::is_built_in(meta_text(object, "name")) {
        return;
    }

    let finalizers = object::metadata(object)
        .entry("finalizers")
        .or_insert_with(|| json!([]));
    if let Some(list) = finalizers.as_array_mut()
        && !list.iter().any(|finalizer| finalizer == CLEANUP_FINALIZER)
    {
        list.push(CLEANUP_FINALIZER.into());
    }
}

fn validate_custom(
    request: &WriteRequest,
    custom: &CustomKind,
    old: Option<&Value>,
    new: &Value,
) -> Result<Vec<FieldError>, ApiError> {
    let part = if request.subresource == Subresource::Status {
        Part::Status
    } else {
        Part::Object
    };
    let (mut errors, warnings) = custom.schema()?.validate_with_warnings(new, old, part);
    request.recorder.extend(warnings, Vec::new());

    if let Some(paths) = &custom.version().scale {
        errors.extend(scale::validate(new, paths, part));
    }
    Ok(errors)
}

/// The kind of a subresource's objects, if they have a schema of their own.
pub(super) fn subresource_kind(subresource: &Subresource) -> Option<&'static Kind> {
    match subresource {
        Subresource::Scale => Some(&SCALE),
        Subresource::Eviction => Some(&EVICTION),
        Subresource::Token => Some(&TOKEN_REQUEST),
        Subresource::Binding => Some(&BINDING),
        _ => None,
    }
}

/// Checks the types in the patched object of a subresource. Its handler would treat a mistyped field as
/// missing, and so scale a workload to zero.
fn decode_subresource(subresource: &Subresource, object: &mut Value) -> Result<(), ApiError> {
    if let Some(kind) = subresource_kind(subresource) {
        decode::check_schema(kind, None, object, &[], FieldValidation::Ignore).map_err(ApiError::internal)?;
    }
    Ok(())
}

impl Registry {
    pub(super) fn validate(
        &self,
        request: &WriteRequest,
        custom: Option<&CustomKind>,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<(), ApiError> {
        let kind = request.kind;
        let mut errors = match old {
            Some(old) if request.subresource == Subresource::Resize => kind.validate_resize(new, old),
            _ => kind.validate(new, old),
        };

        if let Some(custom) = custom {
            errors.extend(validate_custom(request, custom, old, new)?);
        } else if is_definition(kind) {
            errors.extend(self.validate_definition(request, old, new)?);
        } else if kind.group == GROUP_ADMISSION {
            errors.extend(svcnet_admission::validate(kind, new, old));
        } else if request.served.is_view() {
            errors.extend(request.served.validate(new, old));
        }

        if errors.is_empty() && kind.exclusive_addresses {
            errors = address_pools::conflicts(self, new, old);
        }

        if errors.is_empty() {
            return Ok(());
        }

        errors.truncate(ERRORS_MAX);
        Err(ApiError::invalid(kind, &request.name, &errors))
    }

    fn validate_definition(
        &self,
        request: &WriteRequest,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<Vec<FieldError>, ApiError> {
        if old.is_none() && self.catalog.all_installed().len() >= DEFINITIONS_MAX {
            let why = format!(
                "the cluster has {DEFINITIONS_MAX} CustomResourceDefinitions, which is the limit; delete \
                 unused ones"
            );
            return Err(ApiError::forbidden(request.kind, &request.name, &why));
        }

        let errors = definition::validate(new, old);
        if errors.is_empty() && request.subresource.is_none() {
            request
                .recorder
                .extend(definition::warnings(new, old), Vec::new());
        }
        Ok(errors)
    }

    /// Decodes and defaults an object that a webhook has patched.
    pub(crate) fn normalize(&self, request: &WriteRequest, object: &mut Value) -> Result<(), ApiError> {
        let kind = request.kind;
        if object["kind"] != kind.kind {
            return decode_subresource(&request.subresource, object);
        }

        let custom = self.catalog.custom(kind)?;
        let schema = custom.as_ref().map(CustomKind::schema).transpose()?;
        decode::check_schema(kind, schema, object, &[], FieldValidation::Ignore)
            .map_err(ApiError::internal)?;

        // The caller adds the defaults that depend on the stored object.
        let is_identified = !meta_text(object, "uid").is_empty();
        match custom {
            Some(custom) => custom.complete(object)?,
            None if kind.is_pod() && !is_identified => (kind.default)(object, None),
            None => {}
        }
        Ok(())
    }
}

//! Kubernetes' library for authorization checks. Each step returns a copy of the request with one more
//! attribute.

use svcnet_model::names;

use crate::error::{EvalError, Result, fail};
use crate::functions::Function as F;
use crate::types::Opaque::{Authorizer, GroupCheck, PathCheck, ResourceCheck};
use crate::value::{Extension, Value};

pub(super) fn call<'a>(function: F, arguments: &[Value<'a>]) -> Result<Value<'a>> {
    let (stage, authorizer, request) = match (function, arguments[0].extension()) {
        (F::Allowed, Some(Extension::Decision(decision))) => return Ok(decision.allowed.into()),
        (F::Reason, Some(Extension::Decision(decision))) => return Ok(decision.reason.clone().into()),
        (F::Errored, Some(Extension::Decision(decision))) => return Ok(decision.error.is_some().into()),
        (F::Error, Some(Extension::Decision(decision))) => {
            return Ok(decision.error.clone().unwrap_or_default().into());
        }
        (_, Some(Extension::Check(stage, authorizer, request))) => (*stage, *authorizer, request),
        _ => return Err(EvalError::no_overload()),
    };

    let mut request = request.clone();
    let value = string_argument(arguments, 1)?;

    let (next, attribute) = match (function, stage) {
        (F::Path, Authorizer) if value.trim().is_empty() => fail!("path must not be empty"),
        (F::Path, Authorizer) => (PathCheck, request.path.get_or_insert_default()),
        (F::Group, Authorizer) => (GroupCheck, &mut request.group),
        (F::ServiceAccount, Authorizer) => {
            let name = string_argument(arguments, 2)?;
            if !names::dns_subdomain(name).is_empty() {
                fail!("Invalid service account name");
            }
            if !names::dns_label(value).is_empty() {
                fail!("Invalid service account namespace");
            }

            let (namespace, _) = request.service_account.insert((String::new(), name.to_owned()));
            (Authorizer, namespace)
        }
        (F::Resource, GroupCheck) if value.trim().is_empty() => fail!("resource must not be empty"),
        (F::Resource, GroupCheck) => (ResourceCheck, &mut request.resource),
        (F::Subresource, ResourceCheck) => (stage, &mut request.subresource),
        (F::Namespace, ResourceCheck) => (stage, &mut request.namespace),
        (F::Name, ResourceCheck) => (stage, &mut request.name),
        (F::FieldSelector, ResourceCheck) => (stage, &mut request.field_selector),
        (F::LabelSelector, ResourceCheck) => (stage, &mut request.label_selector),
        (F::Check, PathCheck | ResourceCheck) => {
            request.verb = value.to_owned();
            return Ok(Extension::Decision(authorizer.check(&request)).into());
        }
        _ => return Err(EvalError::no_overload()),
    };

    *attribute = value.to_owned();
    Ok(Extension::Check(next, authorizer, request).into())
}

fn string_argument<'v>(arguments: &'v [Value<'_>], index: usize) -> Result<&'v str> {
    arguments
        .get(index)
        .and_then(Value::as_str)
        .ok_or_else(EvalError::no_overload)
}

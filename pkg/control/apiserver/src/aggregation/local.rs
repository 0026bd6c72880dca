//! The APIServices of the group versions that this server provides itself. They are informational: routing
//! does not depend on them.
//!
//! The built-in resource metrics API has no APIService, because Helm would refuse to install that of
//! metrics-server over it.

use futures::future::join_all;
use serde_json::{Value, json};
use svcnet_api::registry::by_resource;
use svcnet_api::{ApiError, Fields as _, Kind};

use super::condition::{Reason, available, with_condition};
use super::priority::Api;
use crate::object::{Subresource, Verb, meta_text};
use crate::reconcile::first_failure;
use crate::registry::{DeleteOptions, Registry, WriteRequest};

/// Marks the APIServices that the server maintains: `onstart` for built-in ones, `true` for those of custom
/// kinds.
const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    /// Also removes the built-in APIServices of another release. Later passes leave them alone, because that
    /// release may still run on another server.
    First,
    Later,
}

enum Operation {
    Create(Value),
    Restore {
        spec: Value,
    },
    Delete {
        revision: String,
    },
    /// Marks a local APIService as available, such as one whose `spec.service` was removed.
    MarkAvailable,
}

pub(super) fn api_services() -> Option<&'static Kind> {
    by_resource("apiregistration.k8s.io", "v1", "apiservices")
}

/// Whether each built-in group version has its APIService.
pub(crate) fn are_built_ins_registered(registry: &Registry) -> bool {
    let Some(kind) = api_services() else {
        return false;
    };
    Api::local(&[])
        .iter()
        .all(|api| registry.get(kind, "", &api.name()).is_some())
}

/// Attempts every write, and returns the first error. The writes are concurrent, so that they share one sync
/// of the disk.
pub(super) async fn reconcile(registry: &Registry, pass: Pass) -> Result<(), ApiError> {
    let Some(kind) = api_services() else {
        return Ok(());
    };

    let observed: Vec<Value> = registry.objects(Some(kind), None).collect();
    let plan = plan(&Api::local(&registry.catalog.custom_kinds()), &observed, pass);

    let writes = plan
        .into_iter()
        .map(|(name, operation)| apply(registry, kind, name, operation));
    first_failure(join_all(writes).await)
}

fn plan(desired: &[Api], observed: &[Value], pass: Pass) -> Vec<(String, Operation)> {
    let names: Vec<String> = desired.iter().map(Api::name).collect();
    let mut plan = Vec::new();
    for (api, name) in desired.iter().zip(&names) {
        let operation = match observed.iter().find(|object| meta_text(object, "name") == name) {
            None => Operation::Create(object(api)),
            Some(stored) if management_of(stored) != Management::Manual && !has_spec_of(stored, api) => {
                Operation::Restore { spec: spec(api) }
            }
            Some(_) => continue,
        };
        plan.push((name.clone(), operation));
    }

    for stored in observed {
        let name = meta_text(stored, "name");
        let is_managed = match management_of(stored) {
            Management::Always => true,
            Management::OnStart => pass == Pass::First,
            Management::Manual | Management::Unknown => false,
        };
        if is_managed && !names.iter().any(|desired| desired == name) {
            let revision = meta_text(stored, "resourceVersion").to_string();
            plan.push((name.to_string(), Operation::Delete { revision }));
        } else if !stored["spec"].has("service")
            && available(stored).is_none_or(|old| old["reason"] != "Local")
        {
            plan.push((name.to_string(), Operation::MarkAvailable));
        }
    }

    plan
}

/// The value of the label [`MANAGED`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Management {
    Manual,
    OnStart,
    Always,
    Unknown,
}

fn management_of(object: &Value) -> Management {
    match object["metadata"]["labels"].text(MANAGED) {
        "" => Management::Manual,
        "onstart" => Management::OnStart,
        "true" => Management::Always,
        _ => Management::Unknown,
    }
}

fn has_spec_of(stored: &Value, api: &Api) -> bool {
    let spec = &stored["spec"];
    !spec.has("service")
        && spec.number("groupPriorityMinimum") == api.group_priority
        && spec.number("versionPriority") == api.version_priority
}

fn object(api: &Api) -> Value {
    let managed = if api.is_built_in() { "onstart" } else { "true" };
    json!({
        "apiVersion": "apiregistration.k8s.io/v1",
        "kind": "APIService",
        "metadata": {"name": api.name(), "labels": {MANAGED: managed}},
        "spec": spec(api),
    })
}

fn spec(api: &Api) -> Value {
    let mut spec = json!({
        "version": api.version,
        "groupPriorityMinimum": api.group_priority,
        "versionPriority": api.version_priority,
    });
    if !api.group.is_empty() {
        spec["group"] = api.group.as_str().into();
    }
    spec
}

async fn apply(
    registry: &Registry,
    kind: &'static Kind,
    name: String,
    operation: Operation,
) -> Result<(), ApiError> {
    let verb = match operation {
        Operation::Create(_) => Verb::Create,
        Operation::Restore { .. } | Operation::MarkAvailable => Verb::Update,
        Operation::Delete { .. } => Verb::Delete,
    };
    let mut request = WriteRequest::housekeeping(verb, kind, "", &name);

    let written = match operation {
        Operation::Create(object) => registry.create(request, object).await,
        Operation::Restore { spec } => {
            registry
                .modify(request, |old| {
                    let mut new = old.clone();
                    new["spec"] = spec.clone();
                    Ok(new)
                })
                .await
        }
        Operation::MarkAvailable => {
            request.subresource = Subresource::Status;
            registry
                .modify(request, |old| Ok(with_available_condition(old)))
                .await
        }
        Operation::Delete { revision } => {
            let options = DeleteOptions {
                revision,
                ..DeleteOptions::default()
            };
            registry.delete(request, &options).await
        }
    };
    written.map(drop)
}

fn with_available_condition(api: &Value) -> Value {
    if api["spec"].has("service") {
        return api.clone();
    }
    with_condition(api, Reason::Local, "Local APIServices are always available")
}

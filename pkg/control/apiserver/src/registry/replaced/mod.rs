//! Admits the upstream manifests of components that svcnet replaces, so that they apply cleanly and only one
//! implementation is active.
//!
//! | module | what happens to the manifest's objects |
//! |---|---|
//! | `workloads` | new workloads are suspended: they are stored with a spec that runs no pods |
//! | `storage_class` | classes of local-path-provisioner get the built-in provisioner |
//! | `definitions` | CustomResourceDefinitions of built-in kinds keep the built-in content |
//!
//! Each change is recorded in an annotation, from which [`resume`] reverts it when the server starts with
//! the built-in component disabled. Pods that already run are never stopped.

mod component;
pub(crate) mod definitions;
pub(crate) mod storage_class;
mod workloads;

use std::sync::OnceLock;

use serde::Deserialize;
use serde_json::{Value, json};
use svcnet_api::ingress_class::{self, Owner};
use svcnet_api::metallb::GROUP as GROUP_METALLB;
use svcnet_api::registry::by_resource;
use svcnet_api::{ApiError, Fields as _, Kind, Reason};

use self::component::Component;
use super::{Registry, WriteRequest};
use crate::object::{self, Subresource, meta_text};

/// Marks an object whose function svcnet provides. The value is the name of the component in `--disable`.
const ANNOTATION_REPLACED: &str = "svcnet.io/replaced-by";
/// The value that the manifest specified for the field that svcnet has changed.
const ANNOTATION_ORIGINAL: &str = "svcnet.io/replaced-value";
/// The group of the Gateway API's experimental kinds, none of which is built in.
const GROUP_GATEWAY_EXPERIMENTAL: &str = "gateway.networking.x-k8s.io";

/// The values of the server's `--disable`. Unset means none.
pub(crate) type Disabled = OnceLock<Vec<String>>;

impl Registry {
    /// Whether svcnet's controller for a kind is disabled, so that warnings about its limits do not apply.
    pub(crate) fn is_left_to_upstream(&self, kind: &Kind) -> bool {
        let is_autoscaler = kind.group == "autoscaling" && kind.plural == "horizontalpodautoscalers";
        is_autoscaler && self.is_disabled("autoscaler")
    }

    pub(crate) fn is_disabled(&self, component: &str) -> bool {
        self.disabled
            .get()
            .is_some_and(|disabled| disabled.iter().any(|name| name == component))
    }
}

/// Changes an object of a replaced component, and adds a warning. Call this after field ownership is tracked,
/// so that no client owns the changes, and before validation.
pub(super) fn admit(
    registry: &Registry,
    request: &WriteRequest,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<(), ApiError> {
    let warning = match (request.kind.group, request.kind.plural) {
        (definitions::GROUP, definitions::PLURAL) => definitions::admit(old, new),
        _ if request.subresource == Subresource::Status => None,
        ("apps", "deployments" | "daemonsets") | ("batch", "jobs") => {
            workloads::admit(registry, request.kind, old, new)
        }
        ("", "services") => {
            mark_service(registry, new);
            None
        }
        ("networking.k8s.io", "ingressclasses") => ingress_class_warning(registry, new),
        (storage_class::GROUP, storage_class::PLURAL) => storage_class::admit(registry, request, old, new)?,
        _ => unsupported_kind_warning(registry, request.kind),
    };

    if let Some(warning) = warning {
        request.recorder.warn(warning);
    }
    Ok(())
}

/// Whether a webhook belongs to a replaced component that does not run, and would reject every request.
pub(crate) fn skips_webhook(registry: &Registry, webhook: &Value) -> bool {
    let namespace = webhook["clientConfig"]["service"].text("namespace");
    Component::of_webhook(webhook.text("name")).is_some_and(|component| {
        !namespace.is_empty()
            && component.is_built_in(registry)
            && !workloads::is_running(registry, component, Some(namespace))
    })
}

/// The webhooks that are not called, as `CONFIGURATION/WEBHOOK`.
pub(crate) fn skipped_webhooks(registry: &Registry) -> Vec<String> {
    let kind = by_resource(
        "admissionregistration.k8s.io",
        "v1",
        "validatingwebhookconfigurations",
    );

    let mut skipped = Vec::new();
    for configuration in registry.objects(kind, None) {
        let name = meta_text(&configuration, "name");
        for webhook in configuration.list("webhooks") {
            if skips_webhook(registry, webhook) {
                skipped.push(format!("{name}/{}", webhook.text("name")));
            }
        }
    }
    skipped
}

/// Reverts the changes to the objects of disabled components, and to workloads that no longer compete with a
/// built-in one. Attempts every write, and returns the first error.
pub(crate) async fn resume(registry: &Registry) -> Result<(), ApiError> {
    let mut result = Ok(());
    for (group, plural) in [
        ("apps", "deployments"),
        ("apps", "daemonsets"),
        ("batch", "jobs"),
        ("", "services"),
    ] {
        let Some(kind) = by_resource(group, "v1", plural) else {
            continue;
        };
        for stored in registry.objects(Some(kind), None) {
            if replaced_by(&stored)
                .is_some_and(|component| !component.is_built_in(registry) || may_resume(kind, &stored))
            {
                result = result.and(ignore_race(workloads::resume(registry, kind, &stored).await));
            }
        }
    }

    result.and(ignore_race(storage_class::resume(registry).await))
}

/// Whether a workload that an earlier release suspended may run, such as a second ingress controller.
fn may_resume(kind: &Kind, stored: &Value) -> bool {
    kind.group == "apps" && Component::of_workload(stored).is_none()
}

/// Ignores the error of a write that lost against a client or another server.
pub(crate) fn ignore_race(result: Result<(), ApiError>) -> Result<(), ApiError> {
    result.or_else(|error| match error.reason {
        Reason::AlreadyExists | Reason::Conflict | Reason::NotFound => Ok(()),
        _ => Err(error),
    })
}

/// Marks a Service that only suspended pods would serve, so that `svcnet status` expects no endpoints.
fn mark_service(registry: &Registry, service: &mut Value) {
    match Component::of_service(service) {
        Some(component) if component.is_built_in(registry) => mark(service, component),
        Some(_) => unmark(service),
        None => {}
    }
}

/// The warning for an additional class of ingress-nginx, whose author may expect separate addresses.
fn ingress_class_warning(registry: &Registry, class: &Value) -> Option<String> {
    let name = meta_text(class, "name");
    if !Component::Ingress.is_built_in(registry) {
        return None;
    }

    let is_alias =
        name != ingress_class::BUILT_IN && class["spec"]["controller"] == ingress_class::CONTROLLER_NGINX;

    let selects_nodes = class["metadata"]["annotations"][ingress_class::ANNOTATION_NODE_SELECTOR].is_string();

    let class = Deserialize::deserialize(class).ok()?;
    match ingress_class::owner(&class) {
        Owner::SecondInstallation => Some(format!(
            "svcnet does not serve this class: {}",
            ingress_class::why_not_served(name)
        )),
        Owner::BuiltIn if is_alias || selects_nodes => Some(format!(
            "the built-in ingress serves the class {name} at the same addresses as all other Ingresses. For \
             an address of its own, recreate it with the controller {}",
            ingress_class::CONTROLLER_ENTRANCE
        )),
        _ => None,
    }
}

/// The warning for a custom kind that extends a built-in API.
fn unsupported_kind_warning(registry: &Registry, kind: &Kind) -> Option<String> {
    let name = kind.kind;
    match kind.group {
        GROUP_METALLB
            if definitions::built_in(kind.group, kind.plural).is_none()
                && Component::LoadBalancer.is_built_in(registry) =>
        {
            Some(format!(
                "this {name} has no effect: svcnet's load balancer only supports layer 2. {}",
                Component::LoadBalancer.alternative()
            ))
        }
        GROUP_GATEWAY_EXPERIMENTAL if Component::Ingress.is_built_in(registry) => Some(format!(
            "this {name} has no effect on Gateways of the class svcnet"
        )),
        _ => None,
    }
}

fn annotation<'a>(object: &'a Value, name: &str) -> &'a str {
    object["metadata"]["annotations"].text(name)
}

/// Sets a key of a map of strings, such as labels, and creates the map if necessary.
fn set_entry(parent: &mut Value, map: &str, key: &str, value: &str) {
    let Some(parent) = parent.as_object_mut() else {
        return;
    };
    match parent.get_mut(map).and_then(Value::as_object_mut) {
        Some(entries) => entries.insert(key.to_string(), value.into()),
        None => parent.insert(map.to_string(), json!({key: value})),
    };
}

fn annotate(object: &mut Value, name: &str, value: &str) {
    set_entry(&mut object["metadata"], "annotations", name, value);
}

/// Adds the metadata without which Helm refuses to install over an object, unless a release owns it already.
fn add_helm_ownership(object: &mut Value, release: &str, namespace: &str) {
    const RELEASE_NAME: &str = "meta.helm.sh/release-name";
    if annotation(object, RELEASE_NAME).is_empty() {
        annotate(object, RELEASE_NAME, release);
        annotate(object, "meta.helm.sh/release-namespace", namespace);
        set_entry(
            &mut object["metadata"],
            "labels",
            "app.kubernetes.io/managed-by",
            "Helm",
        );
    }
}

/// Sets an empty last applied configuration. `kubectl apply` warns about objects that have none.
fn add_last_applied(object: &mut Value) {
    let applied = json!({
        "apiVersion": object["apiVersion"],
        "kind": object["kind"],
        "metadata": {"name": meta_text(object, "name")},
    });
    annotate(
        object,
        "kubectl.kubernetes.io/last-applied-configuration",
        &applied.to_string(),
    );
}

/// Resets the managed fields so that no manager owns a field that a manifest sets, and server-side apply has
/// no conflicts. With an empty list, the first apply would attribute all fields to another manager.
fn reset_managed_fields(object: &mut Value) {
    let fields = json!({"f:metadata": {"f:annotations": {format!("f:{ANNOTATION_REPLACED}"): {}}}});
    let entry = json!({
        "manager": "svcnet",
        "operation": "Update",
        "apiVersion": object["apiVersion"],
        "time": meta_text(object, "creationTimestamp"),
        "fieldsType": "FieldsV1",
        "fieldsV1": fields,
    });
    object::metadata(object).insert("managedFields".to_string(), json!([entry]));
}

/// Removes a field that svcnet overrides from all managers. Otherwise a server-side apply of the same
/// manifest by another manager would conflict, because its value differs from the stored one.
fn release_field(object: &mut Value, path: &[&str]) {
    let entries = object.pointer_mut("/metadata/managedFields");
    if let Some(entries) = entries.and_then(Value::as_array_mut) {
        entries.retain_mut(|entry| {
            let Some(set) = entry.get_mut("fieldsV1") else {
                return true;
            };
            let is_emptied = remove_from_set(set, path);
            !is_emptied
        });
    }
}

/// Removes a path from a FieldsV1 set. Returns whether the removal has emptied the set.
fn remove_from_set(set: &mut Value, path: &[&str]) -> bool {
    let Some((field, rest)) = path.split_first() else {
        return true;
    };
    let Some(members) = set.as_object_mut() else {
        return false;
    };

    let key = format!("f:{field}");
    let is_removed = members
        .get_mut(&key)
        .is_some_and(|child| remove_from_set(child, rest));
    if is_removed {
        members.remove(&key);
    }
    is_removed && members.is_empty()
}

fn mark(object: &mut Value, component: Component) {
    annotate(object, ANNOTATION_REPLACED, component.name());
}

fn replaced_by(object: &Value) -> Option<Component> {
    let name = annotation(object, ANNOTATION_REPLACED);
    Component::ALL
        .into_iter()
        .find(|component| component.name() == name)
}

fn unmark(object: &mut Value) {
    let annotations = object.pointer_mut("/metadata/annotations");
    if let Some(annotations) = annotations.and_then(Value::as_object_mut) {
        annotations.remove(ANNOTATION_REPLACED);
        annotations.remove(ANNOTATION_ORIGINAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_ingress_controller_is_released() {
        let deployments = by_resource("apps", "v1", "deployments").unwrap();
        for (class, expected) in [
            ("k8s.io/internal-ingress-nginx", true),
            ("k8s.io/ingress-nginx", false),
        ] {
            let container =
                json!({"image": "ingress-nginx/controller", "args": ["--controller-class", class]});
            let workload = json!({"spec": {"template": {"spec": {"containers": [container]}}}});
            assert_eq!(may_resume(deployments, &workload), expected, "{class}");
        }
    }
}

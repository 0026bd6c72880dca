//! The CustomResourceDefinitions of built-in kinds, for clients that check whether a kind is installed.
//!
//! Their schemas declare the fields and their types, from which Terraform derives the type of an object. They
//! are derived from the built-in OpenAPI documents: upstream's would take megabytes. Clients can change the
//! labels and annotations, which Helm needs.

use serde_json::{Value, json};
use svcnet_api::metallb::GROUP as GROUP_METALLB;
use svcnet_api::registry::{by_resource, kinds, stored_kinds};
use svcnet_api::schema::structural_schema;
use svcnet_api::wellknown::{GROUP_GATEWAY, NAMESPACE_METALLB};
use svcnet_api::{ApiError, Kind};
use svcnet_store::{Change, CommitError, Write};

use super::{add_helm_ownership, add_last_applied, annotate, reset_managed_fields};
use crate::object::{self, meta_text};
use crate::registry::Registry;

pub(super) const GROUP: &str = "apiextensions.k8s.io";
pub(super) const PLURAL: &str = "customresourcedefinitions";

const GATEWAY_ANNOTATIONS: [(&str, &str); 3] = [
    (
        "api-approved.kubernetes.io",
        "https://github.com/kubernetes-sigs/gateway-api/pull/4530",
    ),
    ("gateway.networking.k8s.io/bundle-version", "v1.6.1"),
    // The built-in kinds have fields of this channel, such as `retry`.
    ("gateway.networking.k8s.io/channel", "experimental"),
];

/// The kind CustomResourceDefinition.
pub(crate) fn kind() -> Option<&'static Kind> {
    by_resource(GROUP, "v1", PLURAL)
}

/// The built-in kinds that Kubernetes would serve as custom resources.
pub(crate) fn defined_kinds() -> impl Iterator<Item = &'static Kind> {
    stored_kinds().filter(|kind| [GROUP_GATEWAY, GROUP_METALLB].contains(&kind.group))
}

pub(super) fn built_in(group: &str, plural: &str) -> Option<&'static Kind> {
    defined_kinds().find(|kind| kind.group == group && kind.plural == plural)
}

/// Replaces the content of a definition of a built-in kind. Returns the warning for the client.
pub(super) fn admit(old: Option<&Value>, new: &mut Value) -> Option<String> {
    let (plural, group) = meta_text(new, "name").split_once('.')?;
    let defined = built_in(group, plural)?;

    let is_changed = old.is_none_or(|old| old["spec"] != new["spec"]);
    describe(defined, new);
    if !is_changed {
        return None;
    }

    Some(format!(
        "the kinds of {} that svcnet has built in are served with its own schemas and versions: their \
         CustomResourceDefinitions have no effect",
        defined.group
    ))
}

pub(crate) fn exists(registry: &Registry, defined: &Kind) -> bool {
    kind().is_some_and(|kind| registry.get(kind, "", &defined.resource()).is_some())
}

/// Creates the definition of a built-in kind, or updates that of another release. This bypasses admission:
/// no webhook or policy can hide a kind that is served.
pub(crate) async fn publish(registry: &Registry, defined: &'static Kind) -> Result<(), ApiError> {
    let Some(write) = plan(registry, defined)? else {
        return Ok(());
    };

    match registry.store.commit_all(vec![write]).await {
        // A client or another server has written it meanwhile.
        Ok(_) | Err(CommitError::Conflict { .. }) => Ok(()),
        Err(error) => Err(ApiError::internal(error)),
    }
}

/// The write that a definition needs, if any. The parsed schemas are freed before it is committed.
fn plan(registry: &Registry, defined: &Kind) -> Result<Option<Write>, ApiError> {
    let Some(kind) = kind() else {
        return Ok(None);
    };

    let name = defined.resource();
    let entry = registry.get(kind, "", &name);
    let stored = entry.as_ref().map(object::parse).transpose()?;

    let mut desired = stored.clone().unwrap_or_else(|| {
        let uid = uuid::Uuid::new_v4().to_string();
        let metadata = json!({"name": name, "uid": uid, "creationTimestamp": object::now()});
        json!({"apiVersion": kind.api_version(), "kind": kind.kind, "metadata": metadata})
    });
    describe(defined, &mut desired);

    if stored.as_ref() == Some(&desired) {
        return Ok(None);
    }

    Ok(Some(Write {
        key: registry.key(kind, "", &name),
        change: Change::Put(object::template(&desired)),
        expect: entry.map(|entry| entry.revision),
        guards: Vec::new(),
    }))
}

/// Sets everything in a definition that svcnet determines.
fn describe(defined: &Kind, definition: &mut Value) {
    let names = names(defined);
    let versions = kinds()
        .iter()
        .filter(|kind| kind.group == defined.group && kind.plural == defined.plural);
    definition["spec"] = json!({
        "group": defined.group,
        "names": names,
        "scope": if defined.namespaced { "Namespaced" } else { "Cluster" },
        "versions": versions.map(version).collect::<Vec<_>>(),
        "conversion": {"strategy": "None"},
    });

    let created = meta_text(definition, "creationTimestamp");
    let conditions = [
        condition("NamesAccepted", "NoConflicts", "no conflicts found", created),
        condition("Established", "BuiltIn", "the kind is built into svcnet", created),
    ];
    definition["status"] =
        json!({"acceptedNames": names, "conditions": conditions, "storedVersions": [defined.version]});

    object::metadata(definition).insert("generation".to_string(), 1.into());
    if defined.group == GROUP_GATEWAY {
        for (name, value) in GATEWAY_ANNOTATIONS {
            annotate(definition, name, value);
        }
    } else {
        add_helm_ownership(definition, "metallb", NAMESPACE_METALLB);
    }

    // kubectl's own annotation would contain the schema.
    add_last_applied(definition);
    reset_managed_fields(definition);
}

fn condition(type_: &str, reason: &str, message: &str, since: &str) -> Value {
    json!({
        "type": type_,
        "status": "True",
        "reason": reason,
        "message": message,
        "lastTransitionTime": since,
    })
}

fn names(defined: &Kind) -> Value {
    let mut names = json!({
        "kind": defined.kind,
        "listKind": format!("{}List", defined.kind),
        "plural": defined.plural,
        "singular": defined.singular,
    });
    for (field, values) in [
        ("shortNames", defined.short_names),
        ("categories", defined.categories),
    ] {
        if !values.is_empty() {
            names[field] = json!(values);
        }
    }
    names
}

fn version(kind: &Kind) -> Value {
    let mut version = json!({"name": kind.version, "served": true, "storage": !kind.is_view()});
    version["schema"]["openAPIV3Schema"] = structural_schema(kind).into();
    if kind.status {
        version["subresources"] = json!({"status": {}});
    }
    version
}

#[cfg(test)]
mod tests {
    use svcnet_crd::definition;

    use super::*;

    #[test]
    fn built_in_definitions_are_valid_and_have_all_defaults() {
        for defined in defined_kinds() {
            let name = defined.resource();
            let mut new = json!({"metadata": {"name": name, "creationTimestamp": object::now()}});
            describe(defined, &mut new);
            assert_eq!(definition::validate(&new, None), [], "{name}");
            assert_eq!(definition::validate(&new, Some(&new)), [], "{name}");

            let mut defaulted = new.clone();
            definition::default(&mut defaulted, Some(&new));
            assert_eq!(defaulted, new, "{name}");
        }
    }
}

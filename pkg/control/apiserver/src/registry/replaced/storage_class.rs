//! The StorageClasses of local-path-provisioner. The provisioner of a class is immutable, and upstream's
//! class has the name of the built-in one, so the manifest only applies if its provisioner is replaced.

use serde_json::{Value, json};
use svcnet_api::read::volume::{BUILT_IN_CLASS, BUILT_IN_PROVISIONER};
use svcnet_api::registry::by_resource;
use svcnet_api::{ApiError, Fields as _, Kind};

use super::component::Component;
use super::{
    ANNOTATION_ORIGINAL, add_helm_ownership, add_last_applied, annotate, annotation, mark, release_field,
    replaced_by, reset_managed_fields, unmark, workloads,
};
use crate::object::{self, Verb, meta_text};
use crate::registry::{DeleteOptions, Registry, WriteRequest};

pub(super) const GROUP: &str = "storage.k8s.io";
pub(super) const PLURAL: &str = "storageclasses";

const COMPONENT: Component = Component::LocalStorage;
const ANNOTATION_DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";

/// The release and the namespace in the instructions of upstream's chart.
const HELM_RELEASE: &str = "local-path-storage";

pub(crate) fn kind() -> Option<&'static Kind> {
    by_resource(GROUP, "v1", PLURAL)
}

/// Replaces the provisioner of an upstream class with the built-in one. Returns the warning for the client.
pub(super) fn admit(
    registry: &Registry,
    request: &WriteRequest,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<Option<String>, ApiError> {
    let is_active = COMPONENT.is_built_in(registry);
    if old.is_none() && is_built_in_class(new) {
        if !is_active {
            let why = "this name is reserved for local-path-provisioner, because the server runs with \
                --disable local-storage";
            return Err(ApiError::forbidden(request.kind, &request.name, why));
        }
        make_adoptable(new);
        return Ok(None);
    }

    let provisioner = new.text("provisioner").to_string();
    if !is_active || !is_upstream(&provisioner) {
        return Ok(None);
    }

    // The classes of an upstream provisioner that is running are left unchanged.
    let is_replaced = match old {
        Some(old) => old["provisioner"] == BUILT_IN_PROVISIONER,
        None => !workloads::is_running(registry, COMPONENT, None),
    };
    if !is_replaced {
        return Ok(None);
    }

    new["provisioner"] = BUILT_IN_PROVISIONER.into();
    release_field(new, &["provisioner"]);
    annotate(new, ANNOTATION_ORIGINAL, &provisioner);
    mark(new, COMPONENT);
    Ok(Some(format!(
        "{} serves this class, and ignores the paths and parameters of {}. {}",
        COMPONENT.built_in(),
        COMPONENT.upstream(),
        COMPONENT.alternative()
    )))
}

/// Restores the classes of local-path-provisioner if the built-in one is disabled. Existing volumes do not
/// depend on their class.
pub(super) async fn resume(registry: &Registry) -> Result<(), ApiError> {
    if COMPONENT.is_built_in(registry) {
        return Ok(());
    }
    let Some(kind) = kind() else {
        return Ok(());
    };

    for mut class in registry.objects(Some(kind), None) {
        let original = annotation(&class, ANNOTATION_ORIGINAL).to_string();
        let was_replaced = replaced_by(&class).is_some() && is_upstream(&original);
        if !was_replaced && !is_built_in_class(&class) {
            continue;
        }

        let name = meta_text(&class, "name").to_string();
        let request = WriteRequest::housekeeping(Verb::Delete, kind, "", &name);
        let options = DeleteOptions {
            uid: meta_text(&class, "uid").to_string(),
            ..DeleteOptions::default()
        };
        registry.delete(request, &options).await?;

        if was_replaced {
            class["provisioner"] = original.into();
            unmark(&mut class);
            object::metadata(&mut class).remove("resourceVersion");

            let request = WriteRequest::housekeeping(Verb::Create, kind, "", &name);
            registry.create(request, class).await?;
        }
    }
    Ok(())
}

/// Whether upstream's manifest has been applied to the built-in class. `None` if the class does not exist.
pub(crate) fn is_adopted(registry: &Registry) -> Option<bool> {
    let kind = kind()?;
    let entry = registry.get(kind, "", BUILT_IN_CLASS)?;
    Some(object::parse(&entry).is_ok_and(|class| replaced_by(&class).is_some()))
}

/// Creates the built-in class after it was deleted with upstream's manifest.
pub(crate) async fn recreate(registry: &Registry) -> Result<(), ApiError> {
    if !COMPONENT.is_built_in(registry) {
        return Ok(());
    }
    let Some(kind) = kind() else {
        return Ok(());
    };

    let mut class = json!({
        "apiVersion": kind.api_version(),
        "kind": kind.kind,
        "metadata": {"name": BUILT_IN_CLASS},
        "provisioner": BUILT_IN_PROVISIONER,
        "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer",
    });

    // The newest default class wins, so this one would displace the user's.
    let has_default = registry
        .objects(Some(kind), None)
        .any(|other| annotation(&other, ANNOTATION_DEFAULT) == "true");
    if !has_default {
        annotate(&mut class, ANNOTATION_DEFAULT, "true");
    }

    let request = WriteRequest::internal(Verb::Create, kind, "", BUILT_IN_CLASS);
    registry.create(request, class).await.map(drop)
}

/// Lets kubectl and Helm adopt the built-in class, unless one of them creates it.
fn make_adoptable(class: &mut Value) {
    let is_managed = class["metadata"]
        .list("managedFields")
        .iter()
        .map(|entry| entry.text("manager"))
        .any(|manager| manager.starts_with("kubectl") || manager.starts_with("helm"));
    if is_managed {
        return;
    }

    add_helm_ownership(class, HELM_RELEASE, HELM_RELEASE);
    add_last_applied(class);
    reset_managed_fields(class);
}

fn is_built_in_class(class: &Value) -> bool {
    meta_text(class, "name") == BUILT_IN_CLASS && class["provisioner"] == BUILT_IN_PROVISIONER
}

/// Whether this is local-path-provisioner. Its chart derives the provisioner's name from the release.
fn is_upstream(provisioner: &str) -> bool {
    provisioner == "rancher.io/local-path"
        || (provisioner.starts_with("cluster.local/") && provisioner.ends_with("local-path-provisioner"))
}

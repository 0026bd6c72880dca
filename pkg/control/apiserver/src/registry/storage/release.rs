//! Removes the protection finalizers in a build without the volume controllers.
//!
//! Such a server adds no finalizer, but its store may have objects from a full build. It releases only those
//! that nothing refers to, because a full server in the same cluster relies on the protection.

use std::sync::atomic::Ordering;

use serde_json::Value;
use svcnet_api::registry::{by_resource, stored_kinds};
use svcnet_api::{ApiError, Fields as _, Kind};

use super::{CLAIMS, VOLUMES};
use crate::object::{self, Verb, meta_text};
use crate::registry::delete::{contains_bytes, grace_period};
use crate::registry::replaced::ignore_race;
use crate::registry::{Registry, WriteRequest};

impl Registry {
    pub(crate) fn disable_volume_controllers(&self) {
        self.lacks_volume_controllers.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_volume_controllers(&self) -> bool {
        !self.lacks_volume_controllers.load(Ordering::Relaxed)
    }

    /// Releases the deleted objects that are no longer in use, unless the controllers do. Attempts every
    /// write, and returns the first error.
    pub(crate) async fn release_unused_storage(&self) -> Result<(), ApiError> {
        if self.has_volume_controllers() {
            return Ok(());
        }

        let mut result = Ok(());
        for kind in stored_kinds() {
            let Some(protection) = kind.protection else {
                continue;
            };

            for entry in self.entries(kind, None) {
                // Few objects are being deleted: the others are not parsed.
                if contains_bytes(&entry.value, b"\"deletionTimestamp\"")
                    && let Ok(stored) = object::parse(&entry)
                    && is_held(&stored, protection)
                    && !self.is_in_use(kind, &stored)
                {
                    let released = self.remove_protection(kind, stored, protection).await;
                    result = result.and(ignore_race(released));
                }
            }
        }

        result
    }

    fn is_in_use(&self, kind: &Kind, stored: &Value) -> bool {
        let name = meta_text(stored, "name");
        match kind.plural {
            CLAIMS => self.any_core_object("pods", Some(meta_text(stored, "namespace")), &|pod| {
                uses_claim(pod, name)
            }),
            VOLUMES => self.any_core_object(CLAIMS, None, &|claim| claim["spec"].text("volumeName") == name),
            _ => [CLAIMS, VOLUMES]
                .iter()
                .any(|plural| self.any_core_object(plural, None, &|user| uses_attributes_class(user, name))),
        }
    }

    /// An object that does not parse counts as a match.
    fn any_core_object(
        &self,
        plural: &str,
        namespace: Option<&str>,
        matches: &dyn Fn(&Value) -> bool,
    ) -> bool {
        let Some(kind) = by_resource("", "v1", plural) else {
            return false;
        };
        self.entries(kind, namespace)
            .any(|entry| object::parse(&entry).map_or(true, |object| matches(&object)))
    }

    /// Fails with a conflict if the object has changed since it was read.
    async fn remove_protection(
        &self,
        kind: &'static Kind,
        mut stored: Value,
        protection: &str,
    ) -> Result<(), ApiError> {
        if let Some(Value::Array(finalizers)) = stored.pointer_mut("/metadata/finalizers") {
            finalizers.retain(|finalizer| finalizer != protection);
        }

        let namespace = meta_text(&stored, "namespace");
        let request = WriteRequest::internal(Verb::Update, kind, namespace, meta_text(&stored, "name"));
        self.modify(request, |_| Ok(stored.clone())).await.map(drop)
    }
}

fn is_held(stored: &Value, protection: &str) -> bool {
    let finalizers = stored["metadata"].list("finalizers");
    object::is_terminating(stored) && finalizers.iter().any(|finalizer| finalizer == protection)
}

fn uses_claim(pod: &Value, claim: &str) -> bool {
    // A stopped pod that is deleted in the foreground waits for its ephemeral claims.
    let has_stopped = object::is_terminating(pod) && grace_period(pod) == 0;
    if has_stopped || pod["spec"].text("nodeName").is_empty() {
        return false;
    }

    pod["spec"].list("volumes").iter().any(|volume| {
        if volume.has("ephemeral") {
            format!("{}-{}", meta_text(pod, "name"), volume.text("name")) == claim
        } else {
            volume["persistentVolumeClaim"].text("claimName") == claim
        }
    })
}

/// `user` is a claim or a volume.
fn uses_attributes_class(user: &Value, class: &str) -> bool {
    let status = &user["status"];
    [
        user["spec"].text("volumeAttributesClassName"),
        status.text("currentVolumeAttributesClassName"),
        status["modifyVolumeStatus"].text("targetVolumeAttributesClassName"),
    ]
    .contains(&class)
}

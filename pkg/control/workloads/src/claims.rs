//! Which dependents belong to a controller: it adopts orphans that its selector matches, and releases
//! dependents that it no longer matches, as `ControllerRefManager` of kube-controller-manager does.

use serde_json::{Value, json};
use svcnet_model::wellknown::ANNOTATION_MIRROR;
use svcnet_runtime::ResourceName;

use crate::kind::Kind;
use crate::object::job::FINALIZER;
use crate::object::{Controller, Entry};
use crate::operation::Operation;
use crate::view::objects::Objects;

impl Controller<'_> {
    /// Returns the dependents that this controller owns afterwards, and the operations that adopt or release.
    pub(crate) fn claim<'v, V: Entry>(
        &self,
        resource: ResourceName,
        objects: &'v Objects<V>,
    ) -> (Vec<&'v V>, Vec<Operation>) {
        self.claim_eligible(resource, objects, &|_| true)
    }

    /// Like [`Self::claim`], with a requirement in addition to the selector.
    pub(crate) fn claim_eligible<'v, V: Entry>(
        &self,
        resource: ResourceName,
        objects: &'v Objects<V>,
        is_eligible: &dyn Fn(&V) -> bool,
    ) -> (Vec<&'v V>, Vec<Operation>) {
        let matches = |object: &V| self.selector.matches(&object.meta().labels) && is_eligible(object);
        let mut claimed = Vec::new();
        let mut operations = Vec::new();
        for object in objects.owned_by(&self.meta.uid) {
            let meta = object.meta();
            // A terminating controller releases nothing.
            if matches(object) || self.meta.is_terminating {
                claimed.push(object);
            } else {
                operations.push(Operation::patch(resource, meta, self.release_patch()));
            }
        }

        if self.meta.is_terminating {
            return (claimed, operations);
        }

        let mut adoptions = Vec::new();
        for object in objects.orphans_in(&self.meta.key.namespace) {
            let meta = object.meta();
            // The Pods of the built-in ingress match the selector of a suspended ingress-nginx DaemonSet.
            let is_agent = meta.annotation(ANNOTATION_MIRROR) == Some("svcnet");
            if !meta.is_terminating && !is_agent && matches(object) {
                adoptions.push(Operation::patch(resource, meta, self.adoption_patch()));
                claimed.push(object);
            }
        }

        if !adoptions.is_empty() {
            operations.push(Operation::VerifyOwner);
            operations.append(&mut adoptions);
        }

        (claimed, operations)
    }

    fn release_patch(&self) -> Value {
        let owner = json!({"$patch": "delete", "uid": self.meta.uid});
        if self.kind == Kind::Job {
            json!({
                "metadata": {"ownerReferences": [owner], "$deleteFromPrimitiveList/finalizers": [FINALIZER]},
            })
        } else {
            json!({"metadata": {"ownerReferences": [owner]}})
        }
    }

    fn adoption_patch(&self) -> Value {
        if self.kind == Kind::Job {
            // A Job only counts pods that have its finalizer.
            json!({"metadata": {"ownerReferences": [self.reference()], "finalizers": [FINALIZER]}})
        } else {
            json!({"metadata": {"ownerReferences": [self.reference()]}})
        }
    }
}

//! CSIStorageCapacity: the free space of a storage class on some nodes, which the scheduler considers.

use serde_json::Value;

use super::{is_equivalent, is_negative};
use crate::columns::{CREATED_AT, NAME};
use crate::field::FieldError;
use crate::kind::Kind;
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

pub(crate) const KIND: Kind = Kind {
    group: "storage.k8s.io",
    kind: "CSIStorageCapacity",
    plural: "csistoragecapacities",
    singular: "csistoragecapacity",
    columns: &[NAME, CREATED_AT],
    validate,
    revision_required: true,
    ..Kind::BASE
};

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let topology = Field::of(new, "nodeTopology");
    let class = Field::of(new, "storageClassName");
    let capacity = Field::of(new, "capacity");

    let mut errors = topology.check_label_selector();
    errors.extend(class.check(names::dns_subdomain));
    if is_negative(capacity.text()) {
        errors.push(capacity.invalid("must be greater than or equal to 0"));
    }

    if let Some(old) = old {
        // A missing topology selects no node, and an empty one selects all.
        if topology.is_set() != old.has("nodeTopology")
            || !is_equivalent(topology.value, &old["nodeTopology"])
        {
            errors.push(topology.invalid("field is immutable"));
        }
        errors.extend(class.check_unchanged(&old["storageClassName"]));
    }

    errors
}

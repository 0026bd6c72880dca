//! Lease: heartbeats and leader elections.

use serde_json::Value;

use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::rules::{Checks as _, Field};
use crate::wellknown::{LEASE_CONTROLLER, NAMESPACE_NODE_LEASE, NAMESPACE_SYSTEM};

pub(crate) const KIND: Kind = Kind {
    group: "coordination.k8s.io",
    kind: "Lease",
    plural: "leases",
    singular: "lease",
    volatile: true,
    columns: &COLUMNS,
    validate,
    create_on_update: true,
    revision_required: true,
    // Any other Lease is a leader election: if a restart lost it, a second leader would start.
    lost_on_restart: |namespace, name| {
        namespace == NAMESPACE_NODE_LEASE || (namespace == NAMESPACE_SYSTEM && name == LEASE_CONTROLLER)
    },
    ..Kind::BASE
};

const COLUMNS: [Column; 3] = [
    NAME,
    column(
        "Holder",
        "holderIdentity contains the identity of the holder of a current lease.",
        |lease, _| lease["spec"]["holderIdentity"].clone(),
    ),
    AGE,
];

fn validate(new: &Value, _old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = Vec::new();

    let duration = spec.get("leaseDurationSeconds");
    if duration.is_set() && duration.number() < 1 {
        errors.push(duration.invalid("must be greater than 0"));
    }
    errors.extend(spec.get("leaseTransitions").check_not_negative());

    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn lease(seconds: i64) -> Value {
        let metadata = json!({"name": "n1", "namespace": "kube-node-lease"});
        json!({"metadata": metadata, "spec": {"leaseDurationSeconds": seconds}})
    }

    #[test]
    fn a_lease_lasts() {
        assert!(KIND.validate(&lease(6), None).is_empty());
        assert_eq!(
            KIND.validate(&lease(0), None)[0].to_string(),
            "spec.leaseDurationSeconds: Invalid value: 0: must be greater than 0"
        );
    }
}

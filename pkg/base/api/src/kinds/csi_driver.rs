//! CSIDriver: how kubelets use a storage driver. Defaults and messages are those of kube-apiserver
//! (pkg/apis/storage).

use std::collections::HashSet;

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::rules::{Checks as _, Field, Fields, ensure_object, set_default};

const FS_GROUP_POLICIES: [&str; 3] = ["File", "None", "ReadWriteOnceWithFSType"];
const LIFECYCLE_MODES: [&str; 2] = ["Ephemeral", "Persistent"];

pub(crate) const KIND: Kind = Kind {
    group: "storage.k8s.io",
    kind: "CSIDriver",
    plural: "csidrivers",
    singular: "csidriver",
    namespaced: false,
    columns: &COLUMNS,
    default,
    validate,
    generation: true,
    ..Kind::BASE
};

const COLUMNS: [Column; 8] = [
    NAME,
    Column {
        type_: "boolean",
        ..column(
            "AttachRequired",
            "attachRequired indicates this CSI volume driver requires an attach operation",
            |driver, _| driver["spec"]["attachRequired"].clone(),
        )
    },
    Column {
        type_: "boolean",
        ..column(
            "PodInfoOnMount",
            "podInfoOnMount indicates this CSI volume driver requires additional pod information",
            |driver, _| driver["spec"]["podInfoOnMount"].clone(),
        )
    },
    Column {
        type_: "boolean",
        ..column(
            "StorageCapacity",
            "storageCapacity indicates that the CSI volume driver reports its storage capacity",
            |driver, _| driver["spec"]["storageCapacity"].clone(),
        )
    },
    column(
        "TokenRequests",
        "tokenRequests indicates the CSI driver needs pods' service account tokens",
        |driver, _| {
            let audiences: Vec<&str> = driver["spec"]
                .list("tokenRequests")
                .iter()
                .map(|request| request.text("audience"))
                .collect();
            if audiences.is_empty() {
                json!("<unset>")
            } else {
                json!(audiences.join(","))
            }
        },
    ),
    Column {
        type_: "boolean",
        ..column(
            "RequiresRepublish",
            "requiresRepublish indicates the CSI driver wants its volumes published periodically",
            |driver, _| driver["spec"]["requiresRepublish"].clone(),
        )
    },
    column(
        "Modes",
        "volumeLifecycleModes defines what kind of volumes this CSI volume driver supports",
        |driver, _| {
            let modes: Vec<&str> = driver["spec"]
                .list("volumeLifecycleModes")
                .iter()
                .filter_map(Value::as_str)
                .collect();
            json!(modes.join(","))
        },
    ),
    AGE,
];

fn default(new: &mut Value, _old: Option<&Value>) {
    let spec = ensure_object(new, "spec");
    // Its feature gate, VolumeLimitScaling, is off by default.
    spec.remove("preventPodSchedulingIfMissing");
    set_default(spec, "attachRequired", true);
    set_default(spec, "podInfoOnMount", false);
    set_default(spec, "storageCapacity", false);
    set_default(spec, "requiresRepublish", false);
    set_default(spec, "seLinuxMount", false);
    set_default(spec, "fsGroupPolicy", "ReadWriteOnceWithFSType");
    set_default(spec, "volumeLifecycleModes", json!(["Persistent"]));
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = Vec::new();
    errors.extend(
        spec.get("fsGroupPolicy")
            .check_optional_one_of(&FS_GROUP_POLICIES),
    );

    let mut audiences = HashSet::new();
    for request in spec.get("tokenRequests").items() {
        let audience = request.get("audience");
        if !audiences.insert(audience.text()) {
            errors.push(audience.duplicate());
        }
    }

    let in_secrets = spec.get("serviceAccountTokenInSecrets");
    if in_secrets.is_set() && audiences.is_empty() {
        errors.push(
            in_secrets.invalid("serviceAccountTokenInSecrets is set but no tokenRequests are specified"),
        );
    }

    let period = spec.get("nodeAllocatableUpdatePeriodSeconds");
    if period.is_set() && period.number() < 10 {
        errors.push(period.invalid("must be greater than or equal to 10 seconds"));
    }

    let modes = spec.get("volumeLifecycleModes");
    errors.extend(
        modes
            .items()
            .filter_map(|mode| mode.check_optional_one_of(&LIFECYCLE_MODES)),
    );

    if let Some(old) = old {
        for name in ["attachRequired", "volumeLifecycleModes"] {
            errors.extend(spec.get(name).check_unchanged(&old["spec"][name]));
        }
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn driver(spec: Value) -> Value {
        let mut driver = json!({"metadata": {"name": "disk.example.com"}, "spec": spec});
        default(&mut driver, None);
        driver
    }

    #[test]
    fn defaults_are_those_of_kubernetes() {
        let defaulted = driver(json!({"attachRequired": false, "preventPodSchedulingIfMissing": true}));
        assert_eq!(
            defaulted["spec"],
            json!({
                "attachRequired": false,
                "podInfoOnMount": false,
                "storageCapacity": false,
                "requiresRepublish": false,
                "seLinuxMount": false,
                "fsGroupPolicy": "ReadWriteOnceWithFSType",
                "volumeLifecycleModes": ["Persistent"],
            })
        );
        assert_eq!(KIND.messages(&defaulted, None), [""; 0]);
    }

    #[test]
    fn values_are_known_and_some_cannot_change() {
        let invalid = driver(json!({"fsGroupPolicy": "All", "volumeLifecycleModes": ["Always"]}));
        assert_eq!(
            KIND.messages(&invalid, None),
            [
                "spec.fsGroupPolicy: Unsupported value: \"All\": supported values: \"File\", \"None\", \
                 \"ReadWriteOnceWithFSType\"",
                "spec.volumeLifecycleModes[0]: Unsupported value: \"Always\": supported values: \
                 \"Ephemeral\", \"Persistent\"",
            ]
        );

        let old = driver(json!({}));
        assert_eq!(
            KIND.messages(&driver(json!({"attachRequired": false})), Some(&old)),
            ["spec.attachRequired: Invalid value: false: field is immutable"]
        );
    }

    #[test]
    fn tokens_in_secrets_need_requests_and_updates_a_minimum_period() {
        let mut spec = json!({"serviceAccountTokenInSecrets": true, "nodeAllocatableUpdatePeriodSeconds": 9});
        assert_eq!(KIND.messages(&driver(spec.clone()), None).len(), 2);

        spec["tokenRequests"] = json!([{"audience": "a"}]);
        spec["nodeAllocatableUpdatePeriodSeconds"] = json!(10);
        assert_eq!(KIND.messages(&driver(spec), None), [""; 0]);
    }
}

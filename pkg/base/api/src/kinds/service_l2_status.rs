//! ServiceL2Status (MetalLB): the node that announces the addresses of a Service on the local network.

use serde_json::Value;

use crate::columns::{NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::rules::Field;

pub(crate) const KIND: Kind = Kind {
    kind: "ServiceL2Status",
    plural: "servicel2statuses",
    singular: "servicel2status",
    columns: &COLUMNS,
    validate,
    ..Kind::METALLB
};

// The columns of MetalLB's CustomResourceDefinition.
const COLUMNS: [Column; 4] = [
    NAME,
    column(
        "Allocated Node",
        "The node that announces the Service.",
        |object, _| object["status"]["node"].clone(),
    ),
    column("Service Name", "The Service that is announced.", |object, _| {
        object["status"]["serviceName"].clone()
    }),
    column("Service Namespace", "Its namespace.", |object, _| {
        object["status"]["serviceNamespace"].clone()
    }),
];

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let Some(old) = old else { return Vec::new() };
    let status = Field::of(new, "status");

    let mut errors = Vec::new();
    for name in ["node", "serviceName", "serviceNamespace"] {
        let field = status.get(name);
        let stored = &old["status"][name];
        // The CustomResourceDefinition's rules `self == oldSelf` apply once both objects have a value.
        if field.is_set() && !stored.is_null() && field.value != stored {
            errors.push(field.invalid("Value is immutable"));
        }
    }

    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn status(node: &str) -> Value {
        json!({
            "metadata": {"name": "l2-abcde", "namespace": "metallb-system"},
            "status": {"node": node, "serviceName": "web", "serviceNamespace": "default"},
        })
    }

    #[test]
    fn the_object_of_an_event_never_changes() {
        assert_eq!(KIND.validate(&status("n1"), None), []);
        assert_eq!(KIND.validate(&status("n1"), Some(&status("n1"))), []);

        let empty = json!({"metadata": {"name": "l2-abcde", "namespace": "metallb-system"}});
        assert_eq!(KIND.validate(&status("n1"), Some(&empty)), []);
        assert_eq!(
            KIND.validate(&status("n2"), Some(&status("n1")))[0].to_string(),
            "status.node: Invalid value: \"n2\": Value is immutable"
        );
    }
}

//! ListenerSet: additional listeners for a Gateway, which may belong to another team.

use serde_json::{Value, json};

use super::gateways::{LISTENER_DEFAULTS, check_listeners};
use super::references::condition_status;
use super::{FieldDefault, set_defaults};
use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::gateway::GROUP;
use crate::kind::{Column, Kind};
use crate::names;
use crate::rules::{Checks as _, Field};

pub(crate) const KIND: Kind = Kind {
    kind: "ListenerSet",
    plural: "listenersets",
    singular: "listenerset",
    short_names: &["lset"],
    columns: &COLUMNS,
    default: |new, _| {
        set_defaults(new, DEFAULTS);
        set_defaults(new, LISTENER_DEFAULTS);
    },
    validate,
    ..Kind::GATEWAY_API
};

const COLUMNS: [Column; 4] = [
    NAME,
    column(
        "Accepted",
        "Whether the Gateway has accepted the listeners.",
        |set, _| condition_status(&set["status"], "Accepted"),
    ),
    column("Programmed", "Whether the listeners are programmed.", |set, _| {
        condition_status(&set["status"], "Programmed")
    }),
    AGE,
];

const DEFAULTS: &[FieldDefault] = &[
    ("spec.parentRef.group", || json!(GROUP)),
    ("spec.parentRef.kind", || json!("Gateway")),
];

fn validate(new: &Value, _: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let parent = spec.get("parentRef");
    let mut errors = parent.get("name").check_required(names::path_segment);
    errors.extend(parent.get("namespace").check_optional(names::dns_label));
    errors.extend(check_listeners(&spec));
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_has_a_parent_and_listeners() {
        let errors = |spec: Value| {
            let mut new = json!({"metadata": {"name": "s", "namespace": "d"}, "spec": spec});
            (KIND.default)(&mut new, None);
            KIND.messages(&new, None)
        };
        let listeners = json!([{"name": "http", "port": 80, "protocol": "HTTP"}]);
        assert_eq!(
            errors(json!({"parentRef": {"name": "g"}, "listeners": listeners})),
            [""; 0]
        );
        assert_eq!(
            errors(json!({"parentRef": {"name": "g"}})),
            ["spec.listeners: Required value"]
        );
        assert_eq!(
            errors(json!({"listeners": listeners})),
            ["spec.parentRef.name: Required value"]
        );
    }
}

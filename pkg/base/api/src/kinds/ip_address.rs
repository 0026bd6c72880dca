//! IPAddress: an allocated address of a ServiceCIDR (KEP-1880). Messages are those of kube-apiserver
//! (pkg/apis/networking/validation, pkg/printers/internalversion).

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind, NameRule};
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

pub(crate) const KIND: Kind = Kind {
    group: "networking.k8s.io",
    kind: "IPAddress",
    plural: "ipaddresses",
    singular: "ipaddress",
    short_names: &["ip"],
    namespaced: false,
    columns: &COLUMNS,
    validate,
    name_rule: NameRule::Address,
    ..Kind::BASE
};

const COLUMNS: [Column; 3] = [
    NAME,
    column(
        "ParentRef",
        "ParentRef references the resource that an IPAddress is attached to. An IPAddress must reference a \
         parent object.",
        |address, _| json!(parent(&address["spec"]["parentRef"])),
    ),
    AGE,
];

fn parent(parent: &Value) -> String {
    if !parent.is_object() {
        return "<none>".to_string();
    }

    let resource = match (parent.text("resource"), parent.text("group")) {
        (resource, "") => resource.to_string(),
        (resource, group) => format!("{resource}.{group}"),
    };

    let parts = [
        &resource.to_lowercase(),
        parent.text("namespace"),
        parent.text("name"),
    ];
    let parts: Vec<&str> = parts.into_iter().filter(|p| !p.is_empty()).collect();
    parts.join("/")
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let parent = Field::of(new, "spec").get("parentRef");
    if let Some(old) = old {
        return parent
            .check_unchanged(&old["spec"]["parentRef"])
            .into_iter()
            .collect();
    }

    if !parent.is_set() {
        return vec![parent.required("")];
    }

    let mut errors = parent.get("group").check_optional(names::dns_subdomain);
    errors.extend(parent.get("resource").check_required(names::path_segment));
    errors.extend(parent.get("name").check_required(names::path_segment));
    errors.extend(parent.get("namespace").check_optional(names::path_segment));
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(name: &str, parent: Value) -> Value {
        json!({"metadata": {"name": name}, "spec": {"parentRef": parent}})
    }

    fn errors(new: &Value) -> Vec<String> {
        KIND.messages(new, None)
    }

    #[test]
    fn an_address_has_a_parent_and_a_canonical_name() {
        let parent = json!({"resource": "services", "namespace": "default", "name": "web"});
        for name in ["10.96.0.7", "fd00::7"] {
            assert_eq!(errors(&address(name, parent.clone())), [""; 0]);
        }

        assert_eq!(
            errors(&address("web", parent.clone())),
            [
                "metadata.name: Invalid value: \"web\": must be a valid IP address, (e.g. 10.9.8.7 or \
                 2001:db8::ffff)"
            ]
        );
        assert_eq!(
            errors(&address("::ffff:1.2.3.4", parent.clone())),
            ["metadata.name: Invalid value: \"::ffff:1.2.3.4\": must not be an IPv4-mapped IPv6 address"]
        );
        assert_eq!(
            errors(&address("fd00:0::7", parent.clone())),
            ["metadata.name: Invalid value: \"fd00:0::7\": must be in canonical form (\"fd00::7\")"]
        );

        assert_eq!(
            errors(&address("10.96.0.7", Value::Null)),
            ["spec.parentRef: Required value"]
        );
        assert_eq!(
            errors(&address("10.96.0.7", json!({}))),
            [
                "spec.parentRef.resource: Required value",
                "spec.parentRef.name: Required value",
            ]
        );

        let old = address("10.96.0.7", parent);
        let new = address("10.96.0.7", json!({"resource": "services", "name": "other"}));
        assert_eq!(
            KIND.validate(&new, Some(&old))[0].to_string(),
            "spec.parentRef: Invalid value: {\"name\":\"other\",\"resource\":\"services\"}: field \
             is immutable"
        );
    }

    #[test]
    fn parents_print_as_in_kubernetes() {
        assert_eq!(parent(&Value::Null), "<none>");

        let service = json!({"group": "", "resource": "services", "namespace": "default", "name": "web"});
        assert_eq!(parent(&service), "services/default/web");

        let gateway = json!({"group": "gateway.networking.k8s.io", "resource": "gateways", "name": "edge"});
        assert_eq!(parent(&gateway), "gateways.gateway.networking.k8s.io/edge");
    }
}

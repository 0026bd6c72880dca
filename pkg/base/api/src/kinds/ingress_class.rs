//! IngressClass: the controller that implements Ingresses. Messages and their order are those of
//! kube-apiserver (pkg/apis/networking/validation, pkg/apis/networking/v1/defaults.go).

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column};
use crate::field::{FieldError, FieldPath};
use crate::ingress_class::{self, ANNOTATION_NODE_SELECTOR, CONTROLLER_ENTRANCE, InvalidEntrance};
use crate::kind::{Column, Kind};
use crate::names;
use crate::read::service::ANNOTATION_SOURCE_RANGES;
use crate::rules::{Checks as _, Field, Fields, set_default};

/// `maxLenIngressClassController`, in bytes.
const CONTROLLER_MAX: usize = 250;

pub(crate) const KIND: Kind = Kind {
    group: "networking.k8s.io",
    kind: "IngressClass",
    plural: "ingressclasses",
    singular: "ingressclass",
    namespaced: false,
    columns: &COLUMNS,
    default,
    validate,
    generation: true,
    ..Kind::BASE
};

const COLUMNS: [Column; 4] = [
    Column {
        cell: |class, _| json!(display_name(&class["metadata"])),
        ..NAME
    },
    column(
        "Controller",
        "Controller that is responsible for handling this class",
        |class, _| json!(class["spec"].text("controller")),
    ),
    column(
        "Parameters",
        "A reference to a resource with additional parameters",
        |class, _| json!(parameters(&class["spec"]["parameters"])),
    ),
    AGE,
];

fn display_name(metadata: &Value) -> String {
    let name = metadata.text("name");
    if metadata["annotations"]["ingressclass.kubernetes.io/is-default-class"] == "true" {
        return format!("{name} (default)");
    }
    name.to_string()
}

fn parameters(parameters: &Value) -> String {
    if !parameters.is_object() {
        return "<none>".to_string();
    }

    let kind = parameters.text("kind");
    let name = parameters.text("name");
    match parameters["apiGroup"].as_str() {
        Some(group) => format!("{kind}.{group}/{name}"),
        None => format!("{kind}/{name}"),
    }
}

fn default(new: &mut Value, _old: Option<&Value>) {
    let parameters = new.pointer_mut("/spec/parameters").and_then(Value::as_object_mut);
    if let Some(parameters) = parameters {
        set_default(parameters, "scope", "Cluster");
    }
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let spec = Field::of(new, "spec");
    let controller = spec.get("controller");
    if let Some(old) = old {
        errors.extend(controller.check_unchanged(&old["spec"]["controller"]));
    }

    if controller.text().len() > CONTROLLER_MAX {
        errors.push(FieldError::too_long(controller.path.clone(), CONTROLLER_MAX));
    }
    errors.extend(controller.check_domain_prefixed_path());

    let parameters = spec.get("parameters");
    if parameters.is_set() {
        errors.extend(validate_parameters(&parameters));
    }
    if controller.text() == CONTROLLER_ENTRANCE {
        errors.extend(validate_entrance(&new["metadata"]));
    }

    errors
}

/// Kubernetes has no such check, because the controller is svcnet's.
fn validate_entrance(metadata: &Value) -> Option<FieldError> {
    let name = metadata.text("name");
    let selector = metadata["annotations"][ANNOTATION_NODE_SELECTOR].as_str();
    let ranges = metadata["annotations"][ANNOTATION_SOURCE_RANGES].as_str();
    let error = ingress_class::parse_entrance(name, selector, ranges).err()?;

    let (field, value) = match &error {
        InvalidEntrance::ReservedName => ("name", name),
        InvalidEntrance::SourceRange(range) => ("annotations", range.as_str()),
        _ => ("annotations", selector.unwrap_or_default()),
    };
    let path = FieldPath::new("metadata").child(field);
    Some(FieldError::invalid(path, value, error.to_string()))
}

/// `validateIngressClassParametersReference`
fn validate_parameters(parameters: &Field<'_>) -> Vec<FieldError> {
    let mut errors = parameters.check_reference();

    let namespace = parameters.get("namespace");
    let scope = parameters.get("scope");
    match scope.value.as_str() {
        None => errors.push(scope.required("")),
        Some("Namespace") if !namespace.is_set() => {
            errors.push(namespace.required("`parameters.scope` is set to 'Namespace'"));
        }
        Some("Namespace") => errors.extend(namespace.check(names::dns_label)),
        Some("Cluster") if namespace.is_set() => {
            errors.push(namespace.forbidden("`parameters.scope` is set to 'Cluster'"));
        }
        Some("Cluster") => {}
        Some(other) => {
            errors.push(FieldError::not_supported(
                scope.path,
                other,
                &["Cluster", "Namespace"],
            ));
        }
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class(spec: Value) -> Value {
        let mut new = json!({"metadata": {"name": "nginx"}, "spec": spec});
        default(&mut new, None);
        new
    }

    fn errors(spec: Value) -> Vec<String> {
        KIND.messages(&class(spec), None)
    }

    #[test]
    fn parameters_are_cluster_scoped_by_default() {
        let new = class(json!({"controller": "example.com/a", "parameters": {"kind": "K", "name": "n"}}));
        assert_eq!(new["spec"]["parameters"]["scope"], "Cluster");
        assert_eq!(KIND.validate(&new, None), []);
        assert_eq!(
            class(json!({"controller": "example.com/a"}))["spec"]["parameters"],
            Value::Null
        );
    }

    fn spec_with_parameters(parameters: Value) -> Value {
        json!({"controller": "example.com/a", "parameters": parameters})
    }

    #[test]
    fn invalid_classes_are_rejected() {
        for (spec, expected) in [
            (json!({}), "spec.controller: Required value"),
            (
                json!({"controller": "nginx"}),
                "spec.controller: Invalid value: \"nginx\": must be a domain-prefixed path (such as \
                 \"acme.io/foo\")",
            ),
            (
                json!({"controller": "a.b/c?d"}),
                "spec.controller: Invalid value: \"c?d\": Invalid path (regex used for validation is \
                 '[A-Za-z0-9/\\-._~%!$&'()*+,;=:]+')",
            ),
            (
                spec_with_parameters(json!({"kind": "K", "name": "n", "scope": "Namespace"})),
                "spec.parameters.namespace: Required value: `parameters.scope` is set to 'Namespace'",
            ),
            (
                spec_with_parameters(json!({"kind": "K", "name": "n", "namespace": "a"})),
                "spec.parameters.namespace: Forbidden: `parameters.scope` is set to 'Cluster'",
            ),
            (
                spec_with_parameters(json!({"kind": "K", "name": "n", "scope": "Moon"})),
                "spec.parameters.scope: Unsupported value: \"Moon\": supported values: \"Cluster\", \
                 \"Namespace\"",
            ),
            (
                spec_with_parameters(json!({"name": "n"})),
                "spec.parameters.kind: Required value",
            ),
            (
                json!({"controller": format!("a.b/{}", "c".repeat(250))}),
                "spec.controller: Too long: may not be more than 250 bytes",
            ),
        ] {
            assert_eq!(errors(spec), [expected]);
        }

        let old = class(json!({"controller": "a.b/c"}));
        let new = class(json!({"controller": "a.b/d"}));
        assert_eq!(
            KIND.validate(&new, Some(&old))[0].to_string(),
            "spec.controller: Invalid value: \"a.b/d\": field is immutable"
        );
    }

    #[test]
    fn an_entrance_needs_a_name_of_its_own_and_a_valid_selector() {
        for (name, selector, expected) in [
            ("private", "zone=lan,!edge", None),
            ("private", "zone in lan", Some("metadata.annotations")),
            ("nginx", "", Some("metadata.name")),
        ] {
            let class = json!({
                "metadata": {"name": name, "annotations": {ANNOTATION_NODE_SELECTOR: selector}},
                "spec": {"controller": CONTROLLER_ENTRANCE},
            });
            let messages = KIND.messages(&class, None);
            let field = messages.first().and_then(|message| message.split(':').next());
            assert_eq!(field, expected, "{messages:?}");
        }
    }

    #[test]
    fn an_entrance_needs_valid_source_ranges() {
        for (ranges, errors) in [("192.168.1.0/24, fd00::/64", 0), ("192.168.1.5", 1)] {
            let class = json!({
                "metadata": {"name": "private", "annotations": {ANNOTATION_SOURCE_RANGES: ranges}},
                "spec": {"controller": CONTROLLER_ENTRANCE},
            });
            assert_eq!(KIND.validate(&class, None).len(), errors, "{ranges}");
        }
    }

    #[test]
    fn cells_are_those_of_kubernetes() {
        assert_eq!(parameters(&Value::Null), "<none>");

        let full = json!({"apiGroup": "k8s.example.com", "kind": "Params", "name": "external"});
        assert_eq!(parameters(&full), "Params.k8s.example.com/external");
        assert_eq!(
            parameters(&json!({"kind": "ConfigMap", "name": "a"})),
            "ConfigMap/a"
        );
    }

    #[test]
    fn the_default_class_is_marked() {
        let annotations = json!({"ingressclass.kubernetes.io/is-default-class": "true"});
        assert_eq!(
            display_name(&json!({"name": "a", "annotations": annotations})),
            "a (default)"
        );
        assert_eq!(display_name(&json!({"name": "a"})), "a");
    }
}

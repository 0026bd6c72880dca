//! Gateway: addresses and listeners that routes attach to.

use std::collections::{BTreeSet, HashSet};

use serde_json::{Value, json};

use super::references::condition_status;
use super::{FieldDefault, check_count, host_name, rule_violation, set_defaults};
use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

pub(crate) const KIND: Kind = Kind {
    kind: "Gateway",
    plural: "gateways",
    singular: "gateway",
    short_names: &["gtw"],
    columns: &COLUMNS,
    default: |new, _| {
        set_defaults(new, DEFAULTS);
        set_defaults(new, LISTENER_DEFAULTS);
    },
    validate,
    ..Kind::GATEWAY_API
};

const COLUMNS: [Column; 5] = [
    NAME,
    column("Class", "The GatewayClass.", |gateway, _| {
        json!(gateway["spec"].text("gatewayClassName"))
    }),
    column(
        "Address",
        "The addresses that clients connect to.",
        |gateway, _| {
            let addresses: Vec<&str> = gateway["status"]
                .list("addresses")
                .iter()
                .map(|address| address.text("value"))
                .collect();
            json!(addresses.join(","))
        },
    ),
    column(
        "Programmed",
        "Whether the listeners are programmed.",
        |gateway, _| condition_status(&gateway["status"], "Programmed"),
    ),
    AGE,
];

const DEFAULTS: &[FieldDefault] = &[
    ("spec.addresses[].type", || json!("IPAddress")),
    ("spec.allowedListeners.namespaces", || json!({})),
    ("spec.allowedListeners.namespaces.from", || json!("None")),
    ("spec.tls.backend.clientCertificateRef.group", || json!("")),
    ("spec.tls.backend.clientCertificateRef.kind", || json!("Secret")),
    ("spec.tls.frontend.default.validation.mode", || {
        json!("AllowValidOnly")
    }),
    ("spec.tls.frontend.perPort[].tls.validation.mode", || {
        json!("AllowValidOnly")
    }),
];

pub(super) const LISTENER_DEFAULTS: &[FieldDefault] = &[
    (
        "spec.listeners[].allowedRoutes",
        || json!({"namespaces": {"from": "Same"}}),
    ),
    (
        "spec.listeners[].allowedRoutes.namespaces",
        || json!({"from": "Same"}),
    ),
    ("spec.listeners[].allowedRoutes.namespaces.from", || json!("Same")),
    ("spec.listeners[].allowedRoutes.kinds[].group", || {
        json!(crate::gateway::GROUP)
    }),
    ("spec.listeners[].tls.mode", || json!("Terminate")),
    ("spec.listeners[].tls.certificateRefs[].group", || json!("")),
    ("spec.listeners[].tls.certificateRefs[].kind", || json!("Secret")),
];

fn validate(new: &Value, _: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = spec.get("gatewayClassName").check_required(names::path_segment);
    errors.extend(check_count(&spec.get("addresses"), 16));

    let allowed = spec.get("allowedListeners").get("namespaces").get("from");
    errors.extend(allowed.check_supported(&["All", "Selector", "Same", "None"]));
    errors.extend(check_frontend(&spec.get("tls").get("frontend")));
    errors.extend(check_listeners(&spec));
    errors
}

fn check_frontend(frontend: &Field<'_>) -> Vec<FieldError> {
    let ports = frontend.get("perPort");
    let mut errors = check_count(&ports, 64);
    errors.extend(check_validation(&frontend.get("default").get("validation")));

    let mut seen = BTreeSet::new();
    for entry in ports.items() {
        errors.extend(entry.get("port").check_port());
        errors.extend(check_validation(&entry.get("tls").get("validation")));
        if !seen.insert(entry.get("port").number()) {
            errors.push(rule_violation(
                &ports,
                "Port for TLS configuration must be unique within the Gateway",
            ));
        }
    }

    errors
}

fn check_validation(validation: &Field<'_>) -> Vec<FieldError> {
    let authorities = validation.get("caCertificateRefs");
    let mut errors = check_count(&authorities, 16);
    if validation.is_set() && authorities.is_empty() {
        errors.push(authorities.required(""));
    }

    errors.extend(
        validation
            .get("mode")
            .check_supported(&["AllowValidOnly", "AllowInsecureFallback"]),
    );
    errors
}

/// Validates the listeners of a Gateway or a ListenerSet.
pub(super) fn check_listeners(spec: &Field<'_>) -> Vec<FieldError> {
    let listeners = spec.get("listeners");
    let mut errors = Vec::new();
    if listeners.is_empty() {
        errors.push(listeners.required(""));
    }

    errors.extend(check_count(&listeners, 64));
    errors.extend(listeners.items().flat_map(|listener| check_listener(&listener)));

    if has_duplicates(spec.value.list("listeners"), &["name"]) {
        errors.push(rule_violation(
            &listeners,
            "Listener name must be unique within the Gateway",
        ));
    }
    if has_duplicates(spec.value.list("listeners"), &["port", "protocol", "hostname"]) {
        let rule = "Combination of port, protocol and hostname must be unique for each listener";
        errors.push(rule_violation(&listeners, rule));
    }

    errors
}

/// Whether two listeners are equal in all of `fields`.
fn has_duplicates(listeners: &[Value], fields: &[&str]) -> bool {
    let mut seen = HashSet::new();
    for listener in listeners {
        let key: Vec<Value> = fields.iter().map(|name| listener[*name].clone()).collect();
        if !seen.insert(key) {
            return true;
        }
    }

    false
}

fn check_listener(listener: &Field<'_>) -> Vec<FieldError> {
    let protocol = listener.get("protocol");
    let tls = listener.get("tls");
    let mode = tls.get("mode");
    let hostname = listener.get("hostname");

    let mut errors = listener.get("name").check_required(names::dns_subdomain);
    errors.extend(listener.get("port").check_port());
    errors.extend(hostname.check_optional(host_name));
    if protocol.is_empty() {
        errors.push(protocol.required(""));
    }

    let namespaces = listener.get("allowedRoutes").get("namespaces");
    errors.extend(
        namespaces
            .get("from")
            .check_supported(&["All", "Selector", "Same"]),
    );
    errors.extend(mode.check_supported(&["Terminate", "Passthrough"]));

    let is_plain = matches!(protocol.text(), "HTTP" | "TCP" | "UDP");
    if is_plain && tls.is_set() {
        errors.push(rule_violation(
            listener,
            "tls must not be specified for protocols ['HTTP', 'TCP', 'UDP']",
        ));
    }
    if protocol.text() == "HTTPS" && mode.text() == "Passthrough" {
        errors.push(rule_violation(
            listener,
            "tls mode must be Terminate for protocol HTTPS",
        ));
    }
    if protocol.text() == "TLS" && mode.is_empty() {
        errors.push(rule_violation(listener, "tls mode must be set for protocol TLS"));
    }
    if matches!(protocol.text(), "TCP" | "UDP") && !hostname.is_empty() {
        errors.push(rule_violation(
            listener,
            "hostname must not be specified for protocols ['TCP', 'UDP']",
        ));
    }

    let has_options = tls
        .get("options")
        .value
        .as_object()
        .is_some_and(|all| !all.is_empty());
    if mode.text() == "Terminate" && tls.get("certificateRefs").is_empty() && !has_options {
        let rule = "certificateRefs or options must be specified when mode is Terminate";
        errors.push(rule_violation(&tls, rule));
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(listeners: Value) -> Vec<String> {
        let mut new = json!({
            "metadata": {"name": "g", "namespace": "d"}, "spec": {"gatewayClassName": "c", "listeners": listeners},
        });
        (KIND.default)(&mut new, None);
        KIND.messages(&new, None)
    }

    #[test]
    fn certificates_of_clients_need_an_authority_and_one_entry_for_a_port() {
        let errors = |frontend: Value| {
            let listeners = json!([{"name": "http", "port": 80, "protocol": "HTTP"}]);
            let spec =
                json!({"gatewayClassName": "c", "listeners": listeners, "tls": {"frontend": frontend}});
            let mut new = json!({"metadata": {"name": "g", "namespace": "d"}, "spec": spec});
            (KIND.default)(&mut new, None);
            KIND.messages(&new, None).join("\n")
        };
        let valid =
            json!({"validation": {"caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "ca"}]}});
        let port = json!({"port": 443, "tls": valid});
        assert_eq!(errors(json!({"default": {}, "perPort": [port]})), "");
        assert_eq!(
            errors(json!({"default": {"validation": {}}})),
            "spec.tls.frontend.default.validation.caCertificateRefs: Required value"
        );
        assert!(errors(json!({"default": valid, "perPort": [port, port]})).contains("must be unique"));
    }

    #[test]
    fn listeners_follow_the_rules_of_the_custom_resource_definition() {
        let http = json!({"name": "http", "port": 80, "protocol": "HTTP"});
        let tls = |protocol: &str, tls: Value| json!([{"name": "tls", "port": 443, "protocol": protocol, "tls": tls}]);
        let secret = json!({"certificateRefs": [{"name": "s"}]});
        assert_eq!(errors(json!([http])), [""; 0]);
        assert_eq!(errors(tls("HTTPS", secret.clone())), [""; 0]);
        assert_eq!(errors(tls("TLS", json!({"mode": "Passthrough"}))), [""; 0]);
        for (listeners, wanted) in [
            (json!([]), "spec.listeners: Required value"),
            (
                tls("HTTP", secret.clone()),
                "spec.listeners[0]: Invalid value: \"object\": tls must not",
            ),
            (
                tls("HTTPS", json!({"mode": "Passthrough"})),
                "spec.listeners[0]: Invalid value: \"object\": tls mode",
            ),
            (
                tls("HTTPS", json!({})),
                "spec.listeners[0].tls: Invalid value: \"object\": certificateRefs",
            ),
            (
                json!([{"name": "http", "port": 0, "protocol": "HTTP"}]),
                "spec.listeners[0].port: Invalid value: 0",
            ),
            (
                json!([http, {"name": "http", "port": 81, "protocol": "HTTP"}]),
                "spec.listeners: Invalid value: \"array\": Listener name must be unique",
            ),
            (
                json!([http, {"name": "b", "port": 80, "protocol": "HTTP"}]),
                "spec.listeners: Invalid value: \"array\": Combination of port",
            ),
        ] {
            let found = errors(listeners);
            assert!(
                found.len() == 1 && found[0].starts_with(wanted),
                "{found:?}, not {wanted}"
            );
        }
    }
}

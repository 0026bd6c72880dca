//! Ingress: HTTP routes into the cluster. Messages and their order are those of kube-apiserver
//! (pkg/apis/networking/validation, pkg/printers/internalversion).

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column, ingress_address};
use crate::field::{FieldError, FieldPath};
use crate::kind::{ClassRule, Column, Kind};
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

/// The predecessor of `ingressClassName`.
const ANNOTATION_CLASS: &str = "kubernetes.io/ingress.class";
/// How many hosts the printer shows.
const HOSTS_SHOWN: usize = 3;

pub(crate) const KIND: Kind = Kind {
    group: "networking.k8s.io",
    kind: "Ingress",
    plural: "ingresses",
    singular: "ingress",
    short_names: &["ing"],
    status: true,
    columns: &COLUMNS,
    validate,
    generation: true,
    class: Some(ClassRule {
        class: ("networking.k8s.io/v1", "IngressClass"),
        marked_by: "ingressclass.kubernetes.io/is-default-class",
        field: "ingressClassName",
        annotation: ANNOTATION_CLASS,
    }),
    ..Kind::BASE
};

const COLUMNS: [Column; 6] = [
    NAME,
    column(
        "Class",
        "The name of the IngressClass resource that should be used for additional configuration",
        |ingress, _| match &ingress["spec"]["ingressClassName"] {
            Value::String(class) => json!(class),
            _ => json!("<none>"),
        },
    ),
    column(
        "Hosts",
        "Hosts that incoming requests are matched against before the ingress rule",
        |ingress, _| json!(hosts(ingress["spec"].list("rules"))),
    ),
    column(
        "Address",
        "Address is a list containing ingress points for the load-balancer",
        |ingress, _| json!(addresses(&ingress["status"]["loadBalancer"])),
    ),
    column("Ports", "Ports of TLS configurations that open", |ingress, _| {
        if ingress["spec"].list("tls").is_empty() {
            json!("80")
        } else {
            json!("80, 443")
        }
    }),
    AGE,
];

/// Formats the hosts like kube-apiserver's `formatHosts`.
fn hosts(rules: &[Value]) -> String {
    let all: Vec<&str> = rules
        .iter()
        .map(|rule| rule.text("host"))
        .filter(|host| !host.is_empty())
        .collect();
    let shown = all.get(..HOSTS_SHOWN).unwrap_or(&all);

    // Like kube-apiserver, count the remaining rules rather than the remaining hosts.
    let last_shown = rules
        .iter()
        .enumerate()
        .filter(|(_, rule)| !rule.text("host").is_empty())
        .nth(HOSTS_SHOWN - 1);

    let has_more_rules = last_shown.is_some_and(|(index, _)| index + 1 < rules.len());

    if shown.is_empty() {
        "*".to_string()
    } else if has_more_rules {
        format!("{} + {} more...", shown.join(","), rules.len() - HOSTS_SHOWN)
    } else {
        shown.join(",")
    }
}

/// Formats the addresses like kube-apiserver's `ingressLoadBalancerStatusStringer`.
fn addresses(load_balancer: &Value) -> String {
    let all: BTreeSet<&str> = load_balancer
        .list("ingress")
        .iter()
        .map(ingress_address)
        .collect();
    all.into_iter()
        .filter(|a| !a.is_empty())
        .collect::<Vec<_>>()
        .join(",")
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let spec = Field::of(new, "spec");
    let legacy = LegacyErrors::of(old);

    let rules = spec.get("rules");
    let backend = spec.get("defaultBackend");
    if rules.is_empty() && !backend.is_set() {
        let detail = "either `defaultBackend` or `rules` must be specified";
        let value = if rules.is_set() { "{}" } else { "(nil)" };
        let value = format!("[]networking.IngressRule{value}");
        errors.push(FieldError::invalid_struct(spec.path.clone(), value, detail));
    }

    if backend.is_set() {
        errors.extend(validate_backend(&backend));
    }

    errors.extend(rules.items().flat_map(|rule| validate_rule(&rule, &legacy)));
    errors.extend(
        spec.get("tls")
            .items()
            .flat_map(|tls| validate_tls(&tls, &legacy)),
    );

    let class = spec.get("ingressClassName");
    errors.extend(class.check_if_set(names::dns_subdomain));
    if old.is_none()
        && let Some(annotation) = new["metadata"]["annotations"][ANNOTATION_CLASS].as_str()
        && class.is_set()
        && annotation != class.text()
    {
        let path = FieldPath::new("annotations").child(ANNOTATION_CLASS);
        let detail = "must match `ingressClassName` when both are specified";
        errors.push(FieldError::invalid(path, annotation, detail));
    }

    errors.extend(Field::of(new, "status").get("loadBalancer").check_load_balancer());
    errors
}

/// Validation errors that the stored object already has. An update may keep them.
#[derive(Default)]
struct LegacyErrors {
    secret_names: bool,
    wildcard_rules: bool,
}

impl LegacyErrors {
    fn of(old: Option<&Value>) -> Self {
        let Some(old) = old else { return Self::default() };

        let spec = Field::of(old, "spec");
        let secret_names = spec.get("tls").items().any(|tls| {
            !tls.get("secretName")
                .check_optional(names::dns_subdomain)
                .is_empty()
        });
        let wildcard_rules = spec.get("rules").items().any(|rule| {
            rule.get("host").text().contains('*') && !validate_http(&rule.get("http")).is_empty()
        });

        Self {
            secret_names,
            wildcard_rules,
        }
    }
}

/// Follows kube-apiserver's `validateIngressTLS`.
fn validate_tls(tls: &Field<'_>, legacy: &LegacyErrors) -> Vec<FieldError> {
    let mut errors: Vec<FieldError> = tls
        .get("hosts")
        .items()
        .flat_map(|host| host.check(check_host_name))
        .collect();
    if !legacy.secret_names {
        errors.extend(tls.get("secretName").check_optional(names::dns_subdomain));
    }

    errors
}

fn check_host_name(host: &str) -> Vec<String> {
    if host.contains('*') {
        names::wildcard_subdomain(host)
    } else {
        names::dns_subdomain(host)
    }
}

/// Follows kube-apiserver's `validateIngressRules`.
fn validate_rule(rule: &Field<'_>, legacy: &LegacyErrors) -> Vec<FieldError> {
    let host = rule.get("host");
    let mut errors: Vec<FieldError> = host.check_not_ip_address().into_iter().collect();
    errors.extend(host.check_optional(check_host_name));
    if !(host.text().contains('*') && legacy.wildcard_rules) {
        errors.extend(validate_http(&rule.get("http")));
    }

    errors
}

/// Follows kube-apiserver's `validateHTTPIngressRuleValue`.
fn validate_http(http: &Field<'_>) -> Vec<FieldError> {
    let paths = http.get("paths");
    if http.is_set() && paths.is_empty() {
        return vec![paths.required("")];
    }
    paths.items().flat_map(|path| validate_path(&path)).collect()
}

/// Follows kube-apiserver's `validateHTTPIngressPath`.
fn validate_path(item: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let type_ = item.get("pathType");
    let path = item.get("path");
    let text = path.text();

    match type_.value.as_str() {
        None => return vec![type_.required("pathType must be specified")],
        Some("Exact" | "Prefix") => {
            if !text.starts_with('/') {
                errors.push(path.invalid_text("must be an absolute path"));
            }

            for part in ["//", "/./", "/../", "%2f", "%2F"] {
                if text.contains(part) {
                    errors.push(path.invalid_text(format!("must not contain '{part}'")));
                }
            }

            for end in ["/..", "/."] {
                if text.ends_with(end) {
                    errors.push(path.invalid_text(format!("cannot end with '{end}'")));
                }
            }
        }

        Some("ImplementationSpecific") => {
            if !text.is_empty() && !text.starts_with('/') {
                errors.push(path.invalid_text("must be an absolute path"));
            }
        }

        Some(other) => {
            let known = ["Exact", "ImplementationSpecific", "Prefix"];
            errors.push(FieldError::not_supported(type_.path, other, &known));
        }
    }

    errors.extend(validate_backend(&item.get("backend")));
    errors
}

/// Follows kube-apiserver's `validateIngressBackend`.
fn validate_backend(backend: &Field<'_>) -> Vec<FieldError> {
    let resource = backend.get("resource");
    let service = backend.get("service");
    match (resource.is_set(), service.is_set()) {
        (true, true) => {
            return vec![backend.invalid_without_value("cannot set both resource and service backends")];
        }
        (true, false) => return resource.check_reference(),
        (false, false) => {
            return vec![backend.invalid_without_value("resource or service backend is required")];
        }
        (false, true) => {}
    }

    let mut errors = service.get("name").check_required(names::dns_label);
    let port = service.get("port");
    let name = port.get("name");
    let number = port.get("number");

    match (name.text(), number.number()) {
        ("", 0) => errors.push(backend.required("port name or number is required")),
        ("", _) => errors.extend(number.check_port()),
        (_, 0) => errors.extend(name.check(names::port_name)),
        _ => errors.push(backend.invalid_without_value("cannot set both port name & port number")),
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(spec: &Value) -> Vec<String> {
        let new = json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec});
        KIND.messages(&new, None)
    }

    fn backend() -> Value {
        json!({"service": {"name": "web", "port": {"number": 80}}})
    }

    fn http_path(type_: &str, path: &str) -> Value {
        json!({"pathType": type_, "path": path, "backend": backend()})
    }

    #[test]
    fn valid_ingresses_pass() {
        let spec = json!({
            "ingressClassName": "nginx",
            "defaultBackend": backend(),
            "tls": [{"hosts": ["a.example.com", "*.example.com"], "secretName": "cert"}],
            "rules": [
                {
                    "host": "*.example.com",
                    "http": {"paths": [http_path("Prefix", "/"), http_path("Exact", "/a/b")]},
                },
                {
                    "http": {
                        "paths": [{
                            "pathType": "ImplementationSpecific",
                            "backend": {"service": {"name": "web", "port": {"name": "http"}}},
                        }],
                    },
                },
                {"host": "b.example.com"},
                {
                    "http": {
                        "paths": [{
                            "pathType": "Exact",
                            "path": "/",
                            "backend": {
                                "resource": {"apiGroup": "example.com", "kind": "Bucket", "name": "static"},
                            },
                        }],
                    },
                },
            ],
        });

        assert_eq!(errors(&spec), [""; 0]);
    }

    fn spec_with_path(path: Value) -> Value {
        json!({"rules": [{"http": {"paths": [path]}}]})
    }

    fn spec_with_backend(backend: Value) -> Value {
        json!({"defaultBackend": backend})
    }

    #[test]
    fn invalid_ingresses_are_rejected() {
        for (spec, expected) in [
            (
                json!({}),
                "spec: Invalid value: []networking.IngressRule(nil): either `defaultBackend` or `rules` must \
                 be specified",
            ),
            (
                spec_with_path(json!({"path": "/", "backend": backend()})),
                "spec.rules[0].http.paths[0].pathType: Required value: pathType must be specified",
            ),
            (
                spec_with_path(json!({"path": "a", "pathType": "Prefix", "backend": backend()})),
                "spec.rules[0].http.paths[0].path: Invalid value: \"a\": must be an absolute path",
            ),
            (
                spec_with_path(json!({"path": "/a//b", "pathType": "Exact", "backend": backend()})),
                "spec.rules[0].http.paths[0].path: Invalid value: \"/a//b\": must not contain '//'",
            ),
            (
                spec_with_path(json!({"path": "/a/..", "pathType": "Exact", "backend": backend()})),
                "spec.rules[0].http.paths[0].path: Invalid value: \"/a/..\": cannot end with '/..'",
            ),
            (
                spec_with_path(json!({"path": "/", "pathType": "Regex", "backend": backend()})),
                "spec.rules[0].http.paths[0].pathType: Unsupported value: \"Regex\": supported values: \
                 \"Exact\", \"ImplementationSpecific\", \"Prefix\"",
            ),
            (
                json!({"rules": [{"host": "a.b", "http": {}}]}),
                "spec.rules[0].http.paths: Required value",
            ),
            (
                json!({"rules": [{"host": "*.*.b"}]}),
                "spec.rules[0].host: Invalid value: \"*.*.b\": a wildcard DNS-1123 subdomain must start with \
                 '*.', followed by a valid DNS subdomain, which must consist of lower case alphanumeric \
                 characters, '-' or '.' and end with an alphanumeric character (e.g. '*.example.com', regex \
                 used for validation is \
                 '\\*\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')",
            ),
            (
                json!({"rules": [{"host": "10.0.0.1"}]}),
                "spec.rules[0].host: Invalid value: \"10.0.0.1\": must be a DNS name, not an IP address",
            ),
            (
                spec_with_backend(json!({})),
                "spec.defaultBackend: Invalid value: \"\": resource or service backend is required",
            ),
            (
                spec_with_backend(json!({"service": {"name": "web"}})),
                "spec.defaultBackend: Required value: port name or number is required",
            ),
            (
                spec_with_backend(json!({"service": {"port": {"number": 80}}})),
                "spec.defaultBackend.service.name: Required value",
            ),
            (
                spec_with_backend(
                    json!({"service": {"name": "web", "port": {"number": 80, "name": "http"}}}),
                ),
                "spec.defaultBackend: Invalid value: \"\": cannot set both port name & port number",
            ),
            (
                spec_with_backend(json!({"service": {"name": "web", "port": {"number": 70000}}})),
                "spec.defaultBackend.service.port.number: Invalid value: 70000: must be between 1 and \
                 65535, inclusive",
            ),
            (
                spec_with_backend(json!({"resource": {"kind": "a/b", "name": "c"}})),
                "spec.defaultBackend.resource.kind: Invalid value: \"a/b\": may not contain '/'",
            ),
        ] {
            assert_eq!(errors(&spec), [expected]);
        }
    }

    #[test]
    fn an_annotation_must_not_contradict_the_class() {
        let mut new = json!({
            "metadata": {"name": "web", "namespace": "default", "annotations": {ANNOTATION_CLASS: "a"}},
            "spec": {"ingressClassName": "b", "defaultBackend": backend()},
        });
        let errors = KIND.validate(&new, None);

        assert_eq!(
            errors[0].to_string(),
            "annotations.kubernetes.io/ingress.class: Invalid value: \"a\": must match `ingressClassName` \
             when both are specified"
        );
        assert_eq!(KIND.validate(&new, Some(&new)), []);

        new["metadata"]["annotations"][ANNOTATION_CLASS] = json!("b");
        assert_eq!(KIND.validate(&new, None), []);
    }

    fn host_rules(names: &[&str]) -> Vec<Value> {
        names.iter().map(|n| json!({"host": n})).collect::<Vec<_>>()
    }

    #[test]
    fn cells_are_those_of_kubernetes() {
        assert_eq!(hosts(&[]), "*");
        assert_eq!(hosts(&host_rules(&["", ""])), "*");
        assert_eq!(hosts(&host_rules(&["a", "b", "c"])), "a,b,c");
        assert_eq!(
            hosts(&host_rules(&["a", "b", "c", "d", "e"])),
            "a,b,c + 2 more..."
        );

        let status =
            json!({"ingress": [{"ip": "10.0.0.2"}, {"hostname": "lb.example.com"}, {"ip": "10.0.0.1"}]});
        assert_eq!(addresses(&status), "10.0.0.1,10.0.0.2,lb.example.com");
    }
}

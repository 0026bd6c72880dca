use serde_json::{Value, json};
use svcnet_schema::RegexBudget;

use super::*;
use crate::field::FieldPath;
use crate::registry::stored_kinds;

const NONE: [&str; 0] = [];

fn object_with_spec(spec: Value) -> Value {
    json!({"metadata": {"name": "a", "namespace": "d"}, "spec": spec})
}

fn defaulted_object(kind: &Kind, spec: Value) -> Value {
    let mut object = object_with_spec(spec);
    (kind.default)(&mut object, None);
    object
}

/// The errors of a write, without the notice that a missing field has prevented the evaluation of rules.
fn write(kind: &Kind, mut new: Value, old: Option<&Value>) -> Vec<String> {
    (kind.default)(&mut new, old);
    let mut errors = kind.messages(&new, old);
    if errors.len() > 1 {
        errors.retain(|error| !error.contains("some validation rules were not checked"));
    }
    errors
}

fn errors(kind: &Kind, spec: Value) -> Vec<String> {
    write(kind, object_with_spec(spec), None)
}

#[track_caller]
fn assert_errors(found: &[String], expected: &[&str]) {
    assert_eq!(found.len(), expected.len(), "{found:?}, not {expected:?}");
    for (found, expected) in found.iter().zip(expected) {
        assert!(found.contains(expected), "{found:?} lacks {expected:?}");
    }
}

fn http_listener(name: &str, port: u16) -> Value {
    json!({"name": name, "port": port, "protocol": "HTTP"})
}

fn gateway(listeners: Value) -> Value {
    json!({"gatewayClassName": "c", "listeners": listeners})
}

fn route(rule: Value) -> Value {
    json!({"parentRefs": [{"name": "g"}], "hostnames": ["*.a.test"], "rules": [rule]})
}

#[test]
fn schemas_are_valid_and_have_the_fields_of_the_openapi_documents() {
    let kinds: Vec<&Kind> = stored_kinds().filter(|kind| kind.evaluates_schema).collect();
    assert_eq!(kinds.len(), 9);

    for kind in kinds {
        let source = source(kind.kind).unwrap();
        let path = FieldPath::new(kind.kind);
        let regexes = RegexBudget::default();
        let mut errors = svcnet_schema::check(&source, None, &path, kind.status, &regexes, STANDALONE);
        // The estimate assumes the largest request for a list without `maxItems`.
        errors.retain(|error| !error.detail.contains("cost"));

        assert_eq!(errors, []);

        let published = crate::schema::structural_schema(kind).unwrap();
        assert_same_fields(&source, &published, kind.kind);
    }
}

fn assert_same_fields(schema: &Value, published: &Value, path: &str) {
    assert_eq!(schema["type"], published["type"], "{path}");
    for side in [schema, published] {
        for name in side["properties"]
            .as_object()
            .into_iter()
            .flat_map(|all| all.keys())
        {
            let path = format!("{path}.{name}");
            assert_same_fields(&schema["properties"][name], &published["properties"][name], &path);
        }
    }
    if schema["type"] == "array" {
        assert_same_fields(&schema["items"], &published["items"], path);
    }
}

fn frontend_errors(frontend: Value) -> Vec<String> {
    let mut spec = gateway(json!([http_listener("http", 80)]));
    spec["tls"] = json!({"frontend": frontend});
    errors(&GATEWAY, spec)
}

#[test]
fn certificates_of_clients_need_an_authority_and_one_entry_for_a_port() {
    let valid =
        json!({"validation": {"caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "ca"}]}});
    let port = json!({"port": 443, "tls": valid});

    assert_eq!(frontend_errors(json!({"default": {}, "perPort": [port]})), NONE);
    assert_eq!(
        frontend_errors(json!({"default": {"validation": {}}})),
        ["spec.tls.frontend.default.validation.caCertificateRefs: Required value"]
    );

    let repeated = frontend_errors(json!({"default": valid, "perPort": [port, port]}));
    assert!(repeated.iter().any(|error| error.contains("must be unique")));
}

fn tls_listeners(protocol: &str, tls: Value) -> Value {
    json!([{"name": "tls", "port": 443, "protocol": protocol, "tls": tls}])
}

#[test]
fn listeners_follow_the_rules_of_the_custom_resource_definition() {
    let http = http_listener("http", 80);
    let secret = json!({"certificateRefs": [{"name": "s"}]});

    let cases: [(Value, &[&str]); 10] = [
        (json!([http]), &[]),
        (tls_listeners("HTTPS", secret.clone()), &[]),
        (tls_listeners("TLS", json!({"mode": "Passthrough"})), &[]),
        (
            json!([]),
            &["spec.listeners: Invalid value: 0: spec.listeners in body should have at least 1 items"],
        ),
        (
            tls_listeners("HTTP", secret),
            &["spec.listeners: Invalid value: \"array\": tls must not"],
        ),
        (
            tls_listeners("HTTPS", json!({"mode": "Passthrough"})),
            &["spec.listeners: Invalid value: \"array\": tls mode"],
        ),
        (
            tls_listeners("HTTPS", json!({})),
            &["spec.listeners[0].tls: Invalid value: \"object\": "],
        ),
        (
            json!([http_listener("http", 0)]),
            &["spec.listeners[0].port: Invalid value: 0"],
        ),
        (
            json!([http, http_listener("http", 81)]),
            &[
                "spec.listeners[1]: Duplicate value",
                "spec.listeners: Invalid value: \"array\": Listener name must be unique",
            ],
        ),
        (
            json!([http, http_listener("b", 80)]),
            &["spec.listeners: Invalid value: \"array\": Combination of port"],
        ),
    ];

    for (listeners, expected) in cases {
        assert_errors(&errors(&GATEWAY, gateway(listeners)), expected);
    }
}

#[test]
fn a_set_has_a_parent_and_listeners() {
    let listeners = json!([http_listener("http", 80)]);
    let parent = json!({"name": "g"});

    assert_eq!(
        errors(
            &LISTENER_SET,
            json!({"parentRef": parent, "listeners": listeners})
        ),
        NONE
    );
    assert_eq!(
        errors(&LISTENER_SET, json!({"parentRef": parent})),
        ["spec.listeners: Required value"]
    );
    assert_eq!(
        errors(&LISTENER_SET, json!({"listeners": listeners})),
        ["spec.parentRef: Required value"]
    );
}

#[test]
fn defaults_are_those_of_the_custom_resource_definition() {
    let route = defaulted_object(
        &HTTP_ROUTE,
        route(json!({"backendRefs": [{"name": "a", "port": 80}]})),
    );

    assert_eq!(
        route["spec"]["rules"][0],
        json!({
            "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
            "backendRefs": [{"group": "", "kind": "Service", "name": "a", "port": 80, "weight": 1}],
        })
    );
    assert_eq!(route["spec"]["parentRefs"][0]["kind"], "Gateway");
    assert_eq!(HTTP_ROUTE.messages(&route, None), NONE);
}

#[test]
fn contradictions_are_refused() {
    let redirect = json!({"type": "RequestRedirect", "requestRedirect": {"scheme": "https"}});
    let rewrite = json!({"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/"}});

    for (rule, expected) in [
        (
            json!({"backendRefs": [{"name": "a"}]}),
            "Must have port for Service reference",
        ),
        (
            json!({"matches": [{"path": {"value": "a"}}]}),
            "must be an absolute path",
        ),
        (
            json!({"matches": [{"path": {"value": "/a//b"}}]}),
            "must not contain '//'",
        ),
        (
            json!({"matches": [{"method": "get"}]}),
            "Unsupported value: \"get\"",
        ),
        (
            json!({"filters": [redirect, redirect]}),
            "RequestRedirect filter cannot be repeated",
        ),
        (
            json!({"filters": [redirect], "backendRefs": [{"name": "a", "port": 1}]}),
            "together with backendRefs",
        ),
        (
            json!({"filters": [{"type": "URLRewrite"}]}),
            "filter.urlRewrite must be specified",
        ),
        (
            json!({"timeouts": {"request": "1"}}),
            "timeouts.request in body should match",
        ),
        (
            json!({"retry": {"backoff": "1"}}),
            "retry.backoff in body should match",
        ),
        (
            json!({"filters": [{"type": "ExternalAuth"}]}),
            "filter.externalAuth must be specified",
        ),
        (
            json!({"filters": [{
                "type": "ExternalAuth",
                "externalAuth": {"protocol": "GRPC", "backendRef": {"name": "a", "port": 1}},
            }]}),
            "grpc must be specified when protocol is set to 'GRPC'",
        ),
        (json!({"retry": {"attempts": 0}}), "greater than or equal to 1"),
        (json!({"retry": {"codes": [399]}}), "greater than or equal to 400"),
        (
            json!({
                "matches": [{"path": {"type": "Exact", "value": "/a"}}],
                "filters": [{"type": "URLRewrite", "urlRewrite": rewrite}],
            }),
            "replacePrefixMatch, exactly one PathPrefix match",
        ),
    ] {
        assert_errors(&errors(&HTTP_ROUTE, route(rule)), &[expected]);
    }
}

fn grpc_route(method: Value) -> Value {
    route(json!({"matches": [{"method": method}], "backendRefs": [{"name": "a", "port": 80}]}))
}

#[test]
fn a_match_names_a_service_or_a_method() {
    assert_eq!(errors(&GRPC_ROUTE, grpc_route(json!({"service": "a.B"}))), NONE);
    assert_eq!(errors(&GRPC_ROUTE, grpc_route(json!({}))).len(), 1);
}

#[test]
fn a_route_has_one_rule_with_a_backend() {
    let rule = json!({"backendRefs": [{"name": "git", "port": 22}]});
    for kind in [&TCP_ROUTE, &UDP_ROUTE, &TLS_ROUTE] {
        assert_eq!(errors(kind, json!({"rules": [rule]})), NONE);
        assert_errors(
            &errors(kind, json!({"rules": []})),
            &["spec.rules in body should have at least 1 items"],
        );
        assert_eq!(
            errors(kind, json!({"rules": [{}]})),
            ["spec.rules[0].backendRefs: Required value"]
        );
        assert_eq!(errors(kind, json!({"rules": [rule, rule]})).len(), 1);
    }
}

fn policy_errors(validation: Value) -> Vec<String> {
    let targets = json!([{"group": "", "kind": "Service", "name": "a"}]);
    errors(
        &BACKEND_TLS_POLICY,
        json!({"targetRefs": targets, "validation": validation}),
    )
}

#[test]
fn a_policy_names_one_kind_of_authorities() {
    let authorities = json!([{"group": "", "kind": "ConfigMap", "name": "ca"}]);

    assert_eq!(
        policy_errors(json!({"hostname": "a.test", "caCertificateRefs": authorities})),
        NONE
    );
    assert_eq!(
        policy_errors(json!({"hostname": "a.test", "wellKnownCACertificates": "System"})),
        NONE
    );
    assert_eq!(policy_errors(json!({"hostname": "a.test"})).len(), 1);
    assert_eq!(policy_errors(json!({"caCertificateRefs": authorities})).len(), 1);
}

#[test]
fn the_timeout_of_a_backend_may_exceed_that_of_the_request() {
    let rule = json!({"timeouts": {"request": "1s", "backendRequest": "2s"}});
    assert_eq!(errors(&HTTP_ROUTE, route(rule)), NONE);
}

#[test]
fn a_status_is_defaulted_and_validated_once_it_is_written() {
    let old = defaulted_object(&GATEWAY, gateway(json!([http_listener("http", 80)])));
    assert_eq!(old.get("status"), None);

    let addresses: Value = (1..=100)
        .map(|node| json!({"value": format!("192.0.2.{node}")}))
        .collect();
    let mut new = old.clone();
    new["status"] = json!({"addresses": addresses});
    (GATEWAY.default)(&mut new, Some(&old));

    assert_eq!(new["status"]["addresses"][0]["type"], "IPAddress");
    assert_eq!(GATEWAY.messages(&new, Some(&old)), NONE);

    new["status"]["conditions"] = json!([{
        "type": "Accepted",
        "status": "True",
        "reason": "Accepted",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    }]);
    assert_eq!(
        write(&GATEWAY, new, Some(&old)),
        ["status.conditions[0].message: Required value"]
    );
}

#[test]
fn an_invalid_object_of_an_earlier_release_can_be_updated() {
    let mirror = json!({"backendRef": {"name": "a", "port": 80}, "fraction": {"numerator": 1}});
    for rule in [
        // A violated rule, and a default that the stored object lacks.
        json!({
            "matches": [{"path": {"value": "/a b"}}],
            "filters": [{"type": "RequestMirror", "requestMirror": mirror}],
        }),
        json!({"filters": [{"type": "ExtensionRef", "extensionRef": {"name": "a"}}]}),
    ] {
        let old = object_with_spec(route(rule));
        assert_ne!(write(&HTTP_ROUTE, old.clone(), None), NONE);

        let mut new = old.clone();
        new["spec"]["hostnames"] = json!(["b.test"]);
        new["status"] = json!({"parents": []});
        assert_eq!(write(&HTTP_ROUTE, new.clone(), Some(&old)), NONE);

        new["spec"]["parentRefs"] = json!([{"name": "g"}, {"name": "g"}]);
        assert_errors(
            &write(&HTTP_ROUTE, new, Some(&old)),
            &["sectionName must be unique"],
        );
    }

    // Rules cannot be evaluated without these fields.
    for old in [
        json!({"metadata": {"name": "a", "namespace": "d"}}),
        object_with_spec(gateway(json!([{"name": "a", "protocol": "TLS"}]))),
    ] {
        let mut new = old.clone();
        new["metadata"]["labels"] = json!({"a": "b"});
        assert_eq!(write(&GATEWAY, new, Some(&old)), NONE);
    }
}

#[test]
fn a_status_can_repeat_a_parent_reference_of_an_earlier_release() {
    let parent = json!({"name": "g", "kind": "", "sectionName": ""});
    let old = object_with_spec(json!({"parentRefs": [parent]}));
    assert_ne!(write(&HTTP_ROUTE, old.clone(), None), NONE);

    let condition = json!({
        "type": "Accepted",
        "status": "True",
        "reason": "Accepted",
        "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    });
    let mut new = old.clone();
    new["status"] = json!({
        "parents": [{
            "parentRef": parent,
            "controllerName": "example.com/c",
            "conditions": [condition],
        }],
    });

    assert_eq!(write(&HTTP_ROUTE, new, Some(&old)), NONE);
}

use serde_json::json;

use super::*;
use crate::types::ObjectKey;
use crate::wellknown::GROUP_GATEWAY;

#[test]
fn references_have_defaults() {
    let meta = ObjectMeta {
        namespace: Some("own".to_string()),
        ..ObjectMeta::default()
    };
    let data = json!({
        "spec": {
            "parentRefs": [
                {"name": "gateway"},
                {"group": "", "kind": "Service", "namespace": "other", "name": "mesh"},
            ],
        },
    });

    let parents: Vec<_> = Route::new(&meta, &data).parents().collect();
    assert!(parents[0].target.is(GROUP_GATEWAY, "Gateway"));
    assert_eq!(parents[0].target.key(), ObjectKey::new("own", "gateway"));
    assert!(parents[1].target.is("", "Service"));
    assert_eq!(parents[1].target.key(), ObjectKey::new("other", "mesh"));

    let data = json!({"name": "web"});
    let backend = BackendRef::new(&data, "own");
    assert!(backend.target.is("", "Service"));
    assert_eq!(backend.weight, 1);
}

#[test]
fn malformed_fields_read_as_absent() {
    let object = json!({
        "spec": {
            "tls": [],
            "addresses": "none",
            "listeners": [
                7,
                {"hostname": 1, "port": "80", "tls": {"certificateRefs": {}}, "allowedRoutes": true},
            ],
        },
        "status": {"conditions": [null, {"type": "Accepted", "status": "Unknown"}]},
    });
    let gateway = Gateway::from_json(&object);

    assert_eq!(gateway.requested_addresses().count(), 0);
    assert_eq!(gateway.client_certificate(), None);
    assert_eq!(gateway.allowed_listeners(), None);
    assert!(gateway.status().conditions().find_false("Accepted").is_none());

    assert_eq!(gateway.listeners().count(), 2);

    for listener in gateway.listeners() {
        assert_eq!(listener.hostname(), None);
        assert_eq!(listener.port(), 0);
        assert_eq!(listener.certificates().count(), 0);
        assert_eq!(listener.allowed_namespaces(), Some(Namespaces::Same));
    }
}

#[test]
fn rules_have_defaults() {
    let meta = ObjectMeta {
        namespace: Some("own".to_string()),
        ..ObjectMeta::default()
    };
    let data = json!({
        "spec": {
            "rules": [{
                "matches": [{}],
                "filters": [
                    {"type": "RequestRedirect"},
                    {"type": "RequestMirror", "requestMirror": {"backendRef": {"name": "copy"}}},
                    {"type": "ExtensionRef"},
                ],
            }],
        },
    });

    let rule = Route::new(&meta, &data).rules().next().unwrap();
    assert!(rule.retry().is_none());

    let matcher = rule.matches().next().unwrap();
    assert_eq!(matcher.path(), "/");
    assert_eq!(matcher.path_type(), PathType::Prefix);

    let filters: Vec<_> = rule.filters().map(Filter::config).collect();
    let [
        Some(FilterConfig::Redirect(redirect)),
        Some(FilterConfig::Mirror(mirror)),
        None,
    ] = filters[..]
    else {
        panic!("unexpected filters: {filters:?}");
    };
    assert_eq!(redirect.status_code, 302);
    assert_eq!(mirror.backend.target.key(), ObjectKey::new("own", "copy"));
}

//! Which routes attach to which listeners, what they may refer to, and the statuses that report it.

use std::convert::Infallible;

use kube::api::DynamicObject;
use kube::client::Body;
use serde_json::{Value, json};
use svcnet_ingress::inspect::explain::explain;
use svcnet_ingress::view::gateway::{CLASSES, GATEWAYS, RouteKind, View, labels};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::{Change, Informers, Scope};
use tokio_util::sync::CancellationToken;

use super::condition::ConditionType::{Accepted, Conflicted, Programmed, ResolvedRefs};
use super::{
    LISTENER, NOW, OBJECT, PARENT, apply, conditions, gateway, http, route, statuses, to, written_status,
};
use crate::cluster::prefix;
use crate::outcome::Outcome::Status;
use crate::outcome::served_by;

fn service_grant(kind: &str) -> Value {
    json!({
        "from": [{"group": "gateway.networking.k8s.io", "kind": kind, "namespace": "team"}],
        "to": [{"group": "", "kind": "Service", "name": "a"}],
    })
}

#[test]
fn backends_of_other_namespaces_need_a_grant() {
    let mut cluster = gateway(json!([{
        "name": "http",
        "port": 80,
        "protocol": "HTTP",
        "allowedRoutes": {"namespaces": {"from": "All"}},
    }]));
    let spec = json!({
        "parentRefs": [{"name": "g", "namespace": "default"}],
        "rules": [{"backendRefs": [{"name": "a", "namespace": "default", "port": 80}]}],
    });
    apply(&mut cluster, "HTTPRoute", "team/r", spec);

    assert_eq!(cluster.get("http://w.test/"), Status(500));
    assert_eq!(
        conditions(&cluster, "HTTPRoute", "r", PARENT),
        [
            Accepted.is_true().because("Accepted"),
            ResolvedRefs.is_false().because("RefNotPermitted")
        ]
    );

    apply(&mut cluster, "ReferenceGrant", "grant", service_grant("TCPRoute"));
    assert_eq!(cluster.get("http://w.test/"), Status(500));

    apply(
        &mut cluster,
        "ReferenceGrant",
        "grant",
        service_grant("HTTPRoute"),
    );
    assert_eq!(cluster.get("http://w.test/"), served_by("a"));
}

/// A reference to the Gateway `g` with extra fields.
fn parent_ref(extra: Value) -> Value {
    let mut parent = json!({"name": "g", "namespace": "default"});
    parent
        .as_object_mut()
        .unwrap()
        .extend(extra.as_object().unwrap().clone());
    parent
}

#[test]
fn routes_attach_only_where_a_listener_allows_them() {
    let mut cluster = gateway(json!([{
        "name": "http",
        "port": 80,
        "protocol": "HTTP",
        "allowedRoutes": {"namespaces": {"from": "Selector", "selector": {"matchLabels": {"web": "yes"}}}},
    }]));

    for (namespace, value) in [("in", "yes"), ("out", "no")] {
        let object = json!({"metadata": {"name": namespace, "labels": {"web": value}}});
        let labels = labels(&serde_json::from_value(object).unwrap());
        cluster
            .view
            .gateway
            .namespaces
            .set(ObjectKey::new("", namespace), Some(labels));
    }

    for (name, parent) in [
        ("in/allowed", parent_ref(json!({}))),
        ("out/denied", parent_ref(json!({}))),
        ("in/section", parent_ref(json!({"sectionName": "none"}))),
        ("in/port", parent_ref(json!({"port": 81}))),
        ("in/foreign", json!({"name": "foreign", "namespace": "default"})),
        ("in/mesh", json!({"group": "", "kind": "Service", "name": "a"})),
    ] {
        let spec = json!({"parentRefs": [parent], "rules": [{"backendRefs": []}]});
        apply(&mut cluster, "HTTPRoute", name, spec);
    }

    for (name, expected) in [
        ("allowed", Accepted.is_true().because("Accepted")),
        ("denied", Accepted.is_false().because("NotAllowedByListeners")),
        ("section", Accepted.is_false().because("NoMatchingParent")),
        ("port", Accepted.is_false().because("NoMatchingParent")),
    ] {
        assert_eq!(
            conditions(&cluster, "HTTPRoute", name, PARENT)[0],
            expected,
            "{name}"
        );
    }

    for name in ["foreign", "mesh"] {
        assert_eq!(written_status(&cluster, "HTTPRoute", name), None, "{name}");
    }
    assert_eq!(written_status(&cluster, "Gateway", "foreign"), None);

    let status = written_status(&cluster, "Gateway", "g").unwrap();
    assert_eq!(status["listeners"][0]["attachedRoutes"], 1);
}

fn https_listeners(tls: Value) -> Value {
    json!([{"name": "https", "port": 443, "protocol": "HTTPS", "tls": tls}])
}

fn tls_with_secret(name: &str) -> Value {
    json!({"certificateRefs": [{"name": name}]})
}

fn listeners_for_kind(kind: &str) -> Value {
    json!([{
        "name": "http",
        "port": 80,
        "protocol": "HTTP",
        "allowedRoutes": {"kinds": [{"kind": kind}]},
    }])
}

#[test]
fn listeners_say_what_is_wrong() {
    for listeners in [http(), listeners_for_kind("HTTPRoute")] {
        assert_eq!(
            conditions(&gateway(listeners.clone()), "Gateway", "g", LISTENER),
            [
                Accepted.is_true().because("Accepted"),
                Programmed.is_true().because("Programmed"),
                ResolvedRefs.is_true().because("ResolvedRefs"),
                Conflicted.is_false().because("NoConflicts")
            ],
            "{listeners}"
        );
    }

    let foreign_secret = json!({"certificateRefs": [{"name": "s", "namespace": "other"}]});
    for (listeners, reason) in [
        (listeners_for_kind("TCPRoute"), "InvalidRouteKinds"),
        (https_listeners(tls_with_secret("none")), "InvalidCertificateRef"),
        (https_listeners(foreign_secret), "RefNotPermitted"),
    ] {
        assert_eq!(
            conditions(&gateway(listeners), "Gateway", "g", LISTENER)[..3],
            [
                Accepted.is_true().because("Accepted"),
                Programmed.is_false().because("Invalid"),
                ResolvedRefs.is_false().because(reason)
            ]
        );
    }

    let cluster = gateway(json!([{"name": "http", "port": 8080, "protocol": "HTTP"}]));
    assert_eq!(
        conditions(&cluster, "Gateway", "g", LISTENER)[..2],
        [
            Accepted.is_false().because("PortUnavailable"),
            Programmed.is_false()
        ]
    );

    let cluster = gateway(json!([{"name": "udp", "port": 80, "protocol": "example.com/own"}]));
    assert_eq!(
        conditions(&cluster, "Gateway", "g", LISTENER)[0],
        Accepted.is_false().because("UnsupportedProtocol")
    );

    assert_eq!(
        conditions(&gateway(http()), "Gateway", "g", OBJECT),
        [
            Accepted.is_true().because("Accepted"),
            Programmed.is_true().because("Programmed"),
            ResolvedRefs.is_true().because("ResolvedRefs")
        ]
    );
    assert_eq!(
        conditions(&gateway(http()), "GatewayClass", "svcnet", OBJECT),
        [Accepted.is_true().because("Accepted")]
    );
}

#[test]
fn certificates_of_listeners_are_used() {
    let pair = rcgen::generate_simple_self_signed(["w.test".to_string()]).unwrap();
    let tls = json!({"certificateRefs": [{"name": "s"}]});
    let mut cluster = gateway(json!([{"name": "https", "port": 443, "protocol": "HTTPS", "tls": tls}]));
    cluster.secret(
        "s",
        &[
            ("tls.crt", &pair.cert.pem()),
            ("tls.key", &pair.signing_key.serialize_pem()),
        ],
    );
    route(&mut cluster, "r", &["w.test"], json!([{"backendRefs": to("a")}]));

    assert_eq!(cluster.get("https://w.test/"), served_by("a"));
    assert_eq!(cluster.get("http://w.test/"), Status(404));

    let table = cluster.desired().table;
    assert!(table.certificate("w.test").is_some());
    assert!(table.certificate("else.test").is_some());

    cluster.ingress("i", &[], &[prefix("else.test", "/", "a")]);
    let table = cluster.desired().table;
    assert!(
        table.certificate("else.test").is_none(),
        "an Ingress keeps the default certificate"
    );
}

#[test]
fn a_missing_certificate_leaves_the_other_hosts_their_https() {
    let pair = rcgen::generate_simple_self_signed(["w.test".to_string()]).unwrap();
    let tls = json!({"certificateRefs": [{"name": "none"}, {"name": "s"}, {"name": "gone"}]});
    let mut cluster = gateway(json!([{"name": "https", "port": 443, "protocol": "HTTPS", "tls": tls}]));
    let data = [
        ("tls.crt", &*pair.cert.pem()),
        ("tls.key", &*pair.signing_key.serialize_pem()),
    ];
    cluster.secret("s", &data);
    route(&mut cluster, "r", &["w.test"], json!([{"backendRefs": to("a")}]));

    assert_eq!(cluster.get("https://w.test/"), served_by("a"));
    assert!(cluster.desired().table.certificate("w.test").is_some());
    assert_eq!(
        conditions(&cluster, "Gateway", "g", LISTENER),
        [
            Accepted.is_true().because("Accepted"),
            Programmed.is_true().because("Programmed"),
            ResolvedRefs.is_false().because("InvalidCertificateRef"),
            Conflicted.is_false().because("NoConflicts")
        ]
    );

    let explanation = explain(&cluster.view, "https://w.test/", None, &|_| None).unwrap();
    assert_eq!(
        explanation.steps[2],
        "  listener https: certificateRefs: Secret default/none: it does not exist; \
         Secret default/gone: it does not exist"
    );
}

#[test]
fn a_status_is_written_once_and_keeps_foreign_conditions() {
    let mut cluster = gateway(http());
    route(&mut cluster, "r", &[], json!([{"backendRefs": to("a")}]));

    let foreign = json!({
        "controllerName": "example.com/other",
        "parentRef": {"name": "foreign"},
        "conditions": [],
    });
    let key = ObjectKey::new("default", "r");
    let routes = cluster.view.gateway.routes_mut(RouteKind::Http);
    let mut route = routes.get(&key).unwrap().clone();
    route.status = json!({"parents": [foreign]});
    routes.set(key, Some(route));

    let writes = statuses(&cluster, NOW);
    assert_eq!(writes.len(), 3, "{writes:?}");

    for write in writes {
        let view = &mut cluster.view.gateway;
        if write.resource == CLASSES {
            let mut class = view.classes.get(&write.key).unwrap().clone();
            class.status = write.status;
            view.classes.set(write.key, Some(class));
        } else if write.resource == GATEWAYS {
            let mut gateway = view.gateways.get(&write.key).unwrap().clone();
            gateway.status = write.status;
            view.gateways.set(write.key, Some(gateway));
        } else {
            assert_eq!(write.status["parents"][0], foreign);

            let routes = view.routes_mut(RouteKind::Http);
            let mut route = routes.get(&write.key).unwrap().clone();
            route.status = write.status;
            routes.set(write.key, Some(route));
        }
    }

    assert_eq!(statuses(&cluster, "2027-01-01T00:00:00Z"), []);
}

/// Another API server may lack the CustomResourceDefinitions, or a role that names them.
#[tokio::test]
async fn missing_kinds_are_empty_lists() {
    for code in [404_u16, 403] {
        let refuse = tower::service_fn(move |_: http::Request<Body>| async move {
            let status = json!({
                "kind": "Status",
                "apiVersion": "v1",
                "status": "Failure",
                "message": "no",
                "code": code,
            });
            let response = http::Response::builder().status(code);
            Ok::<_, Infallible>(
                response
                    .body(Body::from(status.to_string().into_bytes()))
                    .unwrap(),
            )
        });

        let client = kube::Client::new(refuse, "default");
        let informers = Informers::new(client, None, CancellationToken::new());
        let watches = View::resources().map(|resource| {
            informers.subscribe::<DynamicObject>(Scope {
                resource: Some(resource),
                ..Scope::default()
            })
        });
        let watches: Vec<_> = watches.collect();
        informers.start();

        for mut watch in watches {
            let first = watch.recv().await;
            assert!(
                matches!(&first, Some(Change::Reset(objects)) if objects.is_empty()),
                "{code}: {first:?}"
            );
        }
    }
}

#[test]
fn the_first_unusable_certificate_determines_the_reason() {
    let missing = json!({"name": "none"});
    let foreign = json!({"name": "s", "namespace": "other"});
    let wrong_kind = json!({"kind": "ConfigMap", "name": "s"});

    for (references, reason) in [
        (json!([foreign, missing]), "RefNotPermitted"),
        (json!([missing, foreign]), "InvalidCertificateRef"),
        (json!([wrong_kind, foreign]), "InvalidCertificateRef"),
    ] {
        let cluster = gateway(https_listeners(json!({"certificateRefs": references})));
        assert_eq!(
            conditions(&cluster, "Gateway", "g", LISTENER)[2],
            ResolvedRefs.is_false().because(reason),
            "{references}"
        );
    }
}

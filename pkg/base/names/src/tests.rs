mod incremental;

use std::sync::Arc;

use k8s_openapi::serde::de::DeserializeOwned;
use serde_json::{Value, json};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::GROUP_GATEWAY;
use svcnet_runtime::Change;

use crate::tracker::Source;
use crate::view::{Event as ViewEvent, ROUTES};
use crate::{Claimant, Event, Holders, Kind, Limit, Refusal, Tracker};

/// Objects and the recorded claims. Each step uses a new tracker, as after a restart.
#[derive(Default)]
struct Cluster {
    objects: Vec<Value>,
    recorded: Option<String>,
    has_certificates: bool,
}

impl Cluster {
    fn list<K: DeserializeOwned>(&self, kind: &str) -> Change<K> {
        let objects = self.objects.iter().filter(|object| object["kind"] == kind);
        Change::Reset(
            objects
                .map(|object| Arc::new(serde_json::from_value(object.clone()).unwrap()))
                .collect(),
        )
    }

    fn tracker(&self) -> Tracker {
        let mut tracker = Tracker::default();
        tracker.has_certificates = self.has_certificates;
        self.relist(&mut tracker);
        tracker
    }

    fn relist(&self, tracker: &mut Tracker) {
        for event in [
            ViewEvent::Namespace(self.list("Namespace")),
            ViewEvent::Service(self.list("Service")),
            ViewEvent::Ingress(self.list("Ingress")),
            ViewEvent::Gateway(self.list("Gateway")),
            ViewEvent::ListenerSet(self.list("ListenerSet")),
        ] {
            tracker.observe(Event(Source::View(event)));
        }
        for (index, (kind, _)) in ROUTES.into_iter().enumerate() {
            let event = ViewEvent::Route(index, self.list(kind.name()));
            tracker.observe(Event(Source::View(event)));
        }

        let maps = self.recorded.iter().map(|text| {
            let map = json!({
                "metadata": {"namespace": "kube-system", "name": "svcnet-names"},
                "data": {"claims": text},
            });
            Arc::new(serde_json::from_value(map).unwrap())
        });
        tracker.observe(Event(Source::Record(Change::Reset(maps.collect()))));

        assert!(tracker.is_synced());
    }

    /// Records the claims, and returns the holders that a node then computes.
    fn record(&mut self) -> Holders {
        self.recorded = Some(self.tracker().update().decision.claims.to_string());
        let holders = self.tracker().update();
        assert_eq!(
            self.recorded,
            Some(holders.decision.claims.to_string()),
            "a fixed point"
        );
        holders
    }

    fn put(&mut self, object: Value) {
        self.delete(&object);
        self.objects.push(object);
    }

    fn apply(&mut self, object: Value) -> Holders {
        self.put(object);
        self.record()
    }

    fn delete(&mut self, object: &Value) {
        self.objects
            .retain(|other| other["kind"] != object["kind"] || key(other) != key(object));
    }
}

fn key(object: &Value) -> [Value; 2] {
    ["namespace", "name"].map(|field| object["metadata"][field].clone())
}

/// Objects of `red` are the oldest, and those of `blue` the newest.
fn metadata(namespace: &str) -> Value {
    let year = match namespace {
        "red" => 2020,
        "blue" => 2024,
        _ => 2022,
    };
    json!({
        "namespace": namespace,
        "name": "web",
        "creationTimestamp": format!("{year}-01-01T00:00:00Z"),
    })
}

fn service(namespace: &str, names: &str, address: &str) -> Value {
    let mut metadata = metadata(namespace);
    metadata["annotations"] = json!({"svcnet.io/hostname": names});
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": metadata,
        "spec": {"type": "LoadBalancer"},
        "status": {"loadBalancer": {"ingress": [{"ip": address}]}},
    })
}

fn ingress(namespace: &str, host: &str) -> Value {
    let mut metadata = metadata(namespace);
    metadata["annotations"] = json!({"kubernetes.io/tls-acme": "true"});
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "Ingress",
        "metadata": metadata,
        "spec": {
            "rules": [{"host": host}],
            "tls": [{"hosts": [host]}],
        },
        "status": {"loadBalancer": {"ingress": [{"ip": "10.0.0.80"}]}},
    })
}

fn gateway(listeners: &Value) -> Value {
    json!({
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "Gateway",
        "metadata": metadata("infra"),
        "spec": {"listeners": listeners},
        "status": {"addresses": [{"value": "10.0.0.81"}]},
    })
}

fn route(namespace: &str, hostnames: &[&str], accepted: &str) -> Value {
    let parent = json!({
        "parentRef": {"namespace": "infra", "name": "web"},
        "conditions": [{"type": "Accepted", "status": accepted}],
    });
    json!({
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "HTTPRoute",
        "metadata": metadata(namespace),
        "spec": {"hostnames": hostnames, "parentRefs": [parent["parentRef"]]},
        "status": {"parents": [parent]},
    })
}

fn listener_set(namespace: &str, hostname: &str, programmed: &str) -> Value {
    let listener = json!({
        "name": "https",
        "port": 443,
        "protocol": "HTTPS",
        "hostname": hostname,
    });
    json!({
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "ListenerSet",
        "metadata": metadata(namespace),
        "spec": {
            "parentRef": {"namespace": "infra", "name": "web"},
            "listeners": [listener],
        },
        "status": {"conditions": [{"type": "Programmed", "status": programmed}]},
    })
}

fn claimant(kind: Kind, namespace: &str) -> Claimant {
    Claimant::new(kind, ObjectKey::new(namespace, "web"))
}

/// The names that resolve, each with its object.
fn published(holders: &Holders) -> Vec<(&str, Claimant)> {
    holders
        .published()
        .map(|(name, claimant, _)| (name, claimant.clone()))
        .collect()
}

#[test]
fn a_claimant_is_displayed_with_its_kind() {
    for (kind, expected) in [
        (Kind::Service, "Service blue/web"),
        (Kind::Ingress, "Ingress blue/web"),
        (Kind::Gateway, "Gateway blue/web"),
        (Kind::ListenerSet, "ListenerSet blue/web"),
        (Kind::HttpRoute, "HTTPRoute blue/web"),
    ] {
        assert_eq!(claimant(kind, "blue").to_string(), expected);
    }
}

#[test]
fn a_service_requests_names_with_either_prefix_of_external_dns() {
    for annotation in [
        "external-dns.alpha.kubernetes.io/hostname",
        "external-dns.kubernetes.io/hostname",
    ] {
        let mut object = service("blue", "", "10.0.0.2");
        object["metadata"]["annotations"] = json!({annotation: "shop.local"});

        assert_eq!(
            published(&Cluster::default().apply(object)),
            [("shop.local", claimant(Kind::Service, "blue"))],
            "{annotation}"
        );
    }
}

#[test]
fn the_first_claim_wins_and_passes_to_the_next_one() {
    let mut cluster = Cluster::default();
    cluster.apply(service("red", "not a name", "10.0.0.1"));
    cluster.apply(service("blue", "Shop.local.", "10.0.0.2"));
    cluster.apply(service("green", "shop.local", "10.0.0.3"));
    let holders = cluster.apply(service("red", "shop.local", "10.0.0.1"));

    assert_eq!(
        published(&holders),
        [("shop.local", claimant(Kind::Service, "blue"))]
    );
    assert_eq!(
        holders.check_address("shop.local", &claimant(Kind::Service, "red")),
        Err(Refusal::HeldBy(&claimant(Kind::Service, "blue")))
    );

    let without_address = cluster.apply(service("blue", "shop.local", ""));
    assert_eq!(published(&without_address), [], "the holder keeps its name");

    cluster.apply(ingress("blue", "shop.local"));
    let replaced = cluster.apply(service("blue", "", "10.0.0.2"));
    assert_eq!(
        published(&replaced),
        [("shop.local", claimant(Kind::Ingress, "blue"))]
    );

    cluster.delete(&ingress("blue", ""));
    assert_eq!(
        published(&cluster.record()),
        [("shop.local", claimant(Kind::Service, "green"))]
    );
}

#[test]
fn a_claim_has_no_effect_until_it_is_recorded() {
    let mut cluster = Cluster::default();
    cluster.record();
    cluster.put(ingress("blue", "shop.local"));

    let holders = cluster.tracker().update();
    assert_eq!(published(&holders), []);

    let result = holders.check_certificate("shop.local", &claimant(Kind::Ingress, "blue"));
    assert_eq!(result, Err(Refusal::Pending));
}

#[test]
fn without_a_record_a_node_keeps_the_order_that_it_has_seen() {
    let mut cluster = Cluster::default();
    cluster.put(service("blue", "shop.local", "10.0.0.2"));
    let mut tracker = cluster.tracker();
    tracker.update();

    cluster.put(service("red", "shop.local", "10.0.0.1"));
    tracker.observe(Event(Source::View(ViewEvent::Service(cluster.list("Service")))));
    assert_eq!(
        published(&tracker.update()),
        [("shop.local", claimant(Kind::Service, "blue"))]
    );
}

/// 5000 comma-separated host names.
fn many_hosts(suffix: &str) -> String {
    let hosts: Vec<String> = (0..5000).map(|number| format!("a{number:04}.{suffix}")).collect();
    hosts.join(",")
}

#[test]
fn limits_refuse_only_new_claims_of_one_namespace() {
    let red = claimant(Kind::Service, "red");
    let mut cluster = Cluster::default();
    cluster.apply(service("red", "z.local", "10.0.0.1"));

    let names = format!("z.local,{},{}", many_hosts("local"), many_hosts("test"));
    cluster.apply(service("red", &names, "10.0.0.1"));
    let holders = cluster.apply(service("blue", "shop.local", "10.0.0.2"));
    assert_eq!(
        holders.check_address("shop.local", &claimant(Kind::Service, "blue")),
        Ok(())
    );
    assert_eq!(holders.check_address("z.local", &red), Ok(()));
    assert_eq!(
        holders.check_address("a4999.local", &red),
        Err(Refusal::Limit(Limit::LocalNames))
    );
    assert_eq!(
        holders.check_address("a4999.test", &red),
        Err(Refusal::Limit(Limit::Namespace))
    );

    for tenant in 0..10 {
        cluster.put(service(
            &format!("t{tenant}"),
            &many_hosts(&format!("t{tenant}")),
            "10.0.0.3",
        ));
    }

    let holders = cluster.record();
    assert!(holders.decision.claims.to_string().len() < 1_000_000);
    assert_eq!(
        holders.check_address("shop.local", &claimant(Kind::Service, "blue")),
        Ok(())
    );
}

#[test]
fn names_and_certificates_stay_with_their_holders_at_the_upgrade() {
    for has_certificates in [true, false] {
        let mut cluster = Cluster {
            has_certificates,
            ..Cluster::default()
        };
        let hosts: Vec<String> = (0..5000).map(|number| format!("a{number}.test")).collect();
        cluster.put(service("green", &hosts.join(","), "10.0.0.3"));
        cluster.put(service("red", "shop.test", ""));
        cluster.put(ingress("green", "shop.test"));
        cluster.put(ingress("blue", "shop.test"));

        let holders = cluster.record();
        assert_eq!(holders.published().count(), 5001);
        assert_eq!(
            published(&holders).pop().unwrap(),
            ("shop.test", claimant(Kind::Ingress, "green"))
        );
        let renewal = holders.check_certificate("shop.test", &claimant(Kind::Ingress, "blue"));
        assert_eq!(renewal.is_ok(), has_certificates);
    }
}

#[test]
fn ingresses_share_a_host_but_only_its_holder_gets_a_certificate() {
    let mut cluster = Cluster {
        has_certificates: true,
        ..Cluster::default()
    };
    cluster.apply(ingress("blue", "shop.test"));
    let holders = cluster.apply(ingress("red", "shop.test"));

    let blue = claimant(Kind::Ingress, "blue");
    let red = claimant(Kind::Ingress, "red");
    assert_eq!(holders.check_address("shop.test", &red), Ok(()));
    assert_eq!(holders.check_certificate("shop.test", &blue), Ok(()));
    assert_eq!(
        holders.check_certificate("shop.test", &red),
        Err(Refusal::HeldBy(&blue))
    );
}

#[test]
fn a_route_has_only_the_names_that_a_listener_admits() {
    let selected = json!({
        "namespaces": {
            "from": "Selector",
            "selector": {"matchLabels": {"team": "blue"}},
        },
    });
    let all = json!({"namespaces": {"from": "All"}});
    let mut cluster = Cluster::default();
    cluster.put(json!({
        "apiVersion": "v1",
        "kind": "Namespace",
        "metadata": {"name": "blue", "labels": {"team": "blue"}},
    }));

    cluster.put(gateway(&json!([
        {"protocol": "HTTP", "hostname": "*.apps.test", "allowedRoutes": all},
        {"protocol": "HTTP", "hostname": "*.blue.test", "allowedRoutes": selected},
        {"protocol": "TLS", "allowedRoutes": all},
        {"protocol": "HTTP"},
    ])));

    cluster.put(route(
        "red",
        &["red.apps.test", "red.blue.test", "bank.test"],
        "True",
    ));
    cluster.put(route("green", &["green.apps.test"], "False"));
    cluster.put(route("blue", &["shop.blue.test"], "True"));

    assert_eq!(
        published(&cluster.record()),
        [
            ("*.apps.test", claimant(Kind::Gateway, "infra")),
            ("*.blue.test", claimant(Kind::Gateway, "infra")),
            ("red.apps.test", claimant(Kind::HttpRoute, "red")),
            ("shop.blue.test", claimant(Kind::HttpRoute, "blue")),
        ]
    );

    let https = json!([{"protocol": "HTTPS", "hostname": "red.apps.test", "allowedRoutes": all}]);
    let holders = cluster.apply(gateway(&https));
    assert_eq!(
        published(&holders),
        [("red.apps.test", claimant(Kind::HttpRoute, "red"))]
    );
    assert_eq!(
        holders.check_certificate("red.apps.test", &claimant(Kind::Gateway, "infra")),
        Ok(())
    );
}

#[test]
fn a_parent_of_another_group_is_not_a_gateway() {
    for (group, expected) in [(GROUP_GATEWAY, 1), ("example.com", 0), ("", 0)] {
        let mut route = route("infra", &["shop.test"], "True");
        route["spec"]["parentRefs"][0]["group"] = group.into();
        route["status"]["parents"][0]["parentRef"]["group"] = group.into();
        let mut set = listener_set("infra", "shop.test", "True");
        set["spec"]["parentRef"]["group"] = group.into();

        for child in [route, set] {
            let mut cluster = Cluster::default();
            cluster.put(gateway(&json!([{"protocol": "HTTP"}])));
            let holders = cluster.apply(child.clone());
            assert_eq!(published(&holders).len(), expected, "{child}");
        }
    }
}

#[test]
fn an_allowed_kind_of_another_group_admits_no_route() {
    for (group, expected) in [(GROUP_GATEWAY, 1), ("example.com", 0)] {
        let allowed = json!({"kinds": [{"group": group, "kind": "HTTPRoute"}]});
        let mut cluster = Cluster::default();
        cluster.put(gateway(&json!([{"protocol": "HTTP", "allowedRoutes": allowed}])));

        let holders = cluster.apply(route("infra", &["shop.test"], "True"));
        assert_eq!(published(&holders).len(), expected, "{group}");
    }
}

#[test]
fn a_route_keeps_its_name_while_it_is_not_accepted() {
    let mut cluster = Cluster::default();
    cluster.put(gateway(
        &json!([{"protocol": "HTTP", "allowedRoutes": {"namespaces": {"from": "All"}}}]),
    ));
    cluster.apply(route("blue", &["shop.test"], "True"));
    cluster.put(ingress("red", "shop.test"));

    let holders = cluster.apply(route("blue", &["shop.test"], "False"));
    assert_eq!(published(&holders), []);
    assert_eq!(
        holders.check_certificate("shop.test", &claimant(Kind::Ingress, "red")),
        Err(Refusal::HeldBy(&claimant(Kind::HttpRoute, "blue")))
    );
}

/// The namespaces that claim `shop.test`, in order.
fn claim_order(holders: Holders) -> Vec<String> {
    let claims = holders.decision.claims.of("shop.test");
    claims
        .iter()
        .map(|claim| claim.claimant.key.namespace.to_string())
        .collect()
}

#[test]
fn a_namespace_keeps_its_position_for_the_name_of_a_listener() {
    let mut cluster = Cluster::default();
    let listener = json!({
        "protocol": "HTTP",
        "hostname": "shop.test",
        "allowedRoutes": {"namespaces": {"from": "All"}},
    });
    cluster.apply(gateway(&json!([listener])));
    cluster.apply(route("blue", &[], "True"));
    cluster.apply(ingress("red", "shop.test"));

    assert_eq!(
        claim_order(cluster.apply(route("blue", &[], "False"))),
        ["infra", "blue", "red"]
    );

    let mut successor = route("blue", &[], "True");
    successor["metadata"]["name"] = json!("successor");
    assert_eq!(
        claim_order(cluster.apply(successor)),
        ["infra", "blue", "red", "blue"]
    );

    cluster.delete(&route("blue", &[], "False"));
    assert_eq!(claim_order(cluster.record()), ["infra", "blue", "red"]);
}

#[test]
fn a_wildcard_reserves_the_certificates_of_later_names_below_it() {
    let mut cluster = Cluster::default();
    cluster.apply(ingress("green", "old.blue.test"));
    cluster.apply(ingress("blue", "*.blue.test"));
    let holders = cluster.apply(ingress("red", "login.blue.test"));

    let blue = claimant(Kind::Ingress, "blue");
    let red = claimant(Kind::Ingress, "red");
    assert_eq!(
        holders.check_certificate("old.blue.test", &claimant(Kind::Ingress, "green")),
        Ok(())
    );
    assert_eq!(
        holders.check_certificate("login.blue.test", &red),
        Err(Refusal::HeldBy(&blue))
    );

    let holders = cluster.apply(ingress("blue", "*.test"));
    assert_eq!(holders.check_certificate("login.blue.test", &red), Ok(()));

    let holders = cluster.apply(ingress("red", "red.test"));
    assert_eq!(holders.check_certificate("red.test", &red), Ok(()));
}

#[test]
fn an_ingress_also_holds_the_host_that_it_redirects() {
    let mut redirecting = ingress("blue", "shop.test");
    redirecting["metadata"]["annotations"]["nginx.ingress.kubernetes.io/from-to-www-redirect"] =
        "true".into();
    let mut cluster = Cluster::default();
    cluster.apply(redirecting);

    let holders = cluster.apply(ingress("red", "www.shop.test"));
    assert_eq!(
        holders.check_certificate("www.shop.test", &claimant(Kind::Ingress, "red")),
        Err(Refusal::HeldBy(&claimant(Kind::Ingress, "blue")))
    );
}

#[test]
fn a_listener_set_holds_its_hostname_and_publishes_it_once_it_is_served() {
    let blue = claimant(Kind::ListenerSet, "blue");
    let mut cluster = Cluster::default();
    cluster.apply(listener_set("blue", "shop.test", "False"));
    cluster.put(ingress("red", "shop.test"));

    let holders = cluster.apply(gateway(&json!([{"protocol": "HTTPS", "hostname": "shop.test"}])));
    assert_eq!(published(&holders), []);

    for other in [claimant(Kind::Ingress, "red"), claimant(Kind::Gateway, "infra")] {
        assert_eq!(
            holders.check_certificate("shop.test", &other),
            Err(Refusal::HeldBy(&blue))
        );
    }

    let holders = cluster.apply(listener_set("blue", "shop.test", "True"));
    assert_eq!(
        published(&holders),
        [("shop.test", claimant(Kind::ListenerSet, "blue"))]
    );

    cluster.delete(&listener_set("blue", "", ""));
    assert_eq!(
        published(&cluster.record()),
        [("shop.test", claimant(Kind::Ingress, "red"))]
    );
}

#[test]
fn a_route_has_the_names_that_its_listener_set_admits() {
    let mut cluster = Cluster::default();
    cluster.put(gateway(&json!([])));
    cluster.put(listener_set("blue", "*.blue.test", "True"));

    for (namespace, host) in [("blue", "shop.blue.test"), ("red", "red.blue.test")] {
        let mut attached = route(namespace, &[host, "bank.test"], "True");
        attached["status"]["parents"][0]["parentRef"] =
            json!({"kind": "ListenerSet", "namespace": "blue", "name": "web"});
        cluster.put(attached);
    }

    let holders = cluster.record();
    assert_eq!(
        published(&holders),
        [
            ("*.blue.test", claimant(Kind::ListenerSet, "blue")),
            ("shop.blue.test", claimant(Kind::HttpRoute, "blue"))
        ]
    );
    assert_eq!(holders.held().count(), 2);

    let holders = cluster.apply(ingress("red", "login.blue.test"));
    assert_eq!(
        holders.check_certificate("login.blue.test", &claimant(Kind::Ingress, "red")),
        Err(Refusal::HeldBy(&claimant(Kind::ListenerSet, "blue")))
    );
}

#[test]
fn a_route_claims_the_name_of_its_listener_after_the_gateway() {
    let all = json!({"namespaces": {"from": "All"}});
    let mut cluster = Cluster::default();
    cluster.put(gateway(
        &json!([{"protocol": "HTTP", "hostname": "shop.test", "allowedRoutes": all}]),
    ));
    cluster.put(route("red", &[], "True"));
    cluster.put(ingress("blue", "shop.test"));
    cluster.record();

    // A later claim in the holder's namespace does not move ahead of earlier ones.
    cluster.apply(route("infra", &["*.test"], "True"));
    assert_eq!(
        cluster.recorded.unwrap(),
        "shop.test Gateway/infra/web HTTPRoute/red/web Ingress/blue/web HTTPRoute/infra/web\n"
    );
}

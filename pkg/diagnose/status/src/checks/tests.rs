//! Each test changes one thing in a working cluster, and compares all findings.

use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use svcnet_agent_api::QueryError;
use svcnet_ingress::gateway_view::RouteKind;
use svcnet_model::wellknown::{CONDITION_POD_NETWORK, DEFAULT_CLUSTER_DOMAIN, LABEL_SERVICE_NAME};
use svcnet_policy::view::View;
use svcnet_why::gather::balancing::Balancing;
use svcnet_why::gather::{Lists, Objects, Settings};

use crate::catalogue::FindingId::{self, *};
use crate::cluster_findings::ClusterFindings;
use crate::cluster_view::ClusterView;
use crate::extensions::Webhook;
use crate::{Evidence, Finding, Reports, RouteAudit, RoutingObjects};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const ADDRESS: &str = "172.30.0.240";

/// The objects of the API by plural, and under each node's name the responses of its agent.
struct World(Value);

fn parse<T: DeserializeOwned>(value: &Value) -> T {
    serde_json::from_value(value.clone()).unwrap()
}

fn metadata(namespace: &str, name: &str) -> Value {
    json!({"namespace": namespace, "name": name})
}

impl World {
    /// The pod `web` on n2 is behind a LoadBalancer Service that n1 announces, and behind an Ingress.
    fn healthy() -> Self {
        let nodes = [1, 2, 3].map(|number| {
            json!({
                "metadata": {"name": format!("n{number}"), "annotations": {"svcnet.io/roles": "overlay,announcer"}},
                "spec": {"podCIDR": format!("10.244.{number}.0/24")},
                "status": {
                    "addresses": [{"type": "InternalIP", "address": format!("172.30.0.1{number}")}],
                    "conditions": [{"type": "Ready", "status": "True"}],
                },
            })
        });
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);

        let mut world = json!({
            "nodes": nodes,
            "services": [{
                "metadata": metadata("default", "web"),
                "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.5", "selector": {"app": "web"}, "ports": [{"port": 80}]},
                "status": {"loadBalancer": {"ingress": [{"ip": ADDRESS}]}},
            }],
            "slices": [{
                "metadata": {"namespace": "default", "name": "web-1", "labels": {LABEL_SERVICE_NAME: "web"}},
                "addressType": "IPv4",
                "ports": [{"name": "", "port": 80, "protocol": "TCP"}],
                "endpoints": [{"addresses": ["10.244.2.2"], "nodeName": "n2", "targetRef": {"kind": "Pod", "name": "web"}}],
            }],
            "pods": [
                {"metadata": metadata("default", "web"), "spec": {"nodeName": "n2"}, "status": {"phase": "Running", "podIP": "10.244.2.2", "podIPs": [{"ip": "10.244.2.2"}]}},
                {
                    "metadata": metadata("ingress-nginx", "ingress-nginx-controller-n1"),
                    "spec": {"nodeName": "n1", "hostNetwork": true},
                    "status": {"phase": "Running", "podIP": "172.30.0.11", "podIPs": [{"ip": "172.30.0.11"}]},
                },
            ],
            "namespaces": [{"metadata": {"name": "default"}}, {"metadata": {"name": "ingress-nginx", "labels": {"edge": "yes"}}}],
            "policies": [],
            "pools": [{"metadata": metadata("metallb-system", "lan"), "spec": {"addresses": ["172.30.0.240/30"]}}],
            "advertisements": [{"metadata": metadata("metallb-system", "lan"), "spec": {}}],
            "classes": [{"metadata": {"name": "nginx"}, "spec": {"controller": "k8s.io/ingress-nginx"}}],
            "ingresses": [{
                "metadata": metadata("default", "shop"),
                "spec": {"ingressClassName": "nginx", "rules": [{"host": "shop.test", "http": {"paths": paths}}]},
            }],
            "gateways": [],
            "routes": [],
        });
        for node in NODES {
            world[node] = json!({
                "roles": {"announcer": {"ready": true}, "probe": {"ready": true}},
                "host": {"networks": ["172.30.0.0/24"], "pods": {"default/web": {"tcp": [80]}}},
                "announcer": {"addresses": {ADDRESS: {"notAnnounced": {"name": "lost_election", "text": "n1 is elected"}}}},
            });
        }
        Self(world).with(
            &format!("/n1/announcer/addresses/{ADDRESS}"),
            json!({"links": ["eth0"]}),
        )
    }

    /// Sets a field, or appends to a list with the key `-`.
    fn with(mut self, pointer: &str, value: Value) -> Self {
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        match self.0.pointer_mut(parent).unwrap() {
            Value::Array(items) => items.push(value),
            object => object[key] = value,
        }
        self
    }

    fn with_route(self, backend: Value, conditions: Value) -> Self {
        let route = json!({
            "metadata": metadata("default", "api"),
            "spec": {"parentRefs": [{"name": "edge"}], "hostnames": ["api.test"], "rules": [{"backendRefs": [backend]}]},
            "status": {"parents": [{"controllerName": svcnet_model::gateway::CONTROLLER, "parentRef": {"name": "edge"}, "conditions": conditions}]},
        });
        self.with("/routes/-", route)
            .with("/gateways/-", json!({"metadata": metadata("default", "edge")}))
    }

    /// The pool is outside the nodes' network.
    fn in_another_network(mut self) -> Self {
        for node in NODES {
            self = self.with(&format!("/{node}/host/networks"), json!(["192.0.2.0/24"]));
        }
        self
    }

    fn with_policy(self, rules: Value) -> Self {
        let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": rules});
        self.with(
            "/policies/-",
            json!({"metadata": metadata("default", "shut"), "spec": spec}),
        )
    }

    /// The pings of `node` to `peers` are lost.
    fn with_failed_pings(self, node: &str, peers: &[&str]) -> Self {
        let subjects: Vec<Value> = peers
            .iter()
            .map(|peer| json!({"kind": "Peer", "node": peer}))
            .collect();
        let faults = json!([{"node": node, "subjects": subjects, "how": "no answer"}]);
        self.with(
            &format!("/{node}/roles/probe/facts"),
            json!({"from": [], "peers": 2, "dns": [], "faults": faults}),
        )
    }

    fn view(&self) -> ClusterView {
        fn shared<T: DeserializeOwned>(value: &Value) -> Vec<Arc<T>> {
            parse::<Vec<T>>(value).into_iter().map(Arc::new).collect()
        }

        let world = &self.0;
        let lists = Lists {
            services: shared(&world["services"]),
            slices: shared(&world["slices"]),
            pods: Ok(parse(&world["pods"])),
            nodes: parse(&world["nodes"]),
            policies: parse(&world["policies"]),
            leases: Vec::new(),
            announcements: Vec::new(),
            balancing: Balancing {
                pools: parse(&world["pools"]),
                advertisements: Some(parse(&world["advertisements"])),
                namespaces: parse(&world["namespaces"]),
                ..Balancing::default()
            },
        };
        let settings = Settings {
            proxy: svcnet_proxy::Config::default(),
            domain: DEFAULT_CLUSTER_DOMAIN.to_string(),
        };

        let routes = parse::<Vec<_>>(&world["routes"]).into_iter();
        let routing = RoutingObjects {
            ingresses: shared(&world["ingresses"]),
            classes: Some(shared(&world["classes"])),
            gateways: Some(parse(&world["gateways"])),
            routes: routes.map(|route| (RouteKind::Http, route)).collect(),
            unread: None,
        };

        let mut reports = Reports::new();
        let mut evidence = std::collections::BTreeMap::new();
        for node in NODES.map(str::to_string) {
            let agent = &world[&node];
            let report = match agent.as_str() {
                Some("forbidden") => Err(QueryError::Forbidden),
                Some("rejected") => Err(QueryError::Failed {
                    node: node.clone(),
                    why: "the API server rejected it".to_string(),
                }),
                Some(_) => Err(QueryError::NoAgent { node: node.clone() }),
                None => Ok(parse(&json!({"roles": agent["roles"], "missingResources": []}))),
            };

            evidence.insert(
                node.clone(),
                Evidence {
                    host: parse(&agent["host"]),
                    announcer: parse(&agent["announcer"]),
                    responses: parse(&agent["responses"]),
                    ports: parse(&agent["ports"]),
                },
            );
            reports.insert(node, report);
        }

        let mut view = ClusterView::new(Objects::of(lists, settings), routing);
        view.inventory.extensions.definitions = parse(&world["definitions"]);
        view.inventory.extensions.webhooks =
            Webhook::all("ValidatingWebhookConfiguration", &world["configuration"]);
        view.add(crate::evidence::AgentResponses { reports, evidence });
        view
    }

    /// Asserts the identifiers of all findings, and that the first one contains `expected_text`.
    #[track_caller]
    fn assert_findings(&self, ids: &[FindingId], expected_text: &str) -> Vec<Finding> {
        let found = ClusterFindings::of(&self.view()).findings;
        assert_eq!(
            found.iter().map(|finding| finding.id).collect::<Vec<_>>(),
            ids,
            "{found:#?}"
        );
        assert!(
            found
                .first()
                .is_none_or(|first| first.text.contains(expected_text)),
            "{found:#?}"
        );
        found
    }
}

const BACKEND: &str = "/ingresses/0/spec/rules/0/http/paths/0/backend/service";

#[test]
fn a_working_cluster_has_no_findings() {
    World::healthy().assert_findings(&[], "");
    World::healthy()
        .with_route(json!({"name": "web", "port": 80}), json!([]))
        .assert_findings(&[], "");
}

fn with_pending_service(namespace: &str, name: &str) -> World {
    let service = json!({"metadata": metadata(namespace, name), "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}});
    let world = World::healthy()
        .with("/services/0/spec/type", json!("ClusterIP"))
        .with("/services/0/status", json!({}));
    world.with("/pools", json!([])).with("/services/-", service)
}

#[test]
fn an_ingress_without_a_pool_works_at_the_nodes() {
    let found = with_pending_service("ingress-nginx", "ingress-nginx-controller")
        .assert_findings(&[IngressOnNodeAddresses], "the nodes' own addresses");
    assert!(!found[0].is_error());
    with_pending_service("default", "other")
        .assert_findings(&[AddressPending], "default/other has no LoadBalancer address");
}

/// The Ingress refers to a Service that does not exist.
fn with_typo() -> World {
    World::healthy().with(&format!("{BACKEND}/name"), json!("wbe"))
}

fn with_typo_and_annotation(name: &str, value: &str) -> World {
    with_typo().with(
        "/ingresses/0/metadata/annotations",
        json!({format!("nginx.ingress.kubernetes.io/{name}"): value}),
    )
}

#[test]
fn dead_ingresses_are_errors() {
    let found = with_typo().assert_findings(
        &[RouteBackendMissing],
        "cannot serve shop.test/: the Service default/wbe does not exist",
    );
    assert_eq!(
        found[0].command.as_deref(),
        Some("kubectl -n default edit ingress shop")
    );
    assert_eq!(found[0].target.as_deref(), Some("http://shop.test/"));

    World::healthy()
        .with(&format!("{BACKEND}/port/number"), json!(81))
        .assert_findings(&[RouteBackendMissing], "has no port 81");
    World::healthy().with("/slices", json!([])).assert_findings(
        &[ServiceNoEndpoints, RouteNoEndpoints],
        "default/web has no endpoints",
    );
    World::healthy()
        .with("/classes", json!([]))
        .assert_findings(&[IngressClassMissing], "IngressClass nginx does not exist");

    with_typo_and_annotation("permanent-redirect", "https://new.test").assert_findings(&[], "");
    with_typo_and_annotation("default-backend", "web")
        .assert_findings(&[RouteDegraded], "default/wbe does not exist");
    with_typo()
        .with("/classes/0/spec/controller", json!("other"))
        .assert_findings(&[RouteDegraded], "default/wbe");
}

fn web_backend() -> Value {
    json!({"name": "web", "port": 80})
}

fn false_condition(type_: &str, message: &str) -> Value {
    json!([{"type": type_, "status": "False", "message": message}])
}

fn with_http_route(backend: Value, conditions: Value) -> World {
    World::healthy().with_route(backend, conditions)
}

fn unresolved_refs() -> Value {
    false_condition("ResolvedRefs", "no reference")
}

fn with_gateway_status(status: Value) -> World {
    with_http_route(web_backend(), json!([])).with("/gateways/0/status", status)
}

#[test]
fn dead_gateway_routes_are_errors() {
    with_http_route(json!({"name": "wbe", "port": 80}), unresolved_refs()).assert_findings(
        &[RouteBackendMissing],
        "HTTPRoute default/api cannot serve api.test/",
    );
    with_http_route(json!({"name": "wbe", "port": 80, "weight": 0}), unresolved_refs())
        .assert_findings(&[RouteDegraded], "no reference");
    with_http_route(web_backend(), unresolved_refs()).assert_findings(&[RouteInvalid], "no reference");
    with_http_route(web_backend(), false_condition("Accepted", "no listener"))
        .assert_findings(&[RouteNotAccepted], "no listener");
    with_http_route(web_backend(), json!([]))
        .with("/gateways", json!([]))
        .assert_findings(&[RouteNotAccepted], "default/edge does not exist");

    with_gateway_status(json!({"conditions": false_condition("Programmed", "no address")}))
        .assert_findings(&[GatewayNotProgrammed], "no address");

    let invalid = json!({"type": "ResolvedRefs", "status": "False", "reason": "InvalidCertificateRef", "message": "no Secret a"});
    with_gateway_status(json!({"listeners": [{"name": "https", "conditions": [invalid]}]})).assert_findings(
        &[CertificateUnusable],
        "Gateway default/edge: listener https: no Secret a",
    );
}

fn with_policy_allowing(peer: Value) -> World {
    World::healthy().with_policy(json!([{"from": [peer]}]))
}

/// A policy allows only a port that the Service does not use.
fn with_service_port_denied() -> World {
    World::healthy()
        .with_policy(json!([{"ports": [{"port": 81}]}]))
        .with("/ingresses", json!([]))
}

#[test]
fn a_policy_that_closes_a_route_is_an_error_and_fails_the_audit() {
    with_policy_allowing(json!({"namespaceSelector": {"matchLabels": {"edge": "yes"}}}))
        .assert_findings(&[], "");

    let closed = with_policy_allowing(json!({"podSelector": {}}))
        .with_route(json!({"name": "web", "port": 80}), json!([]));
    closed.assert_findings(
        &[RouteDenied, RouteDenied],
        "NetworkPolicy default/shut denies connections from the ingress to all endpoints",
    );

    let audit = RouteAudit::from(closed.view());
    let cluster = audit.cluster();
    let [before, after] =
        [&[][..], &cluster.policies].map(|policies| View::of(&cluster.namespaces, &cluster.pods, policies));
    assert_eq!(
        audit.denied(&before, &after)[1],
        "shop.test/ (Ingress default/shop) -> default/web:80, 1 of 1 endpoints: ingress of default/shut"
    );

    assert_eq!(audit.denied(&after, &after), [""; 0]);

    with_service_port_denied().assert_findings(&[ExposedServiceDenied], "default/shut");
    with_service_port_denied()
        .with("/services/0/spec/type", json!("ClusterIP"))
        .assert_findings(&[ServiceDenied], "default/shut");
}

fn with_responses(outcomes: Value) -> World {
    let row = json!({"kind": "Ingress", "namespace": "default", "name": "shop", "host": "shop.test", "path": "/", "outcomes": outcomes});
    World::healthy().with("/n1/responses", json!({"routes": [row]}))
}

fn outcome(status: u16, origin: &str, age_ms: u64) -> Value {
    json!({"status": status, "origin": origin, "count": 5, "ageMs": age_ms, "error": "timed out"})
}

fn with_failing_route() -> World {
    with_responses(json!([
        outcome(200, "backend", 30_000),
        outcome(504, "upstreamFailed", 100)
    ]))
}

#[test]
fn a_route_fails_while_the_ingress_only_generates_errors() {
    with_failing_route().assert_findings(&[RouteFailing], "responds 504 to shop.test/ on n1: timed out");
    with_failing_route()
        .with("/ingresses", json!([]))
        .assert_findings(&[], "");
    with_responses(json!([
        outcome(200, "backend", 200),
        outcome(504, "upstreamFailed", 100)
    ]))
    .assert_findings(&[], "");
    with_responses(json!([outcome(500, "backend", 100)])).assert_findings(&[], "");

    // The objects show that this has been repaired.
    with_responses(json!([outcome(503, "policyDenied", 100)])).assert_findings(&[], "");
}

fn with_listening_ports(ports: Value) -> World {
    World::healthy().with("/n2/host/pods", json!({"default/web": {"tcp": ports}}))
}

#[test]
fn wrong_target_ports_are_found() {
    with_listening_ports(json!([8080])).assert_findings(
        &[ServiceNotListening],
        "port 80/tcp of its pods, where no process listens; they listen on 8080",
    );
    with_listening_ports(json!([])).assert_findings(&[ServicePortClosed], "port 80/tcp");

    let by_name = World::healthy().with("/services/0/spec/ports/0/targetPort", json!("htpt"));
    by_name
        .with("/slices/0/ports", json!([]))
        .assert_findings(&[ServicePortUnresolved, RouteNoEndpoints], "\"htpt\"");
}

fn with_announcer_state(state: Value) -> World {
    World::healthy().with(&format!("/n1/announcer/addresses/{ADDRESS}"), state)
}

fn with_unannounced_reason(name: &str) -> World {
    with_announcer_state(json!({"notAnnounced": {"name": name, "text": "no link"}}))
}

#[test]
fn addresses_that_clients_cannot_reach_are_errors() {
    with_announcer_state(json!({"foreign": {"mac": "02:00:00:00:00:07", "link": "eth0"}}))
        .assert_findings(&[AddressInUse], "02:00:00:00:00:07 on eth0");

    with_unannounced_reason("no_link")
        .assert_findings(&[AddressUnanswered], "no node announces it: n1 (no link)");

    for harmless in ["settling", "probing", "other_class"] {
        with_unannounced_reason(harmless).assert_findings(&[], "");
    }

    with_unannounced_reason("no_link")
        .with("/n3/announcer", Value::Null)
        .assert_findings(&[], "");
    World::healthy()
        .with("/advertisements", json!([]))
        .assert_findings(
            &[AddressNotAdvertised],
            "no L2Advertisement or BGPAdvertisement selects its pool",
        );
}

#[test]
fn the_reason_of_the_elected_node_comes_first() {
    let lost = json!({"notAnnounced": {"name": "lost_election", "text": "n3 is elected"}});
    let elected = json!({"notAnnounced": {"name": "no_link", "text": "no link"}});

    World::healthy()
        .with(&format!("/n1/announcer/addresses/{ADDRESS}"), lost)
        .with(&format!("/n3/announcer/addresses/{ADDRESS}"), elected)
        .assert_findings(&[AddressUnanswered], "no node announces it: n3 (no link), n1 (");
}

#[test]
fn a_warning_about_a_pool_has_the_pool_as_its_object() {
    let pool = json!({"metadata": metadata("metallb-system", "bad"), "spec": {"addresses": ["nonsense"]}});
    let found = World::healthy()
        .with("/pools/-", pool)
        .assert_findings(&[PoolInvalid], "IPAddressPool metallb-system/bad: ");
    assert_eq!(found[0].object.to_string(), "IPAddressPool/metallb-system/bad");
}

fn with_pool_outside_network() -> World {
    World::healthy().in_another_network()
}

#[test]
fn a_pool_in_no_network_is_an_error_once_it_is_announced() {
    with_pool_outside_network().assert_findings(
        &[AddressOutsideNodeNetworks, PoolOutsideNodeNetworks],
        "in no node's network: the nodes are in 192.0.2.0/24",
    );

    let requested = with_pool_outside_network().with(
        &format!("/n2/announcer/addresses/{ADDRESS}/isRequested"),
        json!(true),
    );
    requested.assert_findings(&[PoolOutsideNodeNetworks], "lan");
    with_pool_outside_network()
        .with("/n3/host/hasUnnumberedLink", json!(true))
        .assert_findings(&[PoolOutsideNodeNetworks], "172.30.0.240-172.30.0.243");
    with_pool_outside_network()
        .with("/advertisements", json!([]))
        .assert_findings(&[AddressRouted], ADDRESS);
}

#[test]
fn with_bgp_peers_an_address_in_no_network_needs_an_advertisement() {
    let unadvertised = World::healthy()
        .in_another_network()
        .with("/advertisements", json!([]))
        .with("/n2/roles/bgp", json!({"ready": true}));
    unadvertised.assert_findings(&[AddressNotAdvertised], "create a BGPAdvertisement");

    let route = json!({"notAnnounced": {"name": "bgp_advertised", "text": "192.0.2.1"}});
    unadvertised
        .with(&format!("/n1/announcer/addresses/{ADDRESS}"), route)
        .assert_findings(&[], "");
}

#[test]
fn an_address_with_a_bgp_route_may_be_announced_in_no_network() {
    let route = json!({"name": "bgp_advertised", "text": "192.0.2.1"});
    for node in ["n1", "n2"] {
        // The selectors of a BGPAdvertisement have no name.
        let bgp = json!({"metadata": {"namespace": "metallb-system"}, "spec": {}});
        World::healthy()
            .in_another_network()
            .with("/advertisements/-", bgp)
            .with(
                &format!("/{node}/announcer/addresses/{ADDRESS}/notAnnounced"),
                route.clone(),
            )
            .assert_findings(&[], "");
    }
}

/// No pings pass between n2 and the other nodes.
fn with_n2_isolated() -> World {
    World::healthy()
        .with_failed_pings("n1", &["n2"])
        .with_failed_pings("n3", &["n2"])
        .with_failed_pings("n2", &["n1", "n3"])
}

fn obstacle(certainty: &str) -> Value {
    json!([{"kind": "Rule", "certainty": certainty, "cause": "the rule diverts traffic of", "addresses": ["172.30.0.11"], "command": "ip rule del pref 7"}])
}

#[test]
fn a_broken_path_is_attributed_to_one_node() {
    let found = with_n2_isolated().assert_findings(
        &[NodePathBroken],
        "n2: pings between its pod network and that of n1, n3 are dropped",
    );
    assert!(!found[0].text.contains("svcnet status"));

    let text = "n2: the rule diverts traffic of 172.30.0.11 (on n1); remedy: ip rule del pref 7";
    with_n2_isolated()
        .with("/n2/host/obstacles", obstacle("Suspected"))
        .assert_findings(&[RoutingRuleConflict], text);
    World::healthy()
        .with("/n2/host/obstacles", obstacle("Suspected"))
        .assert_findings(&[], "");
    World::healthy()
        .with("/n2/host/obstacles", obstacle("Certain"))
        .assert_findings(&[RoutingRuleConflict], text);
}

fn with_forbidden_agent() -> World {
    World::healthy().with("/n3", json!("forbidden"))
}

#[test]
fn a_silent_agent_is_an_error_and_a_forbidden_one_is_unchecked() {
    World::healthy()
        .with("/n3", json!("stopped"))
        .with_failed_pings("n1", &["n3"])
        .assert_findings(&[AgentDown], "n3");

    with_forbidden_agent().assert_findings(&[AgentUnchecked], "n3 not inspected");

    let condition = json!({"type": CONDITION_POD_NETWORK, "status": "False", "message": "no packets pass"});
    with_forbidden_agent()
        .with("/nodes/2/status/conditions/-", condition)
        .assert_findings(&[PodNetworkNotReady, AgentUnchecked], "n3: no packets pass");
}

#[test]
fn agents_behind_a_broken_webhook_are_unknown() {
    let rule = json!({"apiGroups": ["*"], "operations": ["*"], "resources": ["*/*"]});
    let webhook =
        json!({"name": "check.test", "rules": [rule], "clientConfig": {"url": "https://check.test"}});
    let world = World::healthy()
        .with("/configuration", json!({"webhooks": [webhook]}))
        .with("/n2", json!("rejected"))
        .with("/n3", json!("rejected"));

    let found = world.assert_findings(&[AgentUnchecked], "2 nodes not inspected: the state is unknown");
    assert!(
        found[0].text.ends_with("pass the webhook check.test"),
        "{found:?}"
    );
}

fn with_ingress_annotation(annotation: &str, value: &str) -> World {
    World::healthy()
        .with("/ingresses/0/metadata/annotations", json!({annotation: value}))
        .with("/definitions", json!([]))
}

fn without_secret(world: World) -> World {
    let text =
        "Ingress default/shop: Secret shop: it does not exist. To create it: kubectl create secret tls";
    world.with(
        "/n1/roles/ingress",
        json!({"ready": true, "facts": {"certificateProblems": [text]}}),
    )
}

fn with_cert_manager_issuer() -> World {
    with_ingress_annotation("cert-manager.io/cluster-issuer", "ca")
}

fn with_acme_request() -> World {
    without_secret(with_ingress_annotation("kubernetes.io/tls-acme", "true"))
}

fn with_acme_problem(id: &str) -> World {
    let problem = json!({"id": id, "kind": "Ingress", "name": "default/shop", "cause": "", "remedy": ""});
    with_acme_request().with(
        "/n1/roles/acme",
        json!({"ready": true, "facts": {"feature": {"problems": [problem]}}}),
    )
}

#[test]
fn a_certificate_with_an_issuer_is_not_created_by_hand() {
    without_secret(World::healthy()).assert_findings(&[CertificateUnusable], "create secret tls");

    let installed = json!({"metadata": {"name": "certificates.cert-manager.io"}});
    with_cert_manager_issuer().assert_findings(&[CertManagerMissing], "orders and renews nothing");
    with_cert_manager_issuer()
        .with("/definitions", Value::Null)
        .assert_findings(&[], "");
    without_secret(with_cert_manager_issuer())
        .assert_findings(&[CertificateUnusable], "cert-manager is not installed");
    without_secret(with_cert_manager_issuer().with("/definitions/-", installed))
        .assert_findings(&[CertificateUnusable], "describe certificates");

    with_acme_request().assert_findings(&[CertificateUnusable], "needs a server with --acme-email");

    let found = with_acme_problem("AcmeOrderFailed")
        .assert_findings(&[CertificateUnusable, AcmeOrderFailed], "its order fails");
    assert!(!found[0].text.contains("create secret"), "{found:?}");
    with_acme_problem("AcmeSkipped")
        .assert_findings(&[CertificateUnusable, AcmeSkipped], "create secret tls");
}

#[test]
fn text_and_json_list_the_findings_by_section() {
    let idle = json!({"metadata": metadata("default", "idle"), "spec": {"selector": {"app": "idle"}}});
    let lost = json!([{"type": "Ready", "status": "False", "reason": "Lost"}]);
    let world = World::healthy()
        .with("/services/-", idle)
        .with("/nodes/2/status/conditions", lost);
    let findings = ClusterFindings::of(&world.view());

    let reason = "has no endpoints: no pod in its namespace has the labels app=idle; run a pod with these labels, or correct spec.selector";
    let text = format!(
        "
NODE   STATE             ADDRESS       PODS
n1     Ready             172.30.0.11   10.244.1.0/24
n2     Ready             172.30.0.12   10.244.2.0/24
n3     NotReady (Lost)   172.30.0.13   10.244.3.0/24
  [NodeNotReady] n3: NotReady (Lost)

2 Services, 1 with a problem
  [ServiceNoEndpoints] default/idle {reason}
"
    );

    assert_eq!(findings.to_string(), text);

    let json = json!(findings.sections());
    assert_eq!(json["nodes"][2]["state"], "NotReady (Lost)");
    assert_eq!(
        json["services"],
        json!({"total": 2, "problems": [{"service": "default/idle", "reason": reason}]})
    );
    assert_eq!(json["loadBalancer"], json!({"notes": [], "notAnnounced": []}));
    assert_eq!(
        json!(findings.findings[1])["object"],
        json!({"kind": "Service", "name": "default/idle"})
    );
}

fn waiting(holder: Value, refusal: Value) -> Value {
    let claim = json!({"holder": holder, "reach": "all", "ports": ["80/TCP"]});
    json!({"waiting": [{"claim": claim, "refusal": refusal}]})
}

#[test]
fn objects_that_wait_for_a_port_are_warnings() {
    let used = json!({"used": ["80/TCP", "nginx"]});
    for (holder, object) in [
        (json!({"nodePort": "default/web"}), "Service/default/web"),
        (json!({"service": "default/web"}), "Service/default/web"),
        (json!({"pod": "default/web"}), "Pod/default/web"),
        (json!("ingress"), "Cluster"),
    ] {
        let ports = waiting(holder, used.clone());
        let world = World::healthy()
            .with("/n1/ports", ports.clone())
            .with("/n2/ports", ports);
        let found = world.assert_findings(
            &[PortUnavailable],
            "waits on n1, n2: port 80/TCP is used by the program nginx",
        );
        assert_eq!(found[0].object.to_string(), object);
        assert!(!found[0].is_error());
    }

    let own_service = json!({"service": "ingress-nginx/ingress-nginx-controller"});
    for ports in [
        waiting(json!({"service": "default/web"}), json!("starting")),
        waiting(
            json!({"gateway": "a/b"}),
            json!({"held": ["80/TCP", {"gateway": "a/c"}]}),
        ),
        waiting(json!("ingress"), json!({"held": ["80/TCP", own_service]})),
    ] {
        World::healthy().with("/n1/ports", ports).assert_findings(&[], "");
    }
}

fn remedy_with_granted(ports: Value) -> String {
    let grants = json!({"default/web": {"ports": ports, "refusal": "refused"}}).to_string();
    let world = World::healthy()
        .with("/services/0/spec/loadBalancerClass", json!("svcnet.io/node"))
        .with("/services/0/spec/externalTrafficPolicy", json!("Local"))
        .with("/services/0/status", json!({}))
        .with(
            "/nodes/0/metadata/annotations",
            json!({"svcnet.io/load-balancer-ports": grants}),
        );
    let found = ClusterFindings::of(&world.view()).findings;
    let pending = found.into_iter().find(|finding| finding.id == AddressPending);
    pending.unwrap().remedy
}

#[test]
fn a_service_that_has_its_ports_is_not_advised_to_free_them() {
    assert!(remedy_with_granted(json!(["80/TCP"])).starts_with("run a ready pod"));
    assert!(remedy_with_granted(json!([])).starts_with("free the port"));
}

/// n1 is the server, and all nodes run the same build.
fn with_builds() -> World {
    let world = World::healthy().with(
        "/nodes/0/metadata/annotations",
        json!({"svcnet.io/roles": "server,announcer"}),
    );
    NODES.into_iter().fold(world, |world, node| {
        world
            .with(
                &format!("/{node}/roles/build"),
                build("bbbbbbbbbb", "2026-02-01T00:00:00Z"),
            )
            .with(&format!("/{node}/roles/cni"), json!({"ready": true}))
    })
}

fn build(commit: &str, date: &str) -> Value {
    json!({"ready": true, "facts": crate::Build::new("0.2.0", Some(commit), Some(date))})
}

fn with_agent(build: Value) -> World {
    with_builds().with("/n2/roles/build", build)
}

#[test]
fn version_skew_is_reported_with_the_host_to_upgrade() {
    with_builds().assert_findings(&[], "");
    with_agent(build("aaaaaaaaaa", "2026-01-01T00:00:00Z")).assert_findings(
        &[VersionSkew],
        "n2: runs svcnet 0.2.0 (commit aaaaaaaa), but the server n1 runs svcnet 0.2.0 (commit bbbbbbbb); run `svcnet upgrade` on n2",
    );
    with_agent(build("cccccccccc", "2026-03-01T00:00:00Z"))
        .assert_findings(&[VersionSkew], "`install.sh server` on n1");

    let mut released = with_builds();
    released.0["n2"]["roles"].as_object_mut().unwrap().remove("build");
    released.assert_findings(&[VersionSkew], "`install.sh agent` on n2");

    let mut info = json!(k8s_openapi::api::core::v1::NodeSystemInfo::default());
    info["kubeletVersion"] = json!("v1.28.2");
    let old_kubelet = with_builds().with("/nodes/2/status/nodeInfo", info);
    old_kubelet.assert_findings(&[KubeletVersionUnsupported], "n3: its kubelet is v1.28.2");
}

#[test]
fn volumes_are_compared_with_their_directories() {
    let volume: svcnet_runtime::WholeObject = parse(&json!({
        "metadata": {"annotations": {
            "pv.kubernetes.io/provisioned-by": "svcnet.io/local-path", "volume.kubernetes.io/selected-node": "n2",
        }},
        "spec": {"hostPath": {"path": "/v/pvc-1_shop_data"}, "claimRef": metadata("shop", "data")},
        "status": {"phase": "Bound"},
    }));
    let findings_for = |directories: Value, has_volumes| {
        let facts = json!({"claimDirectories": directories});
        let mut view = with_builds().with("/n2/roles/cni/facts", facts).view();
        view.inventory.volumes = vec![svcnet_model::read::volume::Volume::of(
            &volume.metadata,
            &volume.fields,
        )];
        view.inventory.has_volumes = has_volumes;
        let findings = ClusterFindings::of(&view).findings;
        Vec::from_iter(
            findings
                .iter()
                .map(|finding| format!("{} {}", finding.id, finding.object.name)),
        )
    };

    assert_eq!(findings_for(json!(["/v/pvc-1_shop_data"]), true), [""; 0]);
    assert_eq!(findings_for(json!(["/v/pvc-2_shop_new"]), false), [""; 0]);
    assert_eq!(
        findings_for(json!(["/v/pvc-2_shop_new"]), true),
        [
            "ClaimDirectoryOrphaned shop/new",
            "ClaimDirectoryMissing shop/data"
        ]
    );
}

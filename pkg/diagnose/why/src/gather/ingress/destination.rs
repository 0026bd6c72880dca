//! Determines where the client of a URL connects.

use std::net::IpAddr;

use svcnet_ingress::explain::{Arrival, Resolution};
use svcnet_model::ingress_names::{CONTROLLER, ENTRANCE_PREFIX, NAMESPACE};
use svcnet_model::read::{node, service};
use svcnet_model::types::ObjectKey;

use crate::args::{SourceArg, TargetArg};
use crate::check::{Check, Stage};
use crate::cluster::{Cluster, name_of};
use crate::gather::collector::Collector;
use crate::gather::lookup::Lookup;
use crate::gather::query::{Query, is_unknown_name, target};
use crate::reason::{Reason, reason};
use crate::report::Assumption;
use crate::trace::{Plan, TraceResult};

pub(super) struct Destination {
    pub(super) entry: TargetArg,
    /// Whether the connection goes to a Service, a pod or another host, without an ingress.
    pub(super) is_direct: bool,
    pub(super) lookup: Option<Lookup>,
    /// An assumption that the entry depends on, as an unchecked step.
    pub(super) assumption: Option<Check>,
}

impl Collector<'_> {
    pub(super) async fn destination(
        &self,
        cluster: &Cluster,
        query: &Query,
        host: &str,
        port: u16,
        resolution: &Resolution,
    ) -> Destination {
        let mut destination = Destination {
            entry: assumed_entry(cluster, query, host, port, resolution),
            is_direct: false,
            lookup: None,
            assumption: None,
        };
        if query.via.is_some() {
            return destination;
        }

        let named = target(host, port);
        let lookup = self.look_up(cluster, &query.source, &named).await;
        let Some(address) = lookup.as_ref().and_then(Lookup::address) else {
            let initial_plan = self.plan(cluster, &query.source, &named).await;
            let is_external_client = has_external_client(&initial_plan);
            let is_routed = resolution.knows_host || resolution.is_route_host;
            // In the cluster, only the client's own lookup can lead it to the ingress.
            let is_elsewhere = !is_external_client && !is_routed && is_unknown_name(&initial_plan);
            if is_elsewhere || (!resolution.knows_host && bypasses_ingress(&initial_plan, resolution)) {
                destination.entry = named;
                destination.is_direct = true;
            }

            destination.lookup = match lookup {
                Some(Lookup::Missing(reason)) if is_elsewhere => {
                    Some(Lookup::Missing(match &resolution.similar_host {
                        Some(similar) if reason.is_suspected() => {
                            reason.hint(format!("did you mean {similar}?"))
                        }
                        _ => reason,
                    }))
                }
                // Unlike `POD:PORT`, a URL is what the client really resolves.
                Some(Lookup::Assumed(Assumption::Address(why)))
                    if !is_routed && initial_plan.facts.client_pod.is_some() =>
                {
                    Some(Lookup::Doubted(Reason::not_checked(why)))
                }
                lookup if is_external_client || !is_routed => lookup,
                // Pods often reach the host of an Ingress without DNS, by its `Host` header.
                Some(Lookup::Missing(reason) | Lookup::Unchecked(reason))
                    if initial_plan.facts.client_pod.is_some() =>
                {
                    Some(Lookup::Unchecked(reason))
                }
                // Programs on a node have the host's resolvers.
                _ => None,
            };
            return destination;
        };

        destination.lookup = lookup;
        let resolved = target(&address.to_string(), port);
        let initial_plan = self.plan(cluster, &query.source, &resolved).await;
        let is_external = matches!(initial_plan.trace.end, TraceResult::Leads(_));
        let is_direct = is_external || bypasses_ingress(&initial_plan, resolution);

        if resolution.knows_host
            && is_direct
            && has_external_client(&initial_plan)
            && let Some(reason) = name_conflict(host, address, is_external, &resolution.addresses)
        {
            destination.lookup = Some(Lookup::Missing(reason));
        } else if resolution.knows_host && is_external {
            let text = format!(
                "{address} is outside the cluster, and is assumed to forward to the ingress, which \
                 needs hairpin NAT on a router"
            );
            destination.assumption = Some(Check::not_checked(Stage::Name, text));
        } else {
            destination.entry = resolved;
            destination.is_direct = is_direct;
        }

        destination
    }
}

/// The fault of a LAN name whose address belongs to another object, or is outside the cluster
/// (`is_external`). `published` are the addresses in the status of the Ingress, which may be those of a
/// router or a proxy.
fn name_conflict(host: &str, address: IpAddr, is_external: bool, published: &[IpAddr]) -> Option<Reason> {
    if is_external && published.contains(&address) {
        return None;
    }

    let text = format!("{host} resolves to {address}, where the ingress does not serve it");
    let reason = reason!(NameTaken, {name: host, address}, "{text}")
        .hint("another host or object has the name: svcnet status shows which");
    // A host outside the cluster may forward to the ingress.
    Some(reason.mark_suspected_if(is_external))
}

fn has_external_client(plan: &Plan) -> bool {
    let origin = plan.trace.origin.as_ref();
    origin.is_some_and(|origin| origin.node().is_none())
}

pub(super) fn arrival(plan: &Plan) -> Arrival<'_> {
    match (&plan.facts.service, plan.facts.gateway_listener) {
        (Some(service), Some(port)) => Arrival::Listener(service, port),
        (Some(service), None) => Arrival::Service(service),
        (None, _) if matches!(plan.trace.end, TraceResult::Path(_)) => Arrival::Node,
        (None, _) => Arrival::Unknown,
    }
}

/// Whether the connection may arrive at another entrance or listener than the resolution assumes.
pub(super) fn is_other_entrance(plan: &Plan, resolution: &Resolution) -> bool {
    let Some(service) = &plan.facts.service else {
        return resolution.entry != ObjectKey::new(NAMESPACE, CONTROLLER);
    };
    if plan.facts.gateway_listener.is_some() {
        return true;
    }
    if *service == resolution.entry.to_string() {
        return false;
    }

    match service.split_once('/') {
        Some((NAMESPACE, name)) => name == CONTROLLER || name.starts_with(ENTRANCE_PREFIX),
        _ => false,
    }
}

/// Whether the target is a Service other than the ingress's, a pod, or a host port.
fn bypasses_ingress(plan: &Plan, resolution: &Resolution) -> bool {
    match (&plan.facts.service, &plan.trace.end) {
        (Some(service), _) => {
            *service != resolution.entry.to_string() && !is_other_entrance(plan, resolution)
        }
        (None, TraceResult::Path(connection)) => {
            connection.endpoints.iter().any(|endpoint| endpoint.pod.is_some())
        }
        (None, _) => false,
    }
}

/// Names that svcnet does not serve are assumed to resolve to the address of the ingress.
fn assumed_entry(
    cluster: &Cluster,
    query: &Query,
    host: &str,
    port: u16,
    resolution: &Resolution,
) -> TargetArg {
    if let Some(via) = &query.via {
        return target(via, port);
    }
    if host.parse::<IpAddr>().is_ok() || cluster.node(host).is_some() {
        return target(host, port);
    }

    let is_ipv6 = matches!(query.source, SourceArg::Address(IpAddr::V6(_)));
    let published = cluster
        .service(&resolution.entry.namespace, &resolution.entry.name)
        .into_iter()
        .flat_map(service::load_balancer_ips)
        .chain(resolution.addresses.iter().copied())
        .min_by_key(|address| address.is_ipv6() != is_ipv6);
    if let Some(address) = published {
        return target(&address.to_string(), port);
    }

    let node = cluster
        .nodes
        .iter()
        .map(|node| name_of(&node.metadata))
        .min_by_key(|node| cluster.node_down(node).is_some());
    let address = node
        .and_then(|name| cluster.node(name))
        .and_then(|node| node::addresses(node).next());
    match address {
        Some(address) => target(&address.to_string(), port),
        None => target(host, port),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::api::core::v1::Service;
    use serde_json::{from_value, json};
    use svcnet_ingress::report::Objects;
    use svcnet_ingress::view::{self, gateway};
    use svcnet_model::forwarded_port::APP_PROTOCOL;
    use svcnet_model::ingress_names::LABEL_GATEWAY;

    use super::*;

    const AT_GATEWAY: Arrival<'_> = Arrival::Listener("c/svcnet-gateway-o", 80);
    const AT_INGRESS: Arrival<'_> = Arrival::Service("ingress-nginx/ingress-nginx-controller");

    fn gateway_service() -> Service {
        from_value(json!({
            "metadata": {"namespace": "c", "name": "svcnet-gateway-o", "labels": {LABEL_GATEWAY: "o"}},
            "spec": {
                "type": "LoadBalancer",
                "clusterIP": "10.96.0.5",
                "clusterIPs": ["10.96.0.5"],
                "ports": [
                    {"name": "http", "port": 80, "targetPort": 11000},
                    {"name": "tcp", "port": 81, "appProtocol": APP_PROTOCOL},
                    {"name": "spare", "port": 8080, "targetPort": 11001, "nodePort": 30088},
                ],
            },
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.245"}]}},
        }))
        .unwrap()
    }

    /// Resolves a URL against the Ingress a/up for up.test, and the Gateway c/o with a route for `route_host`.
    fn resolve(route_host: Option<&str>, arrival: Arrival<'_>, url: &str) -> Resolution {
        let mut objects = Objects::default();
        let class = json!({"metadata": {"name": "nginx"}, "spec": {"controller": "k8s.io/ingress-nginx"}});
        objects.add_class(&from_value(class).unwrap());

        let backend = json!({"service": {"name": "a1", "port": {"number": 80}}});
        let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
        let ingress = json!({
            "metadata": {"namespace": "a", "name": "up"},
            "spec": {"ingressClassName": "nginx", "rules": [{"host": "up.test", "http": {"paths": paths}}]},
        });
        objects.add_ingress(&from_value(ingress).unwrap());

        let service = gateway_service();
        let key = ObjectKey::of(&service.metadata);
        objects.view.services.set(key, Some(view::Service::of(&service)));

        for resource in gateway::View::resources() {
            let object = match resource.kind {
                "GatewayClass" => json!({
                    "metadata": {"name": "svcnet"},
                    "spec": {"controllerName": svcnet_model::gateway::CONTROLLER},
                }),
                "Gateway" => json!({
                    "metadata": {"namespace": "c", "name": "o"},
                    "spec": {
                        "gatewayClassName": "svcnet",
                        "listeners": [
                            {"name": "http", "port": 80, "protocol": "HTTP"},
                            {"name": "spare", "port": 8080, "protocol": "HTTP"},
                        ],
                    },
                }),
                "HTTPRoute" if route_host.is_some() => json!({
                    "metadata": {"namespace": "c", "name": "r"},
                    "spec": {
                        "parentRefs": [{"name": "o", "sectionName": "http"}],
                        "hostnames": [route_host],
                        "rules": [{"backendRefs": [{"name": "b1", "port": 80}]}],
                    },
                }),
                _ => continue,
            };
            objects.view.gateway.add(resource, &from_value(object).unwrap());
        }

        objects.resolve_at(arrival, url, None, &|_| None).unwrap()
    }

    #[test]
    fn each_address_serves_only_its_own_routes() {
        for (route_host, arrival, url, expected) in [
            ("up.test", AT_GATEWAY, "http://up.test/", Some("c/r")),
            ("up.test", AT_GATEWAY, "http://up.test:30080/", Some("c/r")),
            ("up.test", AT_INGRESS, "http://up.test/", Some("a/up")),
            ("own.test", Arrival::Unknown, "http://own.test/", Some("c/r")),
            ("own.test", AT_INGRESS, "http://own.test/", None),
            ("own.test", Arrival::Node, "http://own.test/", None),
        ] {
            let resolution = resolve(Some(route_host), arrival, url);
            let route = resolution.route.map(|(key, ..)| key.to_string());
            assert_eq!(route.as_deref(), expected, "{url} at {arrival:?}");
        }
    }

    #[test]
    fn a_gateway_without_routes_responds_404_for_the_host_of_an_ingress() {
        let steps = resolve(None, AT_GATEWAY, "http://up.test/").explanation.steps;

        assert_eq!(steps[0], "the Gateway at this address has no route for up.test/");
        assert!(steps[1].starts_with("responds 404"), "{steps:?}");
    }

    #[test]
    fn a_node_port_serves_only_the_routes_of_its_listener() {
        let cluster = Cluster {
            nodes: vec![
                from_value(json!({
                    "metadata": {"name": "n1"},
                    "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.11"}]},
                }))
                .unwrap(),
            ],
            services: vec![Arc::new(gateway_service())],
            ..Cluster::default()
        };
        let plan = crate::trace::plan(&cluster, &SourceArg::Outside, &target("n1", 30088));

        let resolution = resolve(Some("own.test"), arrival(&plan), "http://own.test:30088/");
        assert_eq!(plan.facts.gateway_listener, Some(8080));
        assert!(resolution.route.is_none(), "{:?}", resolution.explanation.steps);
    }

    #[test]
    fn only_a_forwarded_port_of_a_gateway_bypasses_the_ingress() {
        let cluster = Cluster {
            nodes: vec![from_value(json!({"metadata": {"name": "n1"}})).unwrap()],
            services: vec![Arc::new(gateway_service())],
            announcers: [("c/svcnet-gateway-o".to_string(), "n1".to_string())].into(),
            ..Cluster::default()
        };
        let assumed = resolve(Some("up.test"), Arrival::Unknown, "http://up.test/");

        for (port, expected) in [(80, false), (81, true)] {
            let plan = crate::trace::plan(&cluster, &SourceArg::Outside, &target("192.0.2.245", port));
            assert_eq!(bypasses_ingress(&plan, &assumed), expected, "port {port}");
        }
    }

    fn is_suspected(address: IpAddr, is_external: bool, published: &[IpAddr]) -> Option<bool> {
        name_conflict("shop.local", address, is_external, published).map(|reason| reason.is_suspected())
    }

    #[test]
    fn a_name_is_certainly_taken_only_by_an_object_of_the_cluster() {
        let address = IpAddr::from([192, 0, 2, 1]);

        assert_eq!(is_suspected(address, true, &[address]), None);
        assert_eq!(is_suspected(address, true, &[]), Some(true));
        assert_eq!(is_suspected(address, false, &[address]), Some(false));
    }
}

//! The names that objects request, and their addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::DynamicObject;
use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::read::{node, service};
use svcnet_api::types::ObjectKey;
use svcnet_api::wellknown::GROUP_GATEWAY;
use svcnet_runtime::controller::{Events, changes};
use svcnet_runtime::{Change, Index, Informers, ResourceName, Scope, one_node};
use svcnet_sort::CompactSort as _;

/// Annotations of a Service with its names, comma-separated.
const ANNOTATIONS: [&str; 2] = ["svcnet.io/hostname", "external-dns.alpha.kubernetes.io/hostname"];
/// More addresses would not fit into one packet.
const ADDRESSES_MAX: usize = 32;
const ROUTES: [(&str, &str); 3] = [
    ("HTTPRoute", "httproutes"),
    ("GRPCRoute", "grpcroutes"),
    ("TLSRoute", "tlsroutes"),
];

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Names {
    /// By name in lower case, without a trailing dot. The first label may be `*`.
    pub(crate) entries: BTreeMap<String, Entry>,
    /// The addresses of this node.
    pub(crate) own: Vec<IpAddr>,
}

#[derive(Debug, PartialEq)]
pub(crate) struct Entry {
    pub(crate) addresses: BTreeSet<IpAddr>,
    pub(crate) owner: Owner,
    /// A newer object that requests the name for other addresses.
    pub(crate) rival: Option<Owner>,
}

/// A kind, and `namespace/name`.
pub(crate) type Owner = (&'static str, String);

pub(crate) enum Event {
    Node(Change<Node>),
    Service(Change<Service>),
    Ingress(Change<Ingress>),
    Gateway(Change<DynamicObject>),
    /// An index into [`ROUTES`].
    Route(usize, Change<DynamicObject>),
}

#[derive(Debug, Default)]
pub(crate) struct View {
    own: Option<Vec<IpAddr>>,
    services: Index<Request>,
    ingresses: Index<Request>,
    gateways: Index<Request>,
    routes: [Index<Request>; ROUTES.len()],
}

#[derive(Debug, PartialEq)]
struct Request {
    /// Seconds since the epoch.
    created: i64,
    hosts: Vec<String>,
    addresses: Vec<IpAddr>,
    /// The Gateways that have accepted a route, which has their addresses.
    gateways: Vec<ObjectKey>,
}

pub(crate) fn subscribe(informers: &Informers) -> Events<Event> {
    let scope = |(kind, plural)| Scope {
        resource: Some(ResourceName {
            group: GROUP_GATEWAY,
            version: "v1",
            kind,
            plural,
        }),
        ..Scope::default()
    };
    let routes = ROUTES.into_iter().enumerate();
    let routes = routes
        .map(|(index, kind)| changes(informers, scope(kind), move |change| Event::Route(index, change)));
    let others = [
        changes(informers, Scope::default(), Event::Node),
        changes(informers, Scope::default(), Event::Service),
        changes(informers, Scope::default(), Event::Ingress),
        changes(informers, scope(("Gateway", "gateways")), Event::Gateway),
    ];
    routes.chain(others).collect()
}

impl View {
    pub(crate) fn is_synced(&self) -> bool {
        let mut indexes = [&self.services, &self.ingresses, &self.gateways]
            .into_iter()
            .chain(&self.routes);
        self.own.is_some() && indexes.all(Index::is_synced)
    }

    /// Returns whether the names may have changed.
    pub(crate) fn observe(&mut self, event: Event, node: &str) -> bool {
        let updates = match event {
            Event::Node(change) => {
                let Some(Some(own)) = one_node(&change, node) else {
                    return false;
                };
                return self.own.replace(node::internal_ips(own).collect()) != self.own;
            }
            Event::Service(change) => self.services.take(change, Request::of_service),
            Event::Ingress(change) => self.ingresses.take(change, Request::of_ingress),
            Event::Gateway(change) => self.gateways.take(change, Request::of_gateway),
            Event::Route(index, change) => self.routes[index].take(change, Request::of_route),
        };
        !updates.is_empty()
    }

    /// A name belongs to the oldest object that has an address, so that a new object cannot take it over.
    pub(crate) fn names(&self) -> Names {
        let routes = ROUTES.iter().map(|(kind, _)| *kind).zip(&self.routes);
        let indexes = [
            ("Service", &self.services),
            ("Ingress", &self.ingresses),
            ("Gateway", &self.gateways),
        ];
        let all = indexes.into_iter().chain(routes);
        let mut all: Vec<_> = all
            .flat_map(|(kind, index)| index.iter().map(move |(key, request)| (kind, key, request)))
            .collect();
        all.compact_sort_by_key(|(.., request)| request.created);

        let mut entries = BTreeMap::<String, Entry>::new();
        for (kind, key, request) in all {
            let of_gateways = request.gateways.iter().filter_map(|key| self.gateways.get(key));
            let addresses = request
                .addresses
                .iter()
                .chain(of_gateways.flat_map(|gateway| &gateway.addresses));
            let addresses: BTreeSet<IpAddr> = addresses.copied().take(ADDRESSES_MAX).collect();
            for host in request.hosts.iter().filter(|_| !addresses.is_empty()) {
                let entry = entries.entry(host.clone()).or_insert_with(|| Entry {
                    addresses: addresses.clone(),
                    owner: (kind, key.to_string()),
                    rival: None,
                });
                if entry.addresses != addresses {
                    entry.rival = Some((kind, key.to_string()));
                }
            }
        }
        Names {
            entries,
            own: self.own.clone().unwrap_or_default(),
        }
    }
}

impl Request {
    fn new<'a>(
        meta: &ObjectMeta,
        hosts: impl Iterator<Item = &'a str>,
        addresses: impl Iterator<Item = &'a str>,
    ) -> Self {
        let hosts = hosts.map(|host| host.trim().trim_end_matches('.').to_ascii_lowercase());
        Self {
            created: meta
                .creation_timestamp
                .as_ref()
                .map_or(0, |time| time.0.as_second()),
            hosts: hosts
                .filter(|host| is_host(host.strip_prefix("*.").unwrap_or(host)))
                .collect(),
            addresses: addresses.filter_map(|address| address.parse().ok()).collect(),
            gateways: Vec::new(),
        }
    }

    fn of_service(object: &Service) -> Option<Self> {
        let annotations = object.metadata.annotations.as_ref()?;
        let hosts = ANNOTATIONS.iter().find_map(|name| annotations.get(*name))?;
        let addresses = service::load_balancer_ingress(object)
            .iter()
            .filter_map(|ingress| ingress.ip.as_deref());
        Some(Self::new(&object.metadata, hosts.split(','), addresses))
    }

    fn of_ingress(ingress: &Ingress) -> Option<Self> {
        let hosts = ingress
            .spec
            .as_ref()?
            .rules
            .iter()
            .flatten()
            .filter_map(|rule| rule.host.as_deref());
        let addresses = ingress
            .status
            .as_ref()?
            .load_balancer
            .as_ref()?
            .ingress
            .iter()
            .flatten();
        Some(Self::new(
            &ingress.metadata,
            hosts,
            addresses.filter_map(|address| address.ip.as_deref()),
        ))
    }

    fn of_gateway(gateway: &DynamicObject) -> Option<Self> {
        let hosts = gateway.data["spec"]
            .list("listeners")
            .iter()
            .map(|listener| listener.text("hostname"));
        let addresses = gateway.data["status"]
            .list("addresses")
            .iter()
            .map(|address| address.text("value"));
        Some(Self::new(&gateway.metadata, hosts, addresses))
    }

    fn of_route(route: &DynamicObject) -> Option<Self> {
        let is_accepted = |parent: &&Value| {
            let mut conditions = parent.list("conditions").iter();
            conditions
                .any(|condition| (condition.text("type"), condition.text("status")) == ("Accepted", "True"))
        };
        let parents = route.data["status"]
            .list("parents")
            .iter()
            .filter(is_accepted)
            .map(|parent| &parent["parentRef"]);
        let gateways = parents
            .filter(|parent| ["", "Gateway"].contains(&parent.text("kind")))
            .filter_map(|parent| {
                let namespace = parent["namespace"]
                    .as_str()
                    .or(route.metadata.namespace.as_deref())?;
                Some(ObjectKey::new(namespace, parent.text("name")))
            });

        let hosts = route.data["spec"]
            .list("hostnames")
            .iter()
            .filter_map(Value::as_str);
        Some(Self {
            gateways: gateways.collect(),
            ..Self::new(&route.metadata, hosts, std::iter::empty())
        })
    }
}

pub(crate) fn is_host(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn the_oldest_object_with_an_address_owns_a_name() {
        let meta = |name: &str, year: u32| json!({"namespace": "a", "name": name, "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
        let route = |name: &str, year, accepted: &str| {
            let parent = json!({"parentRef": {"name": "gw"}, "conditions": [{"type": "Accepted", "status": accepted}]});
            let route = json!({"metadata": meta(name, year), "spec": {"hostnames": ["shop.local"]}, "status": {"parents": [parent]}});
            Event::Route(0, Change::Apply(Arc::new(from_value(route).unwrap())))
        };
        let gateway = json!({"metadata": meta("gw", 2020), "spec": {"listeners": [{}]}, "status": {"addresses": [{"value": "10.0.0.1"}]}});
        let mut service = json!({"metadata": meta("db", 2023), "status": {"loadBalancer": {"ingress": [{"ip": "10.0.0.2"}]}}});
        service["metadata"]["annotations"] =
            json!({"svcnet.io/hostname": "Shop.local., db.local, not a name"});

        let mut view = View::default();
        for event in [
            route("refused", 2021, "False"),
            route("shop", 2022, "True"),
            Event::Gateway(Change::Apply(Arc::new(from_value(gateway).unwrap()))),
            Event::Service(Change::Apply(Arc::new(from_value(service).unwrap()))),
        ] {
            assert!(view.observe(event, "n1"));
        }

        let entries = view.names().entries;
        assert_eq!(Vec::from_iter(entries.keys()), ["db.local", "shop.local"]);
        let expected = Entry {
            addresses: [[10, 0, 0, 1].into()].into(),
            owner: ("HTTPRoute", "a/shop".to_string()),
            rival: Some(("Service", "a/db".to_string())),
        };
        assert_eq!(entries["shop.local"], expected);
    }
}

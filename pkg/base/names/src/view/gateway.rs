//! The names of Gateways, ListenerSets and routes. A route has only those that a listener admits: the
//! condition `Accepted` is true as soon as one of its names matches one listener.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube::api::DynamicObject;
use serde_json::Value;
use svcnet_model::Fields as _;
use svcnet_model::selector::LabelSelector;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::Index;

use super::{Request, parse_addresses, requests_certificates};
use crate::claims::{Claimant, Kind};

type Labels = BTreeMap<String, String>;

#[derive(Debug, PartialEq)]
pub(super) struct Gateway {
    pub(super) request: Request,
    addresses: Vec<IpAddr>,
    listeners: Vec<Listener>,
}

#[derive(Debug, PartialEq)]
pub(super) struct ListenerSet {
    /// The names of its listeners, without addresses.
    request: Request,
    /// The Gateway, if that reports that it serves the set at its addresses.
    served_by: Option<ObjectKey>,
    listeners: Vec<Listener>,
}

/// The objects to which routes attach.
#[derive(Clone, Copy)]
pub(super) struct Parents<'a> {
    pub(super) gateways: &'a Index<Gateway>,
    pub(super) listener_sets: &'a Index<ListenerSet>,
}

#[derive(Debug, PartialEq)]
struct Listener {
    name: String,
    port: i64,
    /// Empty for any host.
    hostname: String,
    kinds: Vec<Kind>,
    namespaces: Namespaces,
}

/// The namespaces whose routes a listener admits.
#[derive(Debug, PartialEq)]
enum Namespaces {
    Same,
    All,
    /// `None` for an invalid selector.
    Selected(Option<LabelSelector>),
}

#[derive(Debug, PartialEq)]
pub(super) struct Route {
    /// The names that do not depend on a Gateway's listeners.
    request: Request,
    hostnames: Vec<String>,
    /// The Gateways and ListenerSets that have accepted the route.
    parents: Vec<Parent>,
    /// `spec.parentRefs`, whether accepted or not.
    references: Vec<Parent>,
}

#[derive(Debug, PartialEq)]
struct Parent {
    kind: Kind,
    key: ObjectKey,
    section: Option<String>,
    port: Option<i64>,
}

impl Parent {
    /// `namespace` is that of the route.
    fn of(reference: &Value, namespace: &str) -> Option<Self> {
        let kind = match reference.text("kind") {
            "" | "Gateway" => Kind::Gateway,
            "ListenerSet" => Kind::ListenerSet,
            _ => return None,
        };

        Some(Self {
            kind,
            key: parent_key(reference, namespace),
            section: reference["sectionName"].as_str().map(str::to_string),
            port: reference["port"].as_i64(),
        })
    }
}

impl Gateway {
    pub(super) fn of(gateway: &DynamicObject) -> Self {
        let addresses = parse_addresses(
            gateway.data["status"]
                .list("addresses")
                .iter()
                .map(|address| address.text("value")),
        );
        let listeners = gateway.data["spec"].list("listeners");

        let mut request = Request::new(&gateway.metadata);
        for listener in listeners {
            request.add(listener.text("hostname"), &addresses);
            if listener.has("tls") && requests_certificates(&gateway.metadata) {
                request
                    .certified
                    .insert(listener.text("hostname").to_ascii_lowercase());
            }
        }

        Self {
            request,
            addresses,
            listeners: listeners.iter().map(Listener::of).collect(),
        }
    }
}

impl ListenerSet {
    pub(super) fn of(set: &DynamicObject) -> Option<Self> {
        let namespace = set.metadata.namespace.as_deref()?;
        let listeners = set.data["spec"].list("listeners");

        let mut request = Request::new(&set.metadata);
        for listener in listeners {
            request.add(listener.text("hostname"), &[]);
        }

        let served_by = if has_condition(&set.data["status"], "Programmed") {
            Some(parent_key(&set.data["spec"]["parentRef"], namespace))
        } else {
            None
        };

        Some(Self {
            request,
            served_by,
            listeners: listeners.iter().map(Listener::of).collect(),
        })
    }

    /// A set claims its names before it is served, because it may still wait for their certificates.
    pub(super) fn request(&self, gateways: &Index<Gateway>) -> Request {
        let mut request = self.request.clone();
        for listener in &self.listeners {
            request.add(&listener.hostname, self.addresses(gateways));
        }

        request
    }

    fn addresses<'a>(&self, gateways: &'a Index<Gateway>) -> &'a [IpAddr] {
        self.served_by
            .as_ref()
            .and_then(|key| gateways.get(key))
            .map_or(&[], |gateway| &gateway.addresses)
    }
}

impl<'a> Parents<'a> {
    /// The listeners of a parent, their addresses, and the parent's creation time.
    fn get(self, parent: &Parent) -> Option<(&'a [Listener], &'a [IpAddr], i64)> {
        if parent.kind == Kind::ListenerSet {
            let set = self.listener_sets.get(&parent.key)?;
            Some((&set.listeners, set.addresses(self.gateways), set.request.created))
        } else {
            let gateway = self.gateways.get(&parent.key)?;
            Some((&gateway.listeners, &gateway.addresses, gateway.request.created))
        }
    }
}

impl Listener {
    fn of(listener: &Value) -> Self {
        let allowed = &listener["allowedRoutes"];
        let mut kinds = match listener.text("protocol") {
            "HTTP" | "HTTPS" => vec![Kind::HttpRoute, Kind::GrpcRoute],
            "TLS" => vec![Kind::TlsRoute],
            _ => Vec::new(),
        };

        let listed = allowed.list("kinds");
        if !listed.is_empty() {
            kinds.retain(|kind| listed.iter().any(|entry| entry.text("kind") == kind.name()));
        }

        let namespaces = match allowed["namespaces"].text("from") {
            "All" => Namespaces::All,
            "Selector" => {
                let selector = allowed["namespaces"].get("selector");
                Namespaces::Selected(selector.and_then(|selector| LabelSelector::from_json(selector).ok()))
            }
            _ => Namespaces::Same,
        };

        Self {
            name: listener.text("name").to_string(),
            port: listener.number("port"),
            hostname: listener.text("hostname").to_string(),
            kinds,
            namespaces,
        }
    }

    fn admits(&self, route: &Claimant, labels: Option<&Labels>, parent: &Parent) -> bool {
        let is_allowed = match &self.namespaces {
            Namespaces::Same => route.key.namespace == parent.key.namespace,
            Namespaces::All => true,
            Namespaces::Selected(selector) => selector
                .as_ref()
                .is_some_and(|selector| selector.matches_labels(labels)),
        };

        is_allowed
            && self.kinds.contains(&route.kind)
            && parent
                .section
                .as_ref()
                .is_none_or(|section| *section == self.name)
            && parent.port.is_none_or(|port| port == self.port)
    }
}

impl Route {
    pub(super) fn of(route: &DynamicObject) -> Option<Self> {
        let namespace = route.metadata.namespace.as_deref()?;
        let spec = &route.data["spec"];
        let hostnames: Vec<String> = spec
            .list("hostnames")
            .iter()
            .filter_map(Value::as_str)
            .map(str::to_string)
            .collect();

        let mut request = Request::new(&route.metadata);
        request.listed = hostnames.iter().cloned().collect();

        let parents = route.data["status"]
            .list("parents")
            .iter()
            .filter(|status| has_condition(status, "Accepted"))
            .filter_map(|status| Parent::of(&status["parentRef"], namespace))
            .collect();
        let references = spec
            .list("parentRefs")
            .iter()
            .filter_map(|reference| Parent::of(reference, namespace))
            .collect();

        Some(Self {
            request,
            hostnames,
            parents,
            references,
        })
    }

    /// `labels` are those of the route's namespace.
    pub(super) fn request(&self, route: &Claimant, labels: Option<&Labels>, parents: Parents<'_>) -> Request {
        let mut request = self.request.clone();

        for reference in &self.references {
            let Some((listeners, ..)) = parents.get(reference) else {
                continue;
            };
            for listener in listeners {
                if self.inherits(&listener.hostname) {
                    request.listed.insert(listener.hostname.clone());
                }
            }
        }

        for parent in &self.parents {
            let Some((listeners, addresses, created)) = parents.get(parent) else {
                continue;
            };

            for listener in listeners {
                if !listener.admits(route, labels, parent) {
                    continue;
                }

                if parent.kind == Kind::Gateway {
                    request.gateways.insert(parent.key.clone());
                }
                for host in &self.hostnames {
                    if covers(&listener.hostname, host) {
                        request.add(host, addresses);
                    }
                }

                if self.inherits(&listener.hostname) {
                    request.add(&listener.hostname, addresses);
                    request.inherited.insert(listener.hostname.clone(), created);
                }
            }
        }

        request
    }

    /// Whether the route serves a listener's name without listing it, because it has no names or a wider one.
    fn inherits(&self, hostname: &str) -> bool {
        if hostname.is_empty() || self.request.listed.contains(hostname) {
            return false;
        }
        self.hostnames.is_empty() || self.hostnames.iter().any(|wide| covers(wide, hostname))
    }
}

/// An empty name covers all hosts.
fn covers(name: &str, host: &str) -> bool {
    match name.strip_prefix('*') {
        Some(suffix) => host.len() > suffix.len() && host.ends_with(suffix),
        None => name.is_empty() || name == host,
    }
}

/// `namespace` is that of the object with the reference.
fn parent_key(reference: &Value, namespace: &str) -> ObjectKey {
    ObjectKey::new(
        reference["namespace"].as_str().unwrap_or(namespace),
        reference.text("name"),
    )
}

fn has_condition(status: &Value, type_: &str) -> bool {
    status
        .list("conditions")
        .iter()
        .any(|condition| condition.text("type") == type_ && condition.text("status") == "True")
}

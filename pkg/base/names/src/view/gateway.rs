//! The names of Gateways, ListenerSets and routes. A route has only those that a listener admits: the
//! condition `Accepted` is true as soon as one of its names matches one listener.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube::api::DynamicObject;
use svcnet_model::acme;
use svcnet_model::read::gateway::{self as read, Namespaces, ParentRef, Protocol, covers};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::GROUP_GATEWAY;
use svcnet_runtime::Index;

use super::{Request, parse_addresses};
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

/// The properties of a Gateway or ListenerSet that its routes depend on.
struct ResolvedParent<'a> {
    listeners: &'a [Listener],
    addresses: &'a [IpAddr],
    /// The creation time, in seconds since the epoch.
    created: i64,
}

#[derive(Debug, PartialEq)]
struct Listener {
    name: String,
    port: i64,
    /// Empty for any host.
    hostname: String,
    kinds: Vec<Kind>,
    /// `None` for an invalid selector, which admits no route.
    namespaces: Option<Namespaces>,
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
    fn of(reference: ParentRef<'_>) -> Option<Self> {
        let kind = match (reference.target.group, reference.target.kind) {
            (GROUP_GATEWAY, "Gateway") => Kind::Gateway,
            (GROUP_GATEWAY, "ListenerSet") => Kind::ListenerSet,
            _ => return None,
        };

        Some(Self {
            kind,
            key: reference.target.key(),
            section: reference.section.map(str::to_string),
            port: reference.port,
        })
    }
}

impl Gateway {
    pub(super) fn of(object: &DynamicObject) -> Self {
        let gateway = read::Gateway::new(&object.metadata, &object.data);
        let addresses = parse_addresses(gateway.status().addresses());

        let mut request = Request::new(&object.metadata);
        for listener in gateway.listeners() {
            let hostname = listener.hostname().unwrap_or_default();
            request.add(hostname, &addresses);
            if listener.has_tls() && acme::is_requested(&object.metadata) {
                request.certificate_hosts.insert(hostname.to_ascii_lowercase());
            }
        }

        Self {
            request,
            addresses,
            listeners: gateway.listeners().map(Listener::of).collect(),
        }
    }
}

impl ListenerSet {
    pub(super) fn of(object: &DynamicObject) -> Option<Self> {
        // An object without a namespace cannot claim names.
        object.metadata.namespace.as_ref()?;

        let set = read::ListenerSet::new(&object.metadata, &object.data);

        let mut request = Request::new(&object.metadata);
        for hostname in set.listeners().filter_map(read::Listener::hostname) {
            request.add(hostname, &[]);
        }

        let parent = set.parent();
        let is_programmed = set.status().conditions().find_true("Programmed").is_some();
        let served_by = if is_programmed && parent.is(GROUP_GATEWAY, "Gateway") {
            Some(parent.key())
        } else {
            None
        };

        Some(Self {
            request,
            served_by,
            listeners: set.listeners().map(Listener::of).collect(),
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
    fn get(self, parent: &Parent) -> Option<ResolvedParent<'a>> {
        if parent.kind == Kind::ListenerSet {
            let set = self.listener_sets.get(&parent.key)?;
            Some(ResolvedParent {
                listeners: &set.listeners,
                addresses: set.addresses(self.gateways),
                created: set.request.created,
            })
        } else {
            let gateway = self.gateways.get(&parent.key)?;
            Some(ResolvedParent {
                listeners: &gateway.listeners,
                addresses: &gateway.addresses,
                created: gateway.request.created,
            })
        }
    }
}

impl Listener {
    fn of(listener: read::Listener<'_>) -> Self {
        let mut kinds = match listener.protocol() {
            Some(Protocol::Http | Protocol::Https) => vec![Kind::HttpRoute, Kind::GrpcRoute],
            Some(Protocol::Tls) => vec![Kind::TlsRoute],
            _ => Vec::new(),
        };
        if listener.allowed_kinds().len() > 0 {
            kinds.retain(|kind| {
                listener
                    .allowed_kinds()
                    .any(|allowed| allowed.is(GROUP_GATEWAY, kind.name()))
            });
        }

        Self {
            name: listener.name().to_string(),
            port: listener.port(),
            hostname: listener.hostname().unwrap_or_default().to_string(),
            kinds,
            namespaces: listener.allowed_namespaces(),
        }
    }

    fn admits(&self, route: &Claimant, labels: Option<&Labels>, parent: &Parent) -> bool {
        let is_allowed = match &self.namespaces {
            Some(Namespaces::Same) => route.key.namespace == parent.key.namespace,
            Some(Namespaces::All) => true,
            Some(Namespaces::Selected(selector)) => selector.matches_labels(labels),
            None => false,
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
    pub(super) fn of(object: &DynamicObject) -> Option<Self> {
        // An object without a namespace cannot claim names.
        object.metadata.namespace.as_ref()?;

        let route = read::Route::new(&object.metadata, &object.data);
        let hostnames: Vec<String> = route.hostnames().map(str::to_string).collect();

        let mut request = Request::new(&object.metadata);
        request.referenced_hosts = hostnames.iter().cloned().collect();

        Some(Self {
            request,
            hostnames,
            parents: route.accepted_parents().filter_map(Parent::of).collect(),
            references: route.parents().filter_map(Parent::of).collect(),
        })
    }

    /// Computes the names that the route requests. `labels` are the labels of the route's namespace.
    pub(super) fn request(&self, route: &Claimant, labels: Option<&Labels>, parents: Parents<'_>) -> Request {
        let mut request = self.request.clone();

        for reference in &self.references {
            let Some(ResolvedParent { listeners, .. }) = parents.get(reference) else {
                continue;
            };
            for listener in listeners {
                if self.inherits(&listener.hostname) {
                    request.referenced_hosts.insert(listener.hostname.clone());
                }
            }
        }

        for parent in &self.parents {
            let Some(ResolvedParent {
                listeners,
                addresses,
                created,
            }) = parents.get(parent)
            else {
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
        if hostname.is_empty() || self.request.referenced_hosts.contains(hostname) {
            return false;
        }
        self.hostnames.is_empty() || self.hostnames.iter().any(|wide| covers(wide, hostname))
    }
}

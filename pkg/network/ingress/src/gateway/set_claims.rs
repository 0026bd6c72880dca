//! Keeps a tenant's ListenerSet from taking a host that another namespace serves at the same port of the
//! Gateway.
//!
//! The Gateway API prefers the older set and the more specific listener, but an old set can be given any
//! hostname. So between namespaces, the earlier claim wins ([`svcnet_names`]). The API's rules still decide
//! within a namespace, in favour of the Gateway's namespace, and where no claim is recorded.

use std::collections::{BTreeSet, HashSet};

use svcnet_model::types::ObjectKey;
use svcnet_names::ClaimOrder;

use super::attach::{Attachments, Binding, GatewayListener, Unaccepted};
use crate::relation::{Edit, Relation};
use crate::view::gateway::covers;

/// Listeners, each as its ListenerSet and its name.
pub(super) type SetListeners<'v> = HashSet<(&'v ObjectKey, &'v str)>;

/// Hosts that stay with a listener, each with its index into [`Attachments::listeners`].
pub(super) type RetainedHosts<'a> = BTreeSet<(usize, &'a str)>;

/// The attachments of routes, as far as they concern the listeners of tenants.
#[derive(Debug, Default)]
pub(super) struct TenantUses {
    /// The namespaces that have attached a route to a tenant's listener, and so consent to it.
    consent: Relation<usize, String>,
    /// The listeners at which a namespace has a route for the hostname of a tenant's listener, by hostname
    /// and namespace.
    exact: Relation<(String, String), usize>,
    /// The same for the hosts that a tenant's listener would take from a wider listener.
    covered: Relation<(String, String), usize>,
}

/// A namespace that has a listener or a route for a host.
#[derive(PartialEq, Eq, Hash)]
struct HostUse<'a> {
    gateway: &'a ObjectKey,
    port: i64,
    host: &'a str,
    namespace: &'a str,
}

impl TenantUses {
    pub(super) fn edit(
        &mut self,
        edit: Edit,
        attached: &Attachments<'_>,
        namespace: &str,
        binding: &Binding,
    ) {
        let own = &attached.listeners[binding.listener];
        if own.tenant_set().is_some() {
            self.consent.edit(edit, &binding.listener, &namespace.to_string());
        }

        let tenants = attached
            .of(own.gateway)
            .filter(|other| other.tenant_set().is_some());
        for hostname in tenants.map(|tenant| &tenant.listener.hostname) {
            let is_narrower = *hostname != own.listener.hostname && covers(&own.listener.hostname, hostname);
            for host in binding.hostnames.iter().filter(|host| covers(hostname, host)) {
                let key = (host.clone(), namespace.to_string());
                if host == hostname {
                    self.exact.edit(edit, &key, &binding.listener);
                }
                if is_narrower {
                    self.covered.edit(edit, &key, &binding.listener);
                }
            }
        }
    }

    fn has_route_of(&self, listener: usize, namespace: &str) -> bool {
        self.consent.contains(listener, namespace.to_string())
    }

    fn has_route_for(&self, attached: &Attachments<'_>, wanted: &HostUse<'_>) -> bool {
        self.exact
            .get(&(wanted.host.to_string(), wanted.namespace.to_string()))
            .filter_map(|index| attached.listeners.get(*index))
            .any(|at| is_contender(at) && HostUse::new(at, wanted.host, wanted.namespace) == *wanted)
    }
}

impl<'a> HostUse<'a> {
    fn new(at: &GatewayListener<'a>, host: &'a str, namespace: &'a str) -> Self {
        Self {
            gateway: at.gateway,
            port: at.listener.port,
            host,
            namespace,
        }
    }
}

/// The listeners whose hostname belongs to another namespace. `attached` follows the API's rules alone.
pub(super) fn displaced<'v>(
    attached: &Attachments<'v>,
    routes: &TenantUses,
    order: &ClaimOrder,
) -> SetListeners<'v> {
    let mut displaced = SetListeners::new();
    if attached
        .listeners
        .iter()
        .all(|listener| listener.tenant_set().is_none())
    {
        return displaced;
    }

    let uses = listener_uses(attached);
    for (index, contender) in attached.listeners.iter().enumerate() {
        let Some(set) = contender.tenant_set().filter(|_| is_contender(contender)) else {
            continue;
        };

        let host = &contender.listener.hostname;
        let holder = order
            .claimants(host)
            .map(|claimant| &claimant.key.namespace)
            .take_while(|namespace| **namespace != set.namespace)
            .find(|namespace| {
                let wanted = HostUse::new(contender, host, namespace);
                uses.contains(&wanted) || routes.has_route_for(attached, &wanted)
            });
        if holder.is_some_and(|holder| !routes.has_route_of(index, holder)) {
            displaced.insert((set, contender.listener.name.as_str()));
        }
    }

    displaced
}

/// The hosts of routes that a tenant's wildcard listener would take from a wider listener. The wildcard
/// listener still serves all other hosts.
pub(super) fn retained_hosts<'a>(
    attached: &Attachments<'_>,
    routes: &'a TenantUses,
    order: &ClaimOrder,
) -> RetainedHosts<'a> {
    let mut retained = RetainedHosts::new();
    let has_wildcard = attached
        .listeners
        .iter()
        .any(|other| other.tenant_set().is_some() && other.listener.hostname.starts_with('*'));
    if !has_wildcard {
        return retained;
    }

    for ((host, namespace), &index) in routes.covered.pairs() {
        if is_retained(
            attached,
            routes,
            order,
            &attached.listeners[index],
            host,
            namespace,
        ) {
            retained.insert((index, host.as_str()));
        }
    }
    retained
}

fn is_retained(
    attached: &Attachments<'_>,
    routes: &TenantUses,
    order: &ClaimOrder,
    wide: &GatewayListener<'_>,
    host: &str,
    namespace: &str,
) -> bool {
    let holder = order.claimants(host).next();
    let is_holder = holder.is_some_and(|holder| holder.key.namespace == namespace);
    if !is_holder || host.starts_with('*') || !wide.is_programmed() {
        return false;
    }

    let earlier_wildcard = order.earlier_wildcard(host);
    let mut narrower = attached
        .listeners
        .iter()
        .enumerate()
        .filter(|(_, other)| other.shadows(wide) && covers(&other.listener.hostname, host))
        .peekable();

    narrower.peek().is_some()
        && narrower.all(|(index, other)| {
            let is_later_tenant = other.tenant_set().is_some_and(|set| {
                set.namespace != namespace
                    && earlier_wildcard.is_none_or(|earlier| earlier.key.namespace != set.namespace)
            });
            is_later_tenant && !routes.has_route_of(index, namespace)
        })
}

fn listener_uses<'a>(attached: &'a Attachments<'_>) -> HashSet<HostUse<'a>> {
    let mut uses = HashSet::new();
    for contender in attached
        .listeners
        .iter()
        .filter(|listener| is_contender(listener))
    {
        let owner = contender.set.unwrap_or(contender.gateway);
        uses.insert(HostUse::new(
            contender,
            &contender.listener.hostname,
            &owner.namespace,
        ));
    }

    uses
}

/// Whether the listener would be served if it won its hostname.
fn is_contender(listener: &GatewayListener<'_>) -> bool {
    listener.has_port() || listener.accepted == Err(Unaccepted::HostnameConflict)
}

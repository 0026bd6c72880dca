//! Checks that LoadBalancer Services have an address, and that a node announces it on the clients' network.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use svcnet_announcer::NotAnnounced;
use svcnet_announcer::inspect::AddressState;
use svcnet_controller::MissingAddress;
use svcnet_model::ingress_names::{self, LABEL_ENTRANCE, LABEL_GATEWAY};
use svcnet_model::metallb::{NamespaceEffect, refusal};
use svcnet_model::node_addresses;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::{node, service};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::{CONDITION_POD_NETWORK, NAMESPACE_METALLB, component};
use svcnet_why::Cluster;
use svcnet_why::findings::node_address_remedy;
use svcnet_why::gather::Objects;
use svcnet_why::gather::balancing::Omission;

use super::ServiceIndex;
use crate::abbreviated_list;
use crate::catalogue::FindingId as Id;
use crate::cluster_view::ClusterView;
use crate::finding::{Finding, ObjectRef, Remedy};

/// Announcer reasons that are transient, or that mean that another implementation handles the address.
const NO_FAULT: &[NotAnnounced] = &[
    NotAnnounced::Settling,
    NotAnnounced::Probing,
    NotAnnounced::OtherClass,
];
/// Announcer reasons of the nodes that are not elected.
const NOT_ELECTED: &[NotAnnounced] = &[
    NotAnnounced::LostElection { owner: String::new() },
    NotAnnounced::NodeSelector,
];

/// The subnets of all nodes.
struct Networks {
    known: BTreeSet<IpNet>,
    /// Whether every node was inspected, and none has an interface without a subnet.
    is_complete: bool,
}

pub(super) fn check(view: &ClusterView, index: &ServiceIndex<'_>) -> Vec<Finding> {
    let Objects {
        cluster, balancing, ..
    } = &view.objects;
    let services = cluster.services.iter().map(AsRef::as_ref);
    let missing_addresses = balancing.missing_addresses(&cluster.nodes, services.clone());
    let missing: HashMap<&str, &MissingAddress> = missing_addresses
        .iter()
        .map(|missing| (missing.service.as_str(), missing))
        .collect();
    let omissions = balancing.omissions(&cluster.nodes, services.clone());
    let networks = Networks::of(view);

    let mut found = check_configuration(view);
    for service in services.filter(|service| service::is_load_balancer(service)) {
        let key = ObjectKey::of(&service.metadata);
        let missing = missing.get(key.to_string().as_str()).copied();
        if service::load_balancer_ingress(service).is_empty() {
            found.push(pending_address(cluster, service, &key, missing));
            continue;
        }

        if let Some(MissingAddress {
            family: Some(family),
            cause,
            remedy,
            ..
        }) = missing
        {
            let predicate = format!("has no {family} LoadBalancer address: {cause}");
            let finding = Finding::of_service(Id::AddressFamilyPending, &key, &predicate);
            found.push(finding.remedy(Remedy::parse(remedy)));
        }

        if let Some((address, why)) = omissions.get(&key.to_string())
            && !has_bgp_route(view, *address)
        {
            found.push(not_advertised(view, &key, *address, *why, &networks));
        } else if index.has_endpoints(&key) {
            let faults: Vec<Finding> = service::load_balancer_ips(service)
                .filter_map(|address| check_address(view, &key, address, &networks))
                .collect();
            if faults.is_empty()
                && let Some(finding) = announcer_not_ready(view, &key)
            {
                found.push(finding);
            }
            found.extend(faults);
        }
    }

    found.extend(pools_outside_networks(view, &networks));
    found.extend(addresses_not_on_link(view, &networks));
    found
}

impl Networks {
    fn of(view: &ClusterView) -> Self {
        let mut known = BTreeSet::new();
        let mut complete_hosts = 0;
        for host in view
            .evidence
            .values()
            .filter_map(|evidence| evidence.host.as_ref())
        {
            known.extend(&host.networks);
            if !host.has_unnumbered_link {
                complete_hosts += 1;
            }
        }

        Self {
            known,
            is_complete: complete_hosts == view.objects.cluster.nodes.len(),
        }
    }

    fn contains(&self, address: IpAddr) -> bool {
        self.known.iter().any(|net| net.contains(&address))
    }

    /// Describes the subnets in the family of `reference`.
    fn text(&self, reference: IpAddr) -> String {
        let same_family = self
            .known
            .iter()
            .filter(|net| net.addr().is_ipv6() == reference.is_ipv6());
        match abbreviated_list(same_family) {
            text if text.is_empty() => "no node has an address of that family".to_string(),
            text => format!("the nodes are in {text}"),
        }
    }
}

fn pending_address(
    cluster: &Cluster,
    service: &Service,
    key: &ObjectKey,
    missing: Option<&MissingAddress>,
) -> Finding {
    let why = missing
        .map(|missing| missing.cause.as_str())
        .or(refusal(service))
        .or(node_addresses::refusal(service));
    let other_class = service::load_balancer_class(service)
        .filter(|class| why.is_none() && *class != node_addresses::CLASS);
    let mut predicate = match (why, other_class) {
        (Some(why), _) => format!("has no LoadBalancer address: {why}"),
        (None, Some(class)) => format!(
            "has no LoadBalancer address yet: it waits for a controller of the loadBalancerClass {class}"
        ),
        (None, None) => "has no LoadBalancer address yet".to_string(),
    };

    let labels = service.metadata.labels.as_ref();
    if let Some(entrance) = labels.and_then(|labels| labels.get(LABEL_ENTRANCE)) {
        predicate += &format!(", so the entrance {entrance} is unreachable from outside the cluster");
    }

    // A Gateway's conditions say whether the nodes' addresses serve it.
    let is_gateway_service = labels.is_some_and(|labels| labels.contains_key(LABEL_GATEWAY));
    let is_ingress_service = *key == ObjectKey::new(ingress_names::NAMESPACE, ingress_names::CONTROLLER);
    let id = if is_gateway_service || is_ingress_service {
        predicate += ", so clients connect to the nodes' own addresses";
        Id::IngressOnNodeAddresses
    } else {
        Id::AddressPending
    };

    let remedy = if node_addresses::is_in_use(service) {
        Some(node_address_remedy(cluster, service).into())
    } else if other_class.is_some() {
        Some("remove spec.loadBalancerClass by recreating the Service, or install that controller".into())
    } else {
        missing.map(|missing| Remedy::parse(&missing.remedy))
    };
    Finding::of_service(id, key, &predicate).maybe_remedy(remedy)
}

/// Reports an address that no advertisement selects. An address in a node's subnet needs an announcement. Any
/// other address needs a route: from the nodes if they use BGP, or else a static one, which svcnet cannot
/// see.
fn not_advertised(
    view: &ClusterView,
    key: &ObjectKey,
    address: IpAddr,
    why: Omission,
    networks: &Networks,
) -> Finding {
    let cause = format!("{key} ({address}): {why}");
    let object = ObjectRef::new("Service", key);
    if networks.contains(address) || why == Omission::NodeSelector {
        return Finding::new(Id::AddressNotAdvertised, object, cause)
            .remedy(Id::AddressNotAdvertised.remedy());
    }

    // An address outside the pools was assigned by another implementation.
    let uses_bgp = view
        .received_reports()
        .any(|(_, report)| report.roles.contains_key(component::BGP));
    if uses_bgp && why != Omission::NoPool {
        let remedy = "create a BGPAdvertisement that selects the pool and the Service";
        return Finding::new(Id::AddressNotAdvertised, object, cause).remedy(remedy);
    }

    Finding::new(Id::AddressRouted, object, cause)
}

/// Checks an address against the announcers' actual state.
fn check_address(
    view: &ClusterView,
    key: &ObjectKey,
    address: IpAddr,
    networks: &Networks,
) -> Option<Finding> {
    let mut states: Vec<(&str, &AddressState)> = Vec::new();
    for (node, evidence) in &view.evidence {
        if let Some(announcer) = &evidence.announcer
            && let Some(state) = announcer.addresses.get(&address)
        {
            states.push((node, state));
        }
    }

    if let Some(device) = states.iter().find_map(|(_, state)| state.foreign.as_ref()) {
        let predicate = format!(
            "shares its address {address} with another device, {} on {}",
            device.mac, device.link
        );
        let remedy = "remove the address from its IPAddressPool, or give the device another one";
        return Some(Finding::of_service(Id::AddressInUse, key, &predicate).remedy(remedy));
    }

    let unheard = view
        .evidence
        .values()
        .find_map(|evidence| evidence.unheard.get(&address));
    // With several holders, the witness may be one of them, and does not hear its own replies.
    let holders = states.iter().filter(|(_, state)| !state.links.is_empty()).count();
    if let Some(reason) = unheard.filter(|_| holders == 1) {
        let predicate = format!("may be unreachable from outside: {reason}");
        let finding = Finding::of_service(Id::AnnouncementUnheard, key, &predicate);
        return Some(finding.maybe_remedy(reason.hint.clone()));
    }

    if holders > 0 {
        // A router with an address in the pool's subnet may share the link with the nodes.
        let is_requested = states.iter().any(|(_, state)| state.is_requested);
        if networks.contains(address) || !networks.is_complete || is_requested || has_bgp_route(view, address)
        {
            return None;
        }

        let predicate = format!(
            "has the address {address}, which is in no node's network: {}",
            networks.text(address)
        );
        let remedy = "use a pool in the nodes' network; if a router forwards the address to a node, remove \
                      the pool's L2Advertisement";
        return Some(Finding::of_service(Id::AddressOutsideNodeNetworks, key, &predicate).remedy(remedy));
    }

    let mut reasons: Vec<_> = states
        .iter()
        .filter_map(|(node, state)| state.not_announced.as_ref().map(|why| (*node, why)))
        .collect();
    let is_harmless = reasons
        .iter()
        .any(|(_, why)| why.is_one_of(NO_FAULT) || why.bgp_routers().is_some());
    let nodes = &view.objects.cluster.nodes;
    if reasons.is_empty() || is_harmless || nodes.iter().any(|node| may_be_holder(view, node, &states)) {
        return None;
    }

    // The elected node's reason comes first.
    reasons.sort_by_key(|(_, why)| why.is_one_of(NOT_ELECTED));
    let reasons = abbreviated_list(reasons.iter().map(|(node, why)| format!("{node} ({})", why.text)));
    let predicate = format!("has the address {address}, but no node announces it: {reasons}");
    Some(Finding::of_service(Id::AddressUnanswered, key, &predicate).remedy(Id::AddressUnanswered.remedy()))
}

/// Whether a node may hold the address, because its announcer was not queried. `states` has the queried ones.
fn may_be_holder(view: &ClusterView, node: &Node, states: &[(&str, &AddressState)]) -> bool {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    match view.reports.get(name) {
        Some(Ok(report)) => {
            report.roles.contains_key(component::ANNOUNCER) && states.iter().all(|(known, _)| *known != name)
        }
        _ => true,
    }
}

/// Whether an announcer advertises the address. It may know advertisements that this user cannot read.
fn has_bgp_route(view: &ClusterView, address: IpAddr) -> bool {
    view.evidence
        .values()
        .filter_map(|evidence| evidence.announcer.as_ref())
        .filter_map(|state| state.addresses.get(&address)?.not_announced.as_ref())
        .any(|cause| cause.bgp_routers().is_some())
}

fn announcer_not_ready(view: &ClusterView, key: &ObjectKey) -> Option<Finding> {
    let name = view.objects.balancing.announcers.get(key)?;
    let holder = view.objects.cluster.node(name)?;
    let is_isolated = node::condition(holder, CONDITION_POD_NETWORK)
        .is_some_and(|condition| ConditionStatus::False.matches(&condition.status));
    if node::is_ready(holder) && !is_isolated {
        return None;
    }

    let predicate = format!(
        "is announced by {name}, which is not ready: clients outside the cluster may get no response"
    );
    let remedy = format!("repair {name}, or add a ready node that its L2Advertisements select");
    Some(Finding {
        node: Some(name.clone()),
        ..Finding::of_service(Id::AnnouncerNotReady, key, &predicate).remedy(remedy)
    })
}

/// Addresses in a subnet of the nodes that only BGP advertises. The hosts of that subnet do not use the
/// router for them.
fn addresses_not_on_link(view: &ClusterView, networks: &Networks) -> Vec<Finding> {
    let Some(layer2) = view.objects.balancing.announcing_on_layer2() else {
        return Vec::new();
    };

    let mut found = Vec::new();
    for service in &view.objects.cluster.services {
        for address in service::load_balancer_ips(service) {
            if networks.contains(address)
                && has_bgp_route(view, address)
                && layer2.first_unadvertised(service).is_some()
            {
                let key = ObjectKey::of(&service.metadata);
                let predicate = format!(
                    "has the address {address} in a subnet of the nodes, but only BGP advertises it: the \
                     hosts of that subnet get no ARP or NDP reply"
                );
                let finding = Finding::of_service(Id::AddressNotOnLink, &key, &predicate);
                found.push(finding.remedy(Id::AddressNotOnLink.remedy()));
            }
        }
    }

    found
}

/// Pools that are announced outside the clients' networks. If that is certain, their Services get separate
/// findings.
fn pools_outside_networks(view: &ClusterView, networks: &Networks) -> Vec<Finding> {
    let balancing = &view.objects.balancing;
    let inspected = view
        .evidence
        .values()
        .filter(|evidence| evidence.host.is_some())
        .count();
    if inspected != view.objects.cluster.nodes.len() || networks.known.is_empty() {
        return Vec::new();
    }

    let mut found = Vec::new();
    for pool in &balancing.pools {
        let key = ObjectKey::of(&pool.metadata);
        let outside = pool
            .ranges()
            .unwrap_or_default()
            .into_iter()
            .find(|range| !networks.contains(range.first()) && !networks.contains(range.last()));

        if let Some(range) = outside
            && balancing.is_layer2_only(pool)
        {
            let first = range.first();
            let last = range.last();
            let cause = format!(
                "IPAddressPool {key}: {first}-{last} is in no node's network: {}",
                networks.text(first)
            );

            let edit = format!("kubectl -n {} edit ipaddresspool {}", key.namespace, key.name);
            let advice = if networks.is_complete {
                "correct spec.addresses"
            } else {
                "a node has an interface without an address: give it one in the pool's subnet if the clients \
                 are there, or else correct spec.addresses"
            };
            let remedy = Remedy::with_command(advice, edit);
            let object = ObjectRef::new("IPAddressPool", key);
            found.push(Finding::new(Id::PoolOutsideNodeNetworks, object, cause).remedy(remedy));
        }
    }

    found
}

fn check_configuration(view: &ClusterView) -> Vec<Finding> {
    let Objects {
        cluster, balancing, ..
    } = &view.objects;
    let services = cluster.services.iter().map(AsRef::as_ref);
    let warnings = svcnet_controller::object_warnings(
        &balancing.pools,
        balancing.config_map.as_ref(),
        &cluster.nodes,
        services,
    );

    let mut found = Vec::new();
    for object in warnings {
        let id = if object.warning.is_fault {
            Id::PoolInvalid
        } else {
            Id::PoolMisconfigured
        };
        let reference = ObjectRef::new(object.kind, object.key);
        found.push(Finding::new(id, reference, object.warning.text));
    }

    for advertisement in balancing.layer2_advertisements() {
        let effect = match NamespaceEffect::of(&advertisement.metadata) {
            NamespaceEffect::Home => continue,
            NamespaceEffect::Older => "stays in use for the pools of its namespace until they are moved",
            NamespaceEffect::Ignored => "has no effect",
        };

        let key = ObjectKey::of(&advertisement.metadata);
        let cause = format!("L2Advertisement {key}: {effect}");
        let finding = Finding::new(
            Id::PoolMisconfigured,
            ObjectRef::new("L2Advertisement", key),
            cause,
        );
        found.push(finding.remedy(format!("it belongs in the namespace {NAMESPACE_METALLB:?}")));
    }

    found
}

//! Converts Services and pods into port claims, and the arbiter's decisions into reports, without I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use k8s_openapi::api::core::v1::{Node, ObjectReference, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use svcnet_model::forwarded_port::ForwardedPort;
use svcnet_model::node_addresses::{self, Grant, Grants, NodeTraits, Placement, Port, SERVICES_MAX};
use svcnet_model::read::{endpoint_slice, node, pod, service};
use svcnet_model::types::{ObjectKey, Pod, Protocol};
use svcnet_model::wellknown::{ANNOTATION_INGRESS_PORTS, LABEL_EXCLUDE_LB};
use svcnet_ports::{Claim, Entry, Families, Holder, Ledger, Reach, Refusal, Role};
use svcnet_runtime::events::reference;
use svcnet_runtime::{Change, Index};

use crate::plan::annotation;

/// The limits on ports and on Services keep the annotation within the API's limit of 256 kB.
const PORTS_MAX: usize = 4096;
/// The default range of node ports. LoadBalancers get only a few of them, such as Plex's 32400.
pub(crate) const NODE_PORTS: RangeInclusive<u16> = 30_000..=32_767;
const NODE_PORTS_MAX: usize = 100;
/// The TCP ports that are reserved for the first 400 Gateway listeners, which cannot use other ports.
const GATEWAY_PORTS: RangeInclusive<u16> = 11_000..=11_399;
/// Exposes a Service from before the upgrade on all addresses of the nodes.
const ANNOTATION_ALL_ADDRESSES: &str = "svcnet.io/all-node-addresses";

#[derive(Default)]
pub(super) struct View {
    requests: Index<Request>,
    node_ports: Index<ObjectPorts>,
    /// The host ports of this node's pods.
    pub(super) pods: Index<ObjectPorts>,
    /// The UIDs of this node's `hostNetwork` pods.
    host_network_pods: Index<String>,
    /// The Service of each slice that has a usable endpoint on this node.
    local_slices: Index<Box<str>>,
    pub(super) node: Option<LocalNode>,
}

/// A Service that uses the nodes' addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Request {
    /// The creation time, in seconds since the epoch.
    created: i64,
    ports: BTreeSet<Port>,
    families: Families,
    /// Whether the Service has `externalTrafficPolicy: Local`.
    is_local: bool,
    is_unconfined: bool,
    placement: Placement,
}

/// The ports of an object, each of which is claimed separately.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ObjectPorts {
    uid: String,
    ports: BTreeSet<(Port, Reach, Families)>,
}

#[derive(PartialEq)]
pub(super) struct LocalNode {
    pub(super) traits: NodeTraits,
    is_excluded: bool,
    pod_families: Families,
    /// The claims for the ports that the ingress has listed in the Node's annotations.
    ingress_claims: Vec<Claim>,
}

/// A LoadBalancer Service with the ports that it already holds.
struct Candidate<'a> {
    name: String,
    request: &'a Request,
    held: BTreeSet<Port>,
}

impl View {
    /// Applies a change. Like the other `observe_` methods, it returns whether the claims or grants may
    /// change.
    pub(super) fn observe_services(&mut self, change: Change<Service>, has_load_balancers: bool) -> bool {
        let is_list = matches!(change, Change::Reset(_));
        let ports = self.node_ports.take(change.clone(), node_ports);
        let has_new_requests = has_load_balancers && !self.requests.take(change, request).is_empty();
        is_list || has_new_requests || !ports.is_empty()
    }

    pub(super) fn observe_slices(&mut self, change: Change<EndpointSlice>, node: &str) -> bool {
        let is_list = matches!(change, Change::Reset(_));
        let updates = self.local_slices.take(change, |slice| local_service(slice, node));
        is_list || (!updates.is_empty() && !self.requests.is_empty())
    }

    pub(super) fn observe_pods(&mut self, change: Change<Pod>, node: &str) -> bool {
        let is_list = matches!(change, Change::Reset(_));
        let ports = self.pods.take(change.clone(), |pod| host_ports(pod, node));
        let uids = self
            .host_network_pods
            .take(change, |pod| host_network_uid(pod, node));
        is_list || !ports.is_empty() || !uids.is_empty()
    }

    /// The names of the `hostNetwork` pods, by UID.
    pub(super) fn host_network_pods(&self) -> BTreeMap<String, String> {
        let pods = self.host_network_pods.iter();
        pods.map(|(key, uid)| (uid.clone(), key.to_string())).collect()
    }

    pub(super) fn pod_claims(&self) -> Vec<Claim> {
        // The CNI daemon claims the remaining ports of pods that run.
        let mut claims = claims_of(&self.pods, Holder::Pod);
        claims.truncate(PORTS_MAX);
        if let Some(node) = &self.node {
            for claim in claims.iter_mut().filter(|claim| claim.families == Families::Both) {
                claim.families = node.pod_families;
            }
        }
        claims
    }

    /// Returns `None` until all objects are known. `published_grants` are the grants in the Node's
    /// annotation.
    pub(super) fn service_claims(&self, ledger: &Ledger, published_grants: &Grants) -> Option<Vec<Claim>> {
        let node = self.node.as_ref()?;
        if !self.node_ports.is_synced() || !self.local_slices.is_synced() {
            return None;
        }

        let mut claims = claims_of(&self.node_ports, Holder::NodePort);
        if !ledger.knows(Role::Ingress) {
            claims.extend(node.ingress_claims.iter().cloned());
        }
        if !node.is_excluded {
            claims.extend(self.load_balancer_claims(node, ledger, published_grants));
        }
        Some(claims)
    }

    /// A Service whose ports exceed a limit claims only those that it holds.
    fn load_balancer_claims(
        &self,
        node: &LocalNode,
        ledger: &Ledger,
        published_grants: &Grants,
    ) -> Vec<Claim> {
        let entries = load_balancer_entries(ledger);
        let mut requests = Vec::new();
        for (key, request) in self.requests.iter() {
            if !request.placement.admits(&node.traits) {
                continue;
            }

            let name = key.to_string();
            let before = if ledger.knows(Role::Services) {
                entries.get(name.as_str()).map(|entry| &entry.held)
            } else {
                published_grants.get(&name).map(|grant| &grant.ports)
            };
            let held = before.map(|before| before & &request.ports).unwrap_or_default();
            requests.push(Candidate { name, request, held });
        }

        // Services that already hold ports have priority within the limit. Of those that remain, the oldest
        // claims first.
        requests.sort_by_key(|candidate| (candidate.held.is_empty(), candidate.request.created));
        requests.truncate(SERVICES_MAX);
        requests.sort_by_key(|candidate| (candidate.request.created, candidate.name.clone()));

        let mut count: usize = requests.iter().map(|candidate| candidate.held.len()).sum();
        let mut node_ports: usize = requests
            .iter()
            .map(|candidate| count_node_ports(&candidate.held))
            .sum();

        let mut claims = Vec::new();
        for Candidate {
            name,
            request,
            held: mut ports,
        } in requests
        {
            let missing = &request.ports - &ports;
            let more_node_ports = count_node_ports(&missing);
            let has_room = more_node_ports == 0 || node_ports + more_node_ports <= NODE_PORTS_MAX;
            if has_room && count + missing.len() <= PORTS_MAX && gateway_port(&missing).is_none() {
                count += missing.len();
                node_ports += more_node_ports;
                ports.extend(missing);
            }

            let mut claim = Claim::new(
                Holder::Service(name),
                Reach::Node(node.traits.addresses.clone()),
                ports,
            );
            claim.families = request.families;
            claim.is_unconfined = request.is_unconfined;
            claim.is_confined = request.placement.address.is_some();
            claims.push(claim);
        }

        claims
    }

    /// The content of the annotation, for a ledger that has decided the current claims.
    pub(super) fn grants(&self, ledger: &Ledger) -> Grants {
        let entries = load_balancer_entries(ledger);
        let mut local = BTreeSet::new();
        for (key, service) in self.local_slices.iter() {
            local.insert(ObjectKey::new(&key.namespace, &**service));
        }

        let mut grants = Grants::new();
        for (key, request) in self.requests.iter() {
            let name = key.to_string();
            let Some(entry) = entries.get(name.as_str()) else {
                continue;
            };

            let refusal = match &entry.refusal {
                // Without a refusal, the controller reports that it is waiting for the node.
                Some(Refusal::Starting) => None,
                Some(refusal) => Some(refusal.to_string()),
                None if entry.held != request.ports => Some(exceeded_limit(&(&request.ports - &entry.held))),
                None if request.is_local && !local.contains(key) => {
                    Some("externalTrafficPolicy is Local, and the node has no ready endpoint".to_string())
                }
                None => None,
            };

            grants.insert(name, Grant::new(entry.held.clone(), refusal));
        }

        grants
    }

    /// The pods and the Services that wait for a host port or a node port.
    pub(super) fn waiting<'a>(&self, ledger: &'a Ledger) -> Vec<(ObjectReference, &'a Refusal)> {
        let mut waiting = Vec::new();
        for entry in [Role::Services, Role::Pods]
            .into_iter()
            .flat_map(|role| ledger.entries_of(role))
        {
            let Some(refusal) = &entry.refusal else {
                continue;
            };

            let object = match &entry.claim.holder {
                Holder::NodePort(name) => {
                    find(&self.node_ports, name).map(|(key, uid)| reference::<Service>(&key, uid))
                }
                Holder::Pod(name) => find(&self.pods, name).map(|(key, uid)| reference::<Pod>(&key, uid)),
                _ => None,
            };

            if let Some(object) = object {
                waiting.push((object, refusal));
            }
        }

        waiting
    }
}

impl LocalNode {
    pub(super) fn of(node: &Node) -> Self {
        let mut ingress_claims = Vec::new();
        for forwarded in ForwardedPort::of(node) {
            let port = Port(forwarded.port, forwarded.protocol);
            ingress_claims.push(Claim::forwarded(
                Holder::UnlistedIngress,
                port,
                forwarded.service.to_string(),
            ));
        }

        for entry in annotation(node, ANNOTATION_INGRESS_PORTS)
            .unwrap_or_default()
            .split(',')
        {
            if let Ok(number) = entry.parse() {
                let port = Port(number, Protocol::Tcp);
                ingress_claims.push(Claim::new(Holder::UnlistedIngress, Reach::Nothing, [port]));
            }
        }

        let labels = node.metadata.labels.as_ref();
        Self {
            traits: NodeTraits::of(node),
            pod_families: Families::of(node::pod_cidrs(node).iter().map(|cidr| cidr.gateway())),
            is_excluded: labels.is_some_and(|labels| labels.contains_key(LABEL_EXCLUDE_LB)),
            ingress_claims,
        }
    }
}

fn count_node_ports(ports: &BTreeSet<Port>) -> usize {
    ports
        .iter()
        .filter(|Port(number, _)| NODE_PORTS.contains(number))
        .count()
}

fn gateway_port(ports: &BTreeSet<Port>) -> Option<&Port> {
    ports
        .iter()
        .find(|Port(number, protocol)| *protocol == Protocol::Tcp && GATEWAY_PORTS.contains(number))
}

/// Why a Service may not claim these ports.
fn exceeded_limit(missing: &BTreeSet<Port>) -> String {
    if let Some(port) = gateway_port(missing) {
        format!("port {port} is reserved for Gateways")
    } else if count_node_ports(missing) > 0 {
        format!("a node forwards at most {PORTS_MAX} ports, and {NODE_PORTS_MAX} in the range of node ports")
    } else {
        format!("a node forwards at most {PORTS_MAX} ports")
    }
}

fn claims_of(objects: &Index<ObjectPorts>, holder: fn(String) -> Holder) -> Vec<Claim> {
    let mut claims = Vec::new();
    for (key, object) in objects.iter() {
        for (port, reach, families) in &object.ports {
            claims.push(Claim::new(holder(key.to_string()), reach.clone(), [*port]).with_families(*families));
        }
    }
    claims
}

fn load_balancer_entries(ledger: &Ledger) -> BTreeMap<&str, &Entry> {
    let mut entries = BTreeMap::new();
    for entry in ledger.entries_of(Role::Services) {
        if let Holder::Service(name) = &entry.claim.holder {
            entries.insert(name.as_str(), entry);
        }
    }
    entries
}

/// The key and the UID of the object `namespace/name`.
fn find<'a>(objects: &'a Index<ObjectPorts>, name: &str) -> Option<(ObjectKey, &'a str)> {
    let (namespace, name) = name.split_once('/')?;
    let key = ObjectKey::new(namespace, name);
    let uid = objects.get(&key)?.uid.as_str();
    Some((key, uid))
}

fn request(service: &Service) -> Option<Request> {
    // Until the controller has written its conditions, it is unknown whether labels exclude this node.
    let condition = service::condition(service, node_addresses::CONDITION)?;
    if !node_addresses::is_in_use(service) {
        return None;
    }

    // A Service that no longer requests its address may move to a pool, so it must not spread to all nodes.
    let placement = Placement::of(service);
    if condition.reason == node_addresses::REASON_CONFINED && placement.address.is_none() {
        return None;
    }

    let created = service.metadata.creation_timestamp.as_ref();
    let annotations = service.metadata.annotations.as_ref();
    let all_addresses = annotations.and_then(|all| all.get(ANNOTATION_ALL_ADDRESSES));
    Some(Request {
        created: created.map_or(0, |time| time.0.as_second()),
        ports: node_addresses::ports(service),
        families: Families::of(service::cluster_ips(service)),
        is_local: service::is_external_local(service),
        is_unconfined: all_addresses.is_some_and(|value| value == "true"),
        placement,
    })
}

fn node_ports(service: &Service) -> Option<ObjectPorts> {
    let families = Families::of(service::cluster_ips(service));
    let mut ports = BTreeSet::new();
    for port in service::ports(service) {
        if let Some(number) = port.node_port {
            ports.insert((Port(number, port.protocol), Reach::All, families));
        }
    }

    if let Some(number) = service::health_check_node_port(service) {
        ports.insert((Port(number, Protocol::Tcp), Reach::All, Families::Both));
    }

    object_ports(service.metadata.uid.as_deref(), ports)
}

/// The host ports of a pod on this node. A `hostNetwork` pod has none, because it binds its ports itself.
fn host_ports(pod: &Pod, node: &str) -> Option<ObjectPorts> {
    if pod::node_name(pod) != Some(node) || pod::has_finished(pod) || pod::is_on_host_network(pod) {
        return None;
    }

    let mut ports = BTreeSet::new();
    for (address, number, port) in pod::host_ports(pod) {
        ports.insert((
            Port(number, port.protocol),
            address.map_or(Reach::HostPort, Reach::One),
            host_ip_families(pod, number),
        ));
    }
    object_ports(pod.metadata.uid.as_deref(), ports)
}

/// The families of the `hostIP` fields of a host port, which may be `0.0.0.0` or `::`.
fn host_ip_families(pod: &Pod, number: u16) -> Families {
    let containers = pod.spec.iter().flat_map(pod::long_running_containers);
    let addresses: Option<Vec<_>> = containers
        .flat_map(|container| container.ports.iter().flatten())
        .filter(|port| port.host_port == Some(number.into()))
        .map(|port| port.host_ip.as_ref()?.parse().ok())
        .collect();
    Families::of(addresses.unwrap_or_default())
}

fn host_network_uid(pod: &Pod, node: &str) -> Option<String> {
    if pod::node_name(pod) != Some(node) || pod::has_finished(pod) || !pod::is_on_host_network(pod) {
        return None;
    }
    pod.metadata.uid.clone()
}

fn object_ports(uid: Option<&str>, ports: BTreeSet<(Port, Reach, Families)>) -> Option<ObjectPorts> {
    if ports.is_empty() {
        return None;
    }

    Some(ObjectPorts {
        uid: uid.unwrap_or_default().to_string(),
        ports,
    })
}

fn local_service(slice: &EndpointSlice, node: &str) -> Option<Box<str>> {
    let is_local =
        endpoint_slice::endpoints(slice).any(|endpoint| endpoint.is_usable() && endpoint.node == Some(node));
    if !is_local {
        return None;
    }
    endpoint_slice::service(slice).map(Into::into)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tcp(number: u16) -> Port {
        Port(number, Protocol::Tcp)
    }

    #[test]
    fn a_service_that_exceeds_the_limit_claims_only_what_it_holds() {
        let mut view = View::default();
        for (name, created, ports) in [
            ("many", 1, 1..=u16::MAX),
            ("few", 2, 80..=81),
            ("node-ports", 3, 30_000..=30_100),
            ("gateway", 4, 11_000..=11_000),
            ("plex", 5, 32_400..=32_400),
        ] {
            let request = Request {
                created,
                ports: ports.map(tcp).collect(),
                families: Families::Both,
                is_local: false,
                is_unconfined: false,
                placement: Placement::default(),
            };
            view.requests.set(ObjectKey::new("a", name), Some(request));
        }

        let published_grants = Grants::from([("a/many".to_string(), Grant::new([tcp(22)].into(), None))]);
        let claims = view.load_balancer_claims(
            &LocalNode::of(&Node::default()),
            &Ledger::default(),
            &published_grants,
        );

        let ports: Vec<Vec<Port>> = claims
            .into_iter()
            .map(|claim| Vec::from_iter(claim.ports))
            .collect();
        assert_eq!(
            ports,
            [
                vec![tcp(22)],
                vec![tcp(80), tcp(81)],
                vec![],
                vec![],
                vec![tcp(32_400)]
            ]
        );
    }

    fn is_claimed(address: Option<&str>, reason: &str) -> bool {
        let condition = serde_json::json!({
            "type": node_addresses::CONDITION,
            "status": "True",
            "reason": reason,
            "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        });
        let service = serde_json::json!({
            "spec": {"type": "LoadBalancer", "loadBalancerIP": address, "ports": [{"port": 80}]},
            "status": {"conditions": [condition]},
        });
        request(&serde_json::from_value(service).unwrap()).is_some()
    }

    #[test]
    fn a_service_that_drops_its_requested_address_waits_for_the_controller() {
        assert!(is_claimed(Some("10.0.0.1"), "RequestedAddress"));
        assert!(!is_claimed(None, "RequestedAddress"));
        assert!(is_claimed(None, "Assigned"));
    }
}

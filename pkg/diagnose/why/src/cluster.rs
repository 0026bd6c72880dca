//! The API objects and proxy settings that determine the expected path of a connection.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Event, Namespace, Node, NodeCondition, ObjectReference, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use svcnet_api::read::{endpoint_slice, node, pod, service};
use svcnet_api::types::{ObjectKey, Pod, PodCidr};
use svcnet_api::wellknown::{CONDITION_POD_NETWORK, DEFAULT_CLUSTER_DOMAIN, REASON_PEERS_SILENT};
use svcnet_cni::ipam::is_used_up;
use svcnet_proxy::inspect::OnNode;
use svcnet_readiness::{REASON_ADDRESS_TAKEN, REASON_NODES_UNREACHABLE};

use crate::workload::{Controller, Workload, bare_kind, group_of, qualified_kind};

/// The grace period added to a Lease's duration, to allow for clock skew.
const LEASE_GRACE_SECONDS: i64 = 10;
/// The default duration of a Lease.
const LEASE_SECONDS: i32 = 40;
/// The maximum length of a chain of owners, which may be a cycle.
const OWNERS_MAX: usize = 8;

#[derive(Debug, Clone)]
pub struct Cluster {
    pub services: Vec<Arc<Service>>,
    pub slices: Vec<Arc<EndpointSlice>>,
    pub pods: Vec<Pod>,
    pub nodes: Vec<Node>,
    /// The namespaces, which are needed for their labels.
    pub namespaces: Vec<Namespace>,
    pub policies: Vec<NetworkPolicy>,
    pub leases: Vec<Lease>,
    /// The workloads that create pods. Like claims and Events, they are read only for namespaces that have a
    /// Service without endpoints.
    pub workloads: Vec<Workload>,
    /// The phase of each PersistentVolumeClaim, if known.
    pub claims: Option<BTreeMap<ObjectKey, String>>,
    /// The Events, newest first.
    pub events: Vec<Event>,
    /// The announcing node of each LoadBalancer Service, by `namespace/service`.
    pub announcers: BTreeMap<String, String>,
    /// LoadBalancer addresses that no node may announce, and why, by `namespace/service`.
    pub unannounced: BTreeMap<String, (IpAddr, String)>,
    /// Why Services have no LoadBalancer address: cause and remedy, by `namespace/service`.
    pub unassigned: BTreeMap<String, (String, String)>,
    /// The settings of the proxies. All nodes have the same, apart from their own addresses.
    pub proxy: svcnet_proxy::Config,
    /// The cluster domain.
    pub domain: String,
    /// When the objects were read.
    pub now: Timestamp,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            services: Vec::new(),
            slices: Vec::new(),
            pods: Vec::new(),
            nodes: Vec::new(),
            namespaces: Vec::new(),
            policies: Vec::new(),
            leases: Vec::new(),
            workloads: Vec::new(),
            claims: None,
            events: Vec::new(),
            announcers: BTreeMap::new(),
            unannounced: BTreeMap::new(),
            unassigned: BTreeMap::new(),
            proxy: svcnet_proxy::Config::default(),
            domain: DEFAULT_CLUSTER_DOMAIN.to_string(),
            now: Timestamp::UNIX_EPOCH,
        }
    }
}

/// `namespace/name` of an object.
pub(crate) fn key(metadata: &ObjectMeta) -> String {
    format!("{}/{}", namespace(metadata), name(metadata))
}

pub(crate) fn name(metadata: &ObjectMeta) -> &str {
    metadata.name.as_deref().unwrap_or_default()
}

pub(crate) fn namespace(metadata: &ObjectMeta) -> &str {
    metadata.namespace.as_deref().unwrap_or_default()
}

fn is(metadata: &ObjectMeta, of_namespace: &str, called: &str) -> bool {
    name(metadata) == called && namespace(metadata) == of_namespace
}

impl Cluster {
    /// The proxy of a node, or of an unknown one.
    pub fn proxy_on<'a>(&'a self, node: Option<&'a str>) -> OnNode<'a> {
        let name = node.unwrap_or_default();
        OnNode {
            name,
            config: &self.proxy,
            node: self.node(name),
        }
    }

    pub fn service(&self, namespace: &str, name: &str) -> Option<&Service> {
        let mut services = self.services.iter().map(AsRef::as_ref);
        services.find(|service: &&Service| is(&service.metadata, namespace, name))
    }

    pub(crate) fn slices_of<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a EndpointSlice> {
        let (of_namespace, called) = (namespace(&service.metadata), name(&service.metadata));
        let slices = self.slices.iter().map(AsRef::as_ref);
        slices.filter(move |slice: &&EndpointSlice| {
            namespace(&slice.metadata) == of_namespace && endpoint_slice::service(slice) == Some(called)
        })
    }

    /// The Services that select pods but have no ready endpoint.
    pub fn without_endpoints(&self) -> Vec<&Service> {
        let slices = self.slices.iter().map(AsRef::as_ref);
        let filled = slices.filter(|slice| endpoint_slice::endpoints(slice).any(|endpoint| endpoint.ready));
        let served: HashSet<(&str, &str)> = filled
            .filter_map(|slice: &EndpointSlice| {
                Some((namespace(&slice.metadata), endpoint_slice::service(slice)?))
            })
            .collect();
        let services = self.services.iter().map(AsRef::as_ref);
        let is_served =
            |service: &Service| served.contains(&(namespace(&service.metadata), name(&service.metadata)));
        services
            .filter(|service| {
                service::selector(service).is_some() && !is_served(service) && !is_replaced(service)
            })
            .collect()
    }

    /// The reason and message of each Event about an object, newest first. `kind` is qualified.
    pub(crate) fn events<'a>(
        &'a self,
        kind: &'a str,
        namespace: &'a str,
        name: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a str)> {
        let is_about = move |event: &&Event| {
            let object = &event.involved_object;
            is_of_kind(object, kind)
                && object.name.as_deref() == Some(name)
                && object.namespace.as_deref() == Some(namespace)
        };
        let events = self.events.iter().filter(is_about);
        events.map(|event| {
            let text = |text: &'a Option<String>| text.as_deref().unwrap_or_default();
            (text(&event.reason), text(&event.message))
        })
    }

    /// The object that a user created to run a pod, such as the Deployment of its ReplicaSet.
    pub(crate) fn creator(&self, pod: &Pod) -> Option<Controller> {
        self.owners(namespace(&pod.metadata), Controller::qualified(&pod.metadata))
            .pop()
    }

    /// An object's controller, the controller of that, and so on, as far as they were read.
    pub(crate) fn owners(&self, of_namespace: &str, direct: Option<Controller>) -> Vec<Controller> {
        let chain = std::iter::successors(direct, |owner| {
            self.workload(of_namespace, owner)?.controller.clone()
        });
        chain.take(OWNERS_MAX).collect()
    }

    pub(crate) fn workload(&self, of_namespace: &str, named: &Controller) -> Option<&Workload> {
        let mut workloads = self.workloads.iter();
        workloads.find(|workload| {
            (workload.kind, &*workload.name, &*workload.namespace)
                == (&*named.kind, &*named.name, of_namespace)
        })
    }

    pub fn pod(&self, namespace: &str, name: &str) -> Option<&Pod> {
        self.pods.iter().find(|pod| is(&pod.metadata, namespace, name))
    }

    /// The pod with this address. Pods on the host network are excluded, because they share the node's
    /// address.
    pub fn pod_at(&self, address: IpAddr) -> Option<&Pod> {
        self.pods
            .iter()
            .filter(|pod| !pod::is_on_host_network(pod))
            .find(|pod| pod::addresses(pod).contains(&address))
    }

    pub fn node(&self, called: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| name(&node.metadata) == called)
    }

    pub fn node_at(&self, address: IpAddr) -> Option<&Node> {
        self.nodes
            .iter()
            .find(|node| node::addresses(node).any(|ip| ip == address))
    }

    pub fn is_of_pods(&self, address: IpAddr) -> bool {
        contains(&self.proxy.cluster_cidrs, address)
    }

    pub fn is_of_services(&self, address: IpAddr) -> bool {
        contains(&self.proxy.service_cidrs, address)
    }

    /// Why a node is considered down.
    pub fn node_down(&self, called: &str) -> Option<String> {
        let Some(node) = self.node(called) else {
            return Some("the Node does not exist".to_string());
        };
        // Such a node is up: see `pod_network_fault` for the reason.
        let network = node::condition(node, CONDITION_POD_NETWORK);
        let lives = |ready: &&NodeCondition| {
            ready.status == "False" && network.is_some_and(|network| network.message == ready.message)
        };
        if let Some(ready) = node::ready(node).filter(|ready| ready.status != "True" && !lives(ready)) {
            let why = ready.message.as_deref().filter(|text| !text.is_empty());
            let why = why.or(ready.reason.as_deref()).unwrap_or("no reason given");
            return Some(format!("its Ready condition is {}: {why}", ready.status));
        }
        self.lease_stale(called)
    }

    /// Why other nodes cannot reach a node, according to its condition.
    pub fn pod_network_fault(&self, called: &str) -> Option<String> {
        let network = node::condition(self.node(called)?, CONDITION_POD_NETWORK)?;
        let reasons = [
            REASON_NODES_UNREACHABLE,
            REASON_PEERS_SILENT,
            REASON_ADDRESS_TAKEN,
        ];
        let cut_off = reasons.contains(&network.reason.as_deref()?);
        (network.status == "False" && cut_off).then(|| network.message.clone().unwrap_or_default())
    }

    /// Why a node cannot reach another one, according to its condition.
    pub fn cut_off_from(&self, called: &str, other: &str) -> Option<String> {
        let why = self.pod_network_fault(called)?;
        let words = || why.split(|c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '.');
        let is_named = |node: &Node| {
            let node = name(&node.metadata);
            node != called && words().any(|word| word == node)
        };
        // A message that mentions no node applies to all nodes.
        let concerns = !self.nodes.iter().any(is_named) || words().any(|word| word == other);
        concerns.then_some(why)
    }

    /// The pod CIDR of a node, if it has no free addresses.
    pub(crate) fn exhausted_pod_cidr(&self, called: &str) -> Option<PodCidr> {
        let pods = self.pods.iter().filter(|pod| pod::node_name(pod) == Some(called));
        let taken: HashSet<IpAddr> = pods.flat_map(pod::addresses).collect();
        let mut networks = node::pod_cidrs(self.node(called)?).into_iter();
        networks.find(|network| is_used_up(*network, |address| taken.contains(&address)))
    }

    fn lease_stale(&self, called: &str) -> Option<String> {
        let lease = self.leases.iter().find(|lease| name(&lease.metadata) == called)?;
        let spec = lease.spec.as_ref()?;
        let renewed = spec.renew_time.as_ref()?.0;
        let age = self.now.duration_since(renewed).as_secs();
        let lasts = i64::from(spec.lease_duration_seconds.unwrap_or(LEASE_SECONDS));
        (age > lasts + LEASE_GRACE_SECONDS).then(|| {
            format!(
                "its agent last renewed the node's Lease {age} s ago, and the Lease duration is {lasts} s"
            )
        })
    }
}

fn contains(nets: &[IpNet], address: IpAddr) -> bool {
    nets.iter().any(|net| net.contains(&address))
}

/// The addresses in the status of a LoadBalancer Service, whether they come from a pool or belong to nodes.
pub fn published_addresses(service: &Service) -> impl Iterator<Item = IpAddr> {
    let entries = match service::is_load_balancer(service) {
        true => service::load_balancer_ingress(service),
        false => &[],
    };
    entries.iter().filter_map(|entry| entry.ip.as_ref()?.parse().ok())
}

/// Whether a Service belongs to an upstream component that runs no pods, because svcnet replaces it.
pub fn is_replaced(service: &Service) -> bool {
    let annotations = service.metadata.annotations.as_ref();
    annotations.is_some_and(|all| all.contains_key("svcnet.io/replaced-by"))
}

/// The API version of a reference is optional.
fn is_of_kind(object: &ObjectReference, qualified: &str) -> bool {
    let kind = object.kind.as_deref().unwrap_or_default();
    match object.api_version.as_deref() {
        None | Some("") => kind == bare_kind(qualified),
        Some(version) => qualified_kind(group_of(version), kind) == qualified,
    }
}

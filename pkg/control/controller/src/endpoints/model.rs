//! Services, Pods, Endpoints and EndpointSlices, reduced to the fields that matter for endpoints.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use svcnet_model::read::{pod, service};
use svcnet_model::types::{self, Protocol};
use svcnet_runtime::interned::{Internable, Pool};
use svcnet_runtime::{Interned, SharedLabels};

pub(super) use crate::family::Family;

pub(super) const MANAGER_SELECTED: &str = "endpointslice-controller.k8s.io";
pub(super) const MANAGER_MIRRORED: &str = "endpointslicemirroring-controller.k8s.io";
pub(super) const LABEL_HEADLESS: &str = "service.kubernetes.io/headless";
pub(super) const LABEL_SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Label of Endpoints that were created from a selector (KEP-4974).
pub(super) const LABEL_ENDPOINTS_MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
pub(super) const ENDPOINTS_MANAGER: &str = "endpoint-controller";
pub(super) const ANNOTATION_TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";
pub(super) const ANNOTATION_OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
pub(super) const ANNOTATION_LEADER: &str = "control-plane.alpha.kubernetes.io/leader";

const ANNOTATION_TOPOLOGY_MODE: &str = "service.kubernetes.io/topology-mode";
/// Deprecated alias of the annotation.
const ANNOTATION_TOPOLOGY_HINTS: &str = "service.kubernetes.io/topology-aware-hints";

/// The reason of a pod's Ready condition from the start of its node's shutdown (`svcnet_cleanup::terminate_pods`).
const REASON_NODE_SHUTDOWN: &str = "NodeShutdown";

pub(super) type Labels = BTreeMap<String, String>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TargetPort {
    Number(i32),
    /// The name of a container port.
    Name(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServicePort {
    pub(super) name: String,
    pub(super) protocol: Protocol,
    pub(super) app_protocol: Option<String>,
    pub(super) target: TargetPort,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) labels: Labels,
    pub(super) created: Option<Timestamp>,
    /// Always empty for ExternalName Services.
    pub(super) selector: Labels,
    pub(super) external: bool,
    pub(super) headless: bool,
    pub(super) publish_not_ready: bool,
    pub(super) distribution: Distribution,
    pub(super) families: Vec<Family>,
    pub(super) ports: Vec<ServicePort>,
}

/// Which clients an endpoint is for: `trafficDistribution`, or the legacy annotation, which takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Distribution {
    /// All clients. Also for unknown values.
    Even,
    /// `PreferSameZone`, or its deprecated alias `PreferClose`.
    SameZone,
    /// `PreferSameNode`: clients on the same node, or in the same zone if their node has no endpoint.
    SameNode,
    /// The annotation `topology-mode`, see [`topology`](super::topology).
    TopologyAware,
}

impl Distribution {
    fn parse(text: Option<&str>, annotations: Option<&Labels>) -> Self {
        let mode = annotations.and_then(|all| {
            all.get(ANNOTATION_TOPOLOGY_MODE)
                .or_else(|| all.get(ANNOTATION_TOPOLOGY_HINTS))
        });
        if matches!(mode.map(String::as_str), Some("Auto" | "auto")) {
            return Self::TopologyAware;
        }

        match text {
            Some("PreferClose" | "PreferSameZone") => Self::SameZone,
            Some("PreferSameNode") => Self::SameNode,
            _ => Self::Even,
        }
    }

    /// Returns the hints of an endpoint. Clients ignore the hints of endpoints that are not ready.
    pub(super) fn hints(self, ready: bool, node: Option<&str>, zone: Option<&str>) -> Hints {
        let mut hints = Hints::default();
        if !ready {
            return hints;
        }

        if matches!(self, Self::SameZone | Self::SameNode)
            && let Some(zone) = zone
        {
            hints.zones = vec![zone.to_string()];
        }
        if self == Self::SameNode
            && let Some(node) = node
        {
            hints.nodes = vec![node.to_string()];
        }
        hints
    }
}

/// The clients that should use an endpoint. Empty lists mean all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Hints {
    pub(super) zones: Vec<String>,
    pub(super) nodes: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PodPort {
    name: String,
    protocol: Protocol,
    number: i32,
}

/// The named ports of a pod, which are the same in all pods of a workload.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PodPorts(Vec<PodPort>);

/// `spec.hostname` and `spec.subdomain` of a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DnsName {
    pub(super) hostname: String,
    pub(super) subdomain: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Pod {
    pub(super) target: Interned<Target>,
    pub(super) labels: SharedLabels,
    pub(super) node: Option<String>,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) ready: bool,
    /// When `ready` last changed.
    pub(super) ready_since: Option<Timestamp>,
    pub(super) terminating: bool,
    /// Whether it is still ready, but its node is shutting down.
    pub(super) departing: bool,
    /// Boxed, because few pods have one.
    pub(super) dns_name: Option<Box<DnsName>>,
    ports: Interned<PodPorts>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Port {
    pub(super) name: String,
    pub(super) number: i32,
    pub(super) protocol: Protocol,
    pub(super) app_protocol: Option<String>,
}

/// The object that an address belongs to, nearly always a pod.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Target {
    pub(super) kind: Cow<'static, str>,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) address: IpAddr,
    pub(super) ready: bool,
    /// Absent in mirrored slices, as is `terminating`.
    pub(super) serving: Option<bool>,
    pub(super) terminating: Option<bool>,
    pub(super) hostname: Option<String>,
    pub(super) node: Option<String>,
    pub(super) zone: Option<String>,
    pub(super) hints: Hints,
    pub(super) target: Option<Interned<Target>>,
}

/// Identifies an endpoint across its states.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EndpointId {
    address: IpAddr,
    target: Option<Interned<Target>>,
    hostname: Option<String>,
}

impl Endpoint {
    pub(super) fn id(&self) -> EndpointId {
        EndpointId {
            address: self.address,
            target: self.target.clone(),
            hostname: self.hostname.clone(),
        }
    }
}

/// An EndpointSlice without its name and version.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Slice {
    pub(super) family: Family,
    pub(super) ports: Vec<Port>,
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) labels: Labels,
    /// The annotations, except the trigger time, which alone does not justify a write.
    pub(super) annotations: Labels,
    pub(super) owner: Option<OwnerReference>,
    pub(super) foreign: ForeignMetadata,
}

/// A slice with the name of its Service.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ServiceSlice {
    pub(super) service: String,
    pub(super) slice: Slice,
}

/// The metadata that other clients wrote, and that an update must keep.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ForeignMetadata {
    pub(super) owners: Vec<OwnerReference>,
    pub(super) finalizers: Vec<String>,
    /// The annotation of `kubectl apply`, which is not mirrored like the others.
    pub(super) last_applied: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) ip: IpAddr,
    pub(super) hostname: Option<String>,
    pub(super) node: Option<String>,
    pub(super) target: Option<Interned<Target>>,
}

/// Addresses that all serve the same ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Subset {
    pub(super) ready: Vec<Address>,
    pub(super) not_ready: Vec<Address>,
    pub(super) ports: Vec<Port>,
}

/// An Endpoints object without its name and version.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Endpoints {
    pub(super) subsets: Vec<Subset>,
    pub(super) labels: Labels,
    pub(super) annotations: Labels,
    pub(super) foreign: ForeignMetadata,
}

impl Internable for Target {
    fn pool() -> &'static Pool<Self> {
        static POOL: Pool<Target> = Pool::empty();
        &POOL
    }
}

impl Internable for PodPorts {
    fn pool() -> &'static Pool<Self> {
        static POOL: Pool<PodPorts> = Pool::empty();
        &POOL
    }
}

/// Collects without spare capacity, for lists that are kept.
pub(super) fn collect_exactly<T>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut list = Vec::from_iter(items);
    list.shrink_to_fit();
    list
}

impl Service {
    pub(super) fn from_object(object: &core::Service) -> Self {
        Self {
            name: object.metadata.name.clone().unwrap_or_default(),
            uid: object.metadata.uid.clone().unwrap_or_default(),
            labels: object.metadata.labels.clone().unwrap_or_default(),
            created: object.metadata.creation_timestamp.as_ref().map(|time| time.0),
            selector: service::selector(object).cloned().unwrap_or_default(),
            external: service::external_name(object).is_some(),
            headless: service::is_headless(object),
            publish_not_ready: service::publishes_not_ready(object),
            distribution: Distribution::parse(
                service::traffic_distribution(object),
                object.metadata.annotations.as_ref(),
            ),
            families: service::families(object),
            ports: collect_exactly(service::ports(object).map(ServicePort::new)),
        }
    }

    pub(super) fn selects(&self, labels: &Labels) -> bool {
        !self.selector.is_empty()
            && self
                .selector
                .iter()
                .all(|(key, value)| labels.get(key) == Some(value))
    }
}

impl ServicePort {
    fn new(port: service::ServicePort<'_>) -> Self {
        Self {
            name: port.name.to_string(),
            protocol: port.protocol,
            app_protocol: port.app_protocol.map(str::to_string),
            target: match port.target {
                service::TargetPort::Number(number) => TargetPort::Number(number.into()),
                service::TargetPort::Name(name) => TargetPort::Name(name.to_string()),
            },
        }
    }

    /// The port of a pod that serves this one. `None` if the pod has no port of that name.
    pub(super) fn resolve(&self, pod: &Pod) -> Option<Port> {
        let number = match &self.target {
            TargetPort::Number(number) => *number,
            TargetPort::Name(name) => {
                pod.ports
                    .0
                    .iter()
                    .find(|port| port.name == *name && port.protocol == self.protocol)?
                    .number
            }
        };

        Some(Port {
            name: self.name.clone(),
            number,
            protocol: self.protocol,
            app_protocol: self.app_protocol.clone(),
        })
    }
}

impl Pod {
    pub(super) fn from_object(object: &types::Pod) -> Self {
        let meta = &object.metadata;
        let ready = pod::ready(object);
        let dns_name = pod::hostname_and_subdomain(object).map(|(hostname, subdomain)| {
            Box::new(DnsName {
                hostname: hostname.to_string(),
                subdomain: subdomain.to_string(),
            })
        });

        // Unnamed ports are omitted, because ports are only looked up by name.
        let ports = pod::ports(object).filter_map(|port| {
            Some(PodPort {
                name: port.name?.to_string(),
                protocol: port.protocol,
                number: port.number.into(),
            })
        });

        let target = Target {
            kind: Cow::Borrowed("Pod"),
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
            uid: meta.uid.clone().unwrap_or_default(),
        };

        Self {
            target: Interned::of(&target),
            labels: SharedLabels::new(meta.labels.as_ref()),
            node: pod::node_name(object).map(str::to_string),
            addresses: collect_exactly(pod::addresses(object)),
            ready: pod::is_ready(object),
            ready_since: ready
                .and_then(|condition| condition.last_transition_time.as_ref())
                .map(|time| time.0),
            terminating: meta.deletion_timestamp.is_some(),
            departing: pod::is_ready(object)
                && ready.is_some_and(|ready| ready.reason.as_deref() == Some(REASON_NODE_SHUTDOWN)),
            dns_name,
            ports: Interned::of(&PodPorts(ports.collect())),
        }
    }

    pub(super) fn address(&self, family: Family) -> Option<IpAddr> {
        self.addresses
            .iter()
            .copied()
            .find(|address| Family::of(*address) == family)
    }

    /// The pod's hostname, if the Service is its subdomain.
    pub(super) fn hostname_in(&self, service: &Service) -> Option<String> {
        let DnsName { hostname, subdomain } = self.dns_name.as_deref()?;
        if *subdomain != service.name {
            return None;
        }
        Some(hostname.clone())
    }
}

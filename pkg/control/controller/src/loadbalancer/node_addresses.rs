//! Publishes the nodes' addresses in the status of LoadBalancer Services that use them. The agents decide
//! which ports are free ([`svcnet_model::node_addresses`]).
//!
//! The addresses have `ipMode: Proxy`, so that no other node intercepts them: in IPVS mode, it would have to
//! assign them to itself.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service};
use kube::Api;
use serde_json::{Value, json};
use svcnet_model::metallb::CONDITION_ADDRESS;
use svcnet_model::node_addresses::{
    self, CONDITION, CONDITION_LABELS, Grants, LABEL_ENABLE, NodeTraits, Placement, Port, REASON_CONFINED,
    SERVICES_MAX,
};
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::{node, service};
use svcnet_model::types::{Family, ObjectKey, legacy};
use svcnet_runtime::controller::{Controller, Events, Mark, Writer, changes};
use svcnet_runtime::events::reference;
use svcnet_runtime::{Change, Index, Informers, Scope};
use svcnet_text::terminal::printable;

use super::NodeDefault;
use super::service::ANNOTATION_POOL;
use crate::requests::{condition, patch_status};
use crate::versioned_index::{Version, VersionedIndex};

pub(crate) const NAME: &str = "node-addresses";
/// The number of nodes whose refusals a message lists.
const LISTED_MAX: usize = 3;
/// The maximum length of one node's refusal in a message. The node supplies that text.
const REFUSAL_CHARS_MAX: usize = 200;
const MESSAGE_PENDING: &str = "waiting for a ready node to check the ports";
const MESSAGE_LABELS_IGNORED: &str = "stays on all nodes, because it predates the support for the label \
                                      svccontroller.k3s.cattle.io/enablelb: recreate it, or change that \
                                      label on a node";

pub(crate) enum Event {
    Service(Change<Service>),
    Node(Change<Node>),
}

pub(crate) struct NodeAddressController {
    node_default: NodeDefault,
    services: VersionedIndex<ServiceState>,
    /// The ready nodes that have grants.
    nodes: Index<NodeState>,
    /// The addresses and labels of all nodes.
    traits: Index<NodeTraits>,
    /// Whether the labels have changed since the start. Until then, they may be ones that an earlier release
    /// ignored, and an upgrade must not withdraw running Services from nodes.
    are_labels_edited: bool,
}

/// A Service that requests the nodes' addresses, or still has them.
#[derive(Debug, Clone, PartialEq)]
struct ServiceState {
    /// `None` if it no longer requests them.
    request: Option<Request>,
    status: Status,
}

#[derive(Debug, Clone, PartialEq)]
struct Request {
    ports: BTreeSet<Port>,
    families: Vec<Family>,
    placement: Placement,
}

/// What k3s's node labels mean for a Service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LabelEffect {
    Applied,
    Ignored,
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Status {
    addresses: Vec<IpAddr>,
    /// The message of the condition; `None` without one.
    message: Option<String>,
    /// `None` while no node has the label.
    labels: Option<LabelEffect>,
    /// Whether the condition has [`REASON_CONFINED`].
    is_confined: bool,
}

/// The nodes' decisions about the ports of a Service.
#[derive(Debug)]
enum Assignment {
    /// No node has granted or refused the ports yet.
    Pending,
    /// No node has granted the ports. The text lists the nodes' reasons.
    Refused(String),
    /// Some nodes have granted the ports. `refusals` lists the reasons of the others.
    Assigned {
        addresses: Vec<IpAddr>,
        refusals: String,
    },
}

impl Assignment {
    fn into_status(self, labels: Option<LabelEffect>) -> Status {
        let (addresses, message) = match self {
            Self::Pending => (Vec::new(), MESSAGE_PENDING.to_string()),
            Self::Refused(refusals) => (Vec::new(), refusals),
            Self::Assigned { addresses, refusals } => (addresses, refusals),
        };
        Status {
            addresses,
            message: Some(message),
            labels,
            is_confined: false,
        }
    }
}

/// The ports that a ready node has granted to Services.
#[derive(Debug, PartialEq)]
struct NodeState {
    grants: Grants,
}

#[derive(Debug)]
pub(crate) struct Plan {
    service: ObjectKey,
    version: Version,
    status: Status,
    /// The nodes' reasons, if all have refused the ports. They are reported in an Event.
    failure: Option<String>,
    /// Whether an Event reports that the Service ignores the labels.
    starts_ignoring_labels: bool,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "publish {:?}", self.status.addresses)
    }
}

impl NodeAddressController {
    pub(crate) fn new(node_default: NodeDefault) -> Self {
        Self {
            node_default,
            services: VersionedIndex::default(),
            nodes: Index::default(),
            traits: Index::default(),
            are_labels_edited: false,
        }
    }

    /// Applies a change, and returns whether the addresses or labels of a node have changed.
    fn observe_traits(&mut self, change: Change<Node>) -> bool {
        let updates = self.traits.take(change, |node| Some(NodeTraits::of(node)));
        for update in &updates {
            if let Some(old) = &update.old
                && let Some(new) = self.traits.get(&update.key)
                && (old.is_enabled != new.is_enabled || old.pool != new.pool)
            {
                self.are_labels_edited = true;
            }
        }

        // Any label that appears later is new.
        if !self.are_labels_edited && self.traits.is_synced() && !self.has_labels() {
            self.are_labels_edited = true;
        }
        !updates.is_empty()
    }

    fn has_labels(&self) -> bool {
        self.traits.iter().any(|(_, node)| node.is_enabled.is_some())
    }

    /// The nodes that a Service would use without the labels.
    fn candidates<'a>(&'a self, placement: &'a Placement) -> impl Iterator<Item = &'a NodeTraits> {
        let all = self.traits.iter().map(|(_, node)| node);
        all.filter(|node| placement.matches_address(node))
    }

    fn label_effect(&self, placement: &Placement, status: &Status) -> Option<LabelEffect> {
        if !self.has_labels() {
            return None;
        }

        // Earlier releases did not serve a `loadBalancerIP` on a node.
        let is_old = status.message.is_some() && !placement.needs_labels && placement.address.is_none();
        let loses_nodes = self
            .candidates(placement)
            .any(|node| !placement.matches_labels(node));
        if is_old && loses_nodes && !self.are_labels_edited {
            Some(LabelEffect::Ignored)
        } else {
            Some(LabelEffect::Applied)
        }
    }

    fn desired(&self, service: &ObjectKey, request: &Request) -> Assignment {
        let placement = &request.placement;
        if placement.needs_labels && !self.candidates(placement).any(|node| placement.admits(node)) {
            return Assignment::Refused(format!(
                "the node labels exclude it: set {LABEL_ENABLE}=true on a node, and the Service's lbpool \
                 label if it has one"
            ));
        }

        let name = service.to_string();
        let mut addresses = Vec::new();
        let mut refusals = Vec::new();

        for (key, node) in self.nodes.iter() {
            let Some(traits) = self.traits.get(key).filter(|traits| placement.admits(traits)) else {
                continue;
            };

            let Some(grant) = node.grants.get(&name) else {
                if node.grants.len() >= SERVICES_MAX {
                    refusals.push(format!(
                        "{}: a node forwards the ports of at most {SERVICES_MAX} Services",
                        key.name
                    ));
                }
                continue;
            };

            match &grant.refusal {
                Some(reason) => {
                    let reason: String = reason.chars().take(REFUSAL_CHARS_MAX).collect();
                    refusals.push(format!("{}: {}", key.name, printable(&reason)));
                }
                None if grant.ports.is_superset(&request.ports) => {
                    addresses.extend(traits.addresses.iter().filter(|ip| request.accepts(**ip)));
                }
                // The node has not seen the latest ports yet.
                None => {}
            }
        }

        let more = refusals.len().saturating_sub(LISTED_MAX);
        refusals.truncate(LISTED_MAX);
        if more > 0 {
            refusals.push(format!("{more} more nodes"));
        }

        if !addresses.is_empty() {
            Assignment::Assigned {
                addresses,
                refusals: refusals.join("; "),
            }
        } else if refusals.is_empty() {
            Assignment::Pending
        } else {
            Assignment::Refused(refusals.join("; "))
        }
    }
}

impl Request {
    fn accepts(&self, address: IpAddr) -> bool {
        self.families.contains(&Family::of(address))
            && self
                .placement
                .address
                .is_none_or(|requested| requested == address)
    }
}

impl ServiceState {
    fn of(object: &Service, node_default: NodeDefault) -> Option<Self> {
        // The controller of the pools passes on the Services whose `loadBalancerIP` a node has.
        let placement = Placement::of(object);
        let is_passed_on = placement.address.is_some() && node_addresses::is_in_use(object);
        let request = if is_passed_on || node_default.is_requested(object) {
            Some(Request {
                ports: node_addresses::ports(object),
                families: service::cluster_ips(object).map(Family::of).collect(),
                placement,
            })
        } else {
            None
        };

        let message = service::condition(object, CONDITION).map(|condition| condition.message.clone());
        if request.is_none() && message.is_none() {
            return None;
        }

        let addresses = service::load_balancer_ingress(object)
            .iter()
            .filter_map(|ingress| legacy::address(ingress.ip.as_ref()?))
            .collect();
        let labels = service::condition(object, CONDITION_LABELS).map(|condition| {
            if ConditionStatus::True.matches(&condition.status) {
                LabelEffect::Applied
            } else {
                LabelEffect::Ignored
            }
        });

        let status = Status {
            addresses,
            message,
            labels,
            is_confined: service::condition(object, CONDITION)
                .is_some_and(|condition| condition.reason == REASON_CONFINED),
        };
        Some(Self { request, status })
    }
}

impl NodeState {
    fn of(object: &Node) -> Option<Self> {
        let grants = node_addresses::grants(object);
        if !node::is_ready(object) || grants.is_empty() {
            return None;
        }

        Some(Self { grants })
    }
}

/// The patch with which this controller takes over a Service. Unlabeled nodes wait for the first plan.
pub(super) fn pending_patch() -> Value {
    status_patch(&Status {
        is_confined: true,
        ..Assignment::Pending.into_status(Some(LabelEffect::Applied))
    })
}

fn status_patch(status: &Status) -> Value {
    let Status {
        addresses,
        message,
        labels,
        is_confined,
    } = status;
    let ingress: Value = if addresses.is_empty() {
        Value::Null
    } else {
        addresses
            .iter()
            .map(|ip| json!({"ip": ip, "ipMode": "Proxy"}))
            .collect()
    };

    let (value, reason) = if addresses.is_empty() {
        (ConditionStatus::False, "NoNode")
    } else {
        (ConditionStatus::True, "Assigned")
    };
    let reason = if *is_confined { REASON_CONFINED } else { reason };
    let own = match message {
        Some(message) => condition(CONDITION, value, Some(reason), Some(message)),
        None => delete_condition(CONDITION),
    };

    let labels = match labels {
        Some(LabelEffect::Applied) => {
            condition(CONDITION_LABELS, ConditionStatus::True, Some("Applied"), Some(""))
        }
        Some(LabelEffect::Ignored) => condition(
            CONDITION_LABELS,
            ConditionStatus::False,
            Some("Ignored"),
            Some(MESSAGE_LABELS_IGNORED),
        ),
        None => delete_condition(CONDITION_LABELS),
    };

    // The Service may have had an address from a pool, or have waited for one.
    json!({
        "metadata": {"annotations": {ANNOTATION_POOL: null}},
        "status": {
            "loadBalancer": {"ingress": ingress},
            "conditions": [own, labels, delete_condition(CONDITION_ADDRESS)],
        },
    })
}

/// The entry of a strategic merge patch that removes a condition.
fn delete_condition(type_: &str) -> Value {
    json!({"$patch": "delete", "type": type_})
}

impl Controller for NodeAddressController {
    type Key = ObjectKey;
    type Event = Event;
    type Plan = Plan;

    const NAME: &'static str = NAME;
    /// There is no periodic work.
    const PERIOD: Duration = Duration::from_secs(24 * 3600);

    fn watch(informers: &Informers) -> Events<Event> {
        Events::from_iter([
            changes(informers, Scope::default(), Event::Service),
            changes(informers, Scope::default(), Event::Node),
        ])
    }

    fn observe(&mut self, event: Event, mark: Mark<'_, ObjectKey>) {
        match event {
            Event::Service(change) => {
                let updates = self
                    .services
                    .take(change, |service| ServiceState::of(service, self.node_default));
                for update in updates {
                    mark(update.key);
                }
            }
            Event::Node(change) => {
                let are_traits_changed = self.observe_traits(change.clone());
                let updates = self.nodes.take(change, NodeState::of);
                if are_traits_changed || !updates.is_empty() {
                    for (key, _) in self.services.iter() {
                        mark(key.clone());
                    }
                }
            }
        }
    }

    fn is_synced(&self) -> bool {
        self.services.is_synced() && self.nodes.is_synced()
    }

    fn plan(&mut self, key: &ObjectKey) -> Option<Plan> {
        let (version, state) = self.services.get(key)?;

        // If no node has the requested address, the Service returns to the pools.
        let mut request = state.request.clone().filter(|request| {
            request.placement.address.is_none() || self.candidates(&request.placement).next().is_some()
        });
        let mut labels = None;
        if let Some(request) = &mut request {
            labels = self.label_effect(&request.placement, &state.status);
            request.placement.needs_labels = labels == Some(LabelEffect::Applied);
        }

        let is_confined = request
            .as_ref()
            .is_some_and(|request| request.placement.address.is_some());
        let assignment = request.map(|request| self.desired(key, &request));
        let failure = match &assignment {
            Some(Assignment::Refused(refusals)) => Some(refusals.clone()),
            _ => None,
        };

        let mut status = assignment
            .map(|assignment| assignment.into_status(labels))
            .unwrap_or_default();
        status.is_confined = is_confined;
        if status == state.status {
            return None;
        }

        Some(Plan {
            service: key.clone(),
            version: version.clone(),
            status,
            failure,
            starts_ignoring_labels: labels == Some(LabelEffect::Ignored) && labels != state.status.labels,
        })
    }

    async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
        let patch = plan.version.conditional(status_patch(&plan.status));
        let services: Api<Service> = Api::namespaced(writer.client.clone(), &plan.service.namespace);
        let stored = patch_status(&services, &plan.service.name, patch).await?;
        writer.stored(Event::Service, stored);

        let object_ref = reference::<Service>(&plan.service, plan.version.uid.as_str());
        if plan.starts_ignoring_labels {
            let message = format!("The Service {MESSAGE_LABELS_IGNORED}");
            writer
                .recorder
                .warning(object_ref.clone(), "AddressKept", message);
        }
        if let Some(message) = &plan.failure {
            writer.recorder.warning(
                object_ref,
                "AllocationFailed",
                format!("No node can serve the Service: {message}"),
            );
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests;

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
use svcnet_model::node_addresses::{self, CONDITION, Grants, Port, SERVICES_MAX};
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::{node, service};
use svcnet_model::types::{Family, ObjectKey, legacy};
use svcnet_runtime::controller::{Controller, Events, Mark, Writer, changes};
use svcnet_runtime::events::reference;
use svcnet_runtime::{Change, Index, Informers, Scope};
use svcnet_text::terminal::printable;

use crate::loadbalancer::{ANNOTATION_POOL, NodeDefault};
use crate::requests::{condition, patch_status};
use crate::versioned_index::{Version, VersionedIndex};

pub(crate) const NAME: &str = "node-addresses";
/// The number of nodes whose refusals a message lists.
const LISTED_MAX: usize = 3;
/// The maximum length of one node's refusal in a message. The node supplies that text.
const REFUSAL_CHARS_MAX: usize = 200;
const MESSAGE_PENDING: &str = "waiting for a ready node to check the ports";

pub(crate) enum Event {
    Service(Change<Service>),
    Node(Change<Node>),
}

pub(crate) struct NodeAddressController {
    node_default: NodeDefault,
    services: VersionedIndex<ServiceState>,
    /// The ready nodes that have grants.
    nodes: Index<NodeState>,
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
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Status {
    addresses: Vec<IpAddr>,
    /// The message of the condition; `None` without one.
    message: Option<String>,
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
    fn into_status(self) -> Status {
        let (addresses, message) = match self {
            Self::Pending => (Vec::new(), MESSAGE_PENDING.to_string()),
            Self::Refused(refusals) => (Vec::new(), refusals),
            Self::Assigned { addresses, refusals } => (addresses, refusals),
        };
        Status {
            addresses,
            message: Some(message),
        }
    }
}

/// The addresses of a ready node, and the ports that it has granted to Services.
#[derive(Debug, PartialEq)]
struct NodeState {
    addresses: Vec<IpAddr>,
    grants: Grants,
}

#[derive(Debug)]
pub(crate) struct Plan {
    service: ObjectKey,
    version: Version,
    status: Status,
    /// The nodes' reasons, if all have refused the ports. They are reported in an Event.
    failure: Option<String>,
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
        }
    }

    fn desired(&self, service: &ObjectKey, request: &Request) -> Assignment {
        let name = service.to_string();
        let mut addresses = Vec::new();
        let mut refusals = Vec::new();

        for (key, node) in self.nodes.iter() {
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
                    addresses.extend(
                        node.addresses
                            .iter()
                            .filter(|ip| request.families.contains(&Family::of(**ip))),
                    );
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

impl ServiceState {
    fn of(object: &Service, node_default: NodeDefault) -> Option<Self> {
        let request = if node_default.is_requested(object) {
            Some(Request {
                ports: node_addresses::ports(object),
                families: service::cluster_ips(object).map(Family::of).collect(),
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
        let status = Status { addresses, message };
        Some(Self { request, status })
    }
}

impl NodeState {
    fn of(object: &Node) -> Option<Self> {
        let grants = node_addresses::grants(object);
        if !node::is_ready(object) || grants.is_empty() {
            return None;
        }

        Some(Self {
            addresses: node::internal_ips(object).collect(),
            grants,
        })
    }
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
                let updates = self.nodes.take(change, NodeState::of);
                if !updates.is_empty() {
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
        let assignment = state.request.as_ref().map(|request| self.desired(key, request));
        let failure = match &assignment {
            Some(Assignment::Refused(refusals)) => Some(refusals.clone()),
            _ => None,
        };

        let status = assignment.map(Assignment::into_status).unwrap_or_default();
        if status == state.status {
            return None;
        }

        Some(Plan {
            service: key.clone(),
            version: version.clone(),
            status,
            failure,
        })
    }

    async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
        let Status { addresses, message } = &plan.status;
        let ingress: Value = if addresses.is_empty() {
            Value::Null
        } else {
            addresses
                .iter()
                .map(|ip| json!({"ip": ip, "ipMode": "Proxy"}))
                .collect()
        };

        let own = match message {
            Some(message) if addresses.is_empty() => {
                condition(CONDITION, ConditionStatus::False, Some("NoNode"), Some(message))
            }
            Some(message) => condition(CONDITION, ConditionStatus::True, Some("Assigned"), Some(message)),
            None => delete_condition(CONDITION),
        };

        // The Service may have had an address from a pool, or have waited for one.
        let patch = plan.version.conditional(json!({
            "metadata": {"annotations": {ANNOTATION_POOL: null}},
            "status": {
                "loadBalancer": {"ingress": ingress},
                "conditions": [own, delete_condition(CONDITION_ADDRESS)],
            },
        }));

        let services: Api<Service> = Api::namespaced(writer.client.clone(), &plan.service.namespace);
        let stored = patch_status(&services, &plan.service.name, patch).await?;
        writer.stored(Event::Service, stored);

        if let Some(message) = &plan.failure {
            let object_ref = reference::<Service>(&plan.service, plan.version.uid.as_str());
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
mod tests {
    use std::sync::Arc;

    use super::*;

    fn node(number: u8, ready: &str, grant: Value) -> Arc<Node> {
        let grants = json!({ "default/web": grant }).to_string();
        let addresses = [format!("10.0.0.{number}"), format!("fd00::{number}")];
        let object = json!({
            "metadata": {
                "name": format!("n{number}"),
                "annotations": {node_addresses::ANNOTATION_PORTS: grants},
            },
            "status": {
                "addresses": addresses.map(|address| json!({"type": "InternalIP", "address": address})),
                "conditions": [{"type": "Ready", "status": ready}],
            },
        });
        Arc::new(serde_json::from_value(object).unwrap())
    }

    #[test]
    fn only_ready_nodes_that_forward_all_ports_are_published() {
        let mut controller = NodeAddressController::new(NodeDefault::default());
        let nodes = vec![
            node(1, "True", json!({"ports": ["80/TCP"]})),
            node(2, "Unknown", json!({"ports": ["80/TCP"]})),
            node(3, "True", json!({"ports": ["81/TCP"]})),
            node(4, "True", json!({"refusal": "in use"})),
        ];
        controller.observe(Event::Node(Change::Reset(nodes)), &mut |_| {});

        let request = Request {
            ports: [Port(80, svcnet_model::types::Protocol::Tcp)].into(),
            families: vec![Family::V4],
        };
        let status = controller
            .desired(&ObjectKey::new("default", "web"), &request)
            .into_status();
        assert_eq!(status.addresses, [IpAddr::from([10, 0, 0, 1])]);
        assert_eq!(status.message.unwrap(), "n4: in use");
    }

    #[test]
    fn a_service_beyond_the_limit_of_a_node_gets_the_reason() {
        let grant = node_addresses::Grant::new(BTreeSet::new(), None);
        let mut controller = NodeAddressController::new(NodeDefault::default());
        let request = Request {
            ports: BTreeSet::new(),
            families: Vec::new(),
        };

        let full = "n1: a node forwards the ports of at most 400 Services";
        for (count, expected) in [(SERVICES_MAX - 1, MESSAGE_PENDING), (SERVICES_MAX, full)] {
            let node = NodeState {
                addresses: Vec::new(),
                grants: (0..count)
                    .map(|number| (format!("a/{number}"), grant.clone()))
                    .collect(),
            };
            controller.nodes.set(ObjectKey::new("", "n1"), Some(node));

            let status = controller
                .desired(&ObjectKey::new("a", "late"), &request)
                .into_status();
            assert_eq!(status.message.as_deref(), Some(expected));
        }
    }
}

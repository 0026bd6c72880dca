//! The Service `kube-system/lan-dns`, which gives the zone of `--lan-zone` a LoadBalancer address. Its
//! endpoints are the nodes that serve the zone.
//!
//! The Service is created once and never changed, so that users can request an address or a class.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use serde_json::{Value, json};
use svcnet_model::read::{endpoint_slice, node};
use svcnet_model::types::{Family, ObjectKey};
use svcnet_model::wellknown::{
    LABEL_MANAGED_BY, LABEL_SERVICE_NAME, LAN_ZONE_PORT, NAMESPACE_SYSTEM, ROLE_LAN_ZONE,
};
use svcnet_runtime::controller::{Controller, Events, Mark, Writer, changes};
use svcnet_runtime::{Change, Index, Informers, Scope, create};

use crate::pods::has_role;
use crate::requests::{ignore_not_found, patch};

const SERVICE: &str = "lan-dns";
/// The API's limit for one EndpointSlice.
const ENDPOINTS_MAX: usize = 1000;

/// An address of a node that serves the zone.
#[derive(Debug, Clone, PartialEq)]
struct Endpoint {
    ip: IpAddr,
    node: String,
    is_ready: bool,
}

pub(crate) enum Event {
    Node(Change<Node>),
    Service(Change<Service>),
    Slice(Change<EndpointSlice>),
}

#[derive(Default)]
pub(crate) struct LanZoneController {
    nodes: Index<Vec<Endpoint>>,
    /// The Service's uid.
    service: Index<String>,
    slices: Index<Vec<Endpoint>>,
}

#[derive(Debug)]
pub(crate) enum Plan {
    CreateService,
    WriteSlice {
        name: String,
        slice: Value,
        exists: bool,
    },
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CreateService => "create the Service",
            Self::WriteSlice { .. } => "write the EndpointSlice",
        })
    }
}

fn slice_key(family: Family) -> ObjectKey {
    ObjectKey::new(
        NAMESPACE_SYSTEM,
        format!("{SERVICE}-{}", family.as_str().to_lowercase()),
    )
}

fn ports(number: u16) -> [Value; 2] {
    ["UDP", "TCP"]
        .map(|protocol| json!({"name": protocol.to_lowercase(), "protocol": protocol, "port": number}))
}

fn endpoints_of_node(object: &Node) -> Option<Vec<Endpoint>> {
    if !has_role(object, ROLE_LAN_ZONE) {
        return None;
    }

    let name = object.metadata.name.as_ref()?;
    let is_ready = node::is_ready(object);
    Some(
        node::internal_ips(object)
            .map(|ip| Endpoint {
                ip,
                node: name.clone(),
                is_ready,
            })
            .collect(),
    )
}

fn endpoints_of_slice(slice: &EndpointSlice) -> Option<Vec<Endpoint>> {
    let is_own = slice.metadata.namespace.as_deref() == Some(NAMESPACE_SYSTEM)
        && endpoint_slice::service(slice) == Some(SERVICE);
    if !is_own {
        return None;
    }

    let endpoints = endpoint_slice::endpoints(slice)
        .filter_map(|endpoint| {
            Some(Endpoint {
                ip: endpoint.address()?,
                node: endpoint.node?.to_string(),
                is_ready: endpoint.ready,
            })
        })
        .collect();
    Some(endpoints)
}

fn uid_of_service(service: &Service) -> Option<String> {
    let meta = &service.metadata;
    if meta.name.as_deref() != Some(SERVICE) || meta.namespace.as_deref() != Some(NAMESPACE_SYSTEM) {
        return None;
    }
    meta.uid.clone()
}

/// The EndpointSlice of an address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Key(Family);

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.as_str())
    }
}

impl Controller for LanZoneController {
    type Key = Key;
    type Event = Event;
    type Plan = Plan;

    const NAME: &'static str = "lan-zone";
    /// There is no periodic work.
    const PERIOD: Duration = Duration::from_secs(24 * 3600);

    fn watch(informers: &Informers) -> Events<Event> {
        Events::from_iter([
            changes(informers, Scope::default(), Event::Node),
            changes(informers, Scope::default(), Event::Service),
            changes(informers, Scope::default(), Event::Slice),
        ])
    }

    fn observe(&mut self, event: Event, mark: Mark<'_, Key>) {
        let changes = match event {
            Event::Node(change) => self.nodes.take(change, endpoints_of_node).len(),
            Event::Service(change) => self.service.take(change, uid_of_service).len(),
            Event::Slice(change) => self.slices.take(change, endpoints_of_slice).len(),
        };

        if changes > 0 {
            mark(Key(Family::V4));
            mark(Key(Family::V6));
        }
    }

    fn is_synced(&self) -> bool {
        self.nodes.is_synced() && self.service.is_synced() && self.slices.is_synced()
    }

    fn plan(&mut self, &Key(family): &Key) -> Option<Plan> {
        let desired: Vec<Endpoint> = self
            .nodes
            .iter()
            .flat_map(|(_, endpoints)| endpoints)
            .filter(|endpoint| Family::of(endpoint.ip) == family)
            .take(ENDPOINTS_MAX)
            .cloned()
            .collect();

        let Some(uid) = self.service.get(&ObjectKey::new(NAMESPACE_SYSTEM, SERVICE)) else {
            if desired.is_empty() {
                return None;
            }
            return Some(Plan::CreateService);
        };

        let key = slice_key(family);
        let observed = self.slices.get(&key);
        if observed.map_or(&[][..], Vec::as_slice) == desired {
            return None;
        }

        let mut endpoints = Vec::new();
        for Endpoint { ip, node, is_ready } in &desired {
            endpoints.push(json!({"addresses": [ip], "nodeName": node, "conditions": {"ready": is_ready}}));
        }

        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {
                "namespace": key.namespace,
                "name": key.name,
                "labels": {LABEL_SERVICE_NAME: SERVICE, LABEL_MANAGED_BY: "lan-zone.svcnet.io"},
                "ownerReferences": [{"apiVersion": "v1", "kind": "Service", "name": SERVICE, "uid": uid}],
            },
            "addressType": family.as_str(),
            "ports": ports(LAN_ZONE_PORT),
            "endpoints": endpoints,
        });
        Some(Plan::WriteSlice {
            name: key.name,
            slice,
            exists: observed.is_some(),
        })
    }

    async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
        let created = match plan {
            Plan::CreateService => {
                let service = json!({
                    "apiVersion": "v1",
                    "kind": "Service",
                    "metadata": {"namespace": NAMESPACE_SYSTEM, "name": SERVICE},
                    "spec": {
                        "type": "LoadBalancer",
                        "ports": ports(53),
                        "ipFamilyPolicy": "PreferDualStack",
                        "externalTrafficPolicy": "Local",
                        "allocateLoadBalancerNodePorts": false,
                    },
                });
                create::<Service>(&writer.client, service).await.map(drop)
            }
            Plan::WriteSlice {
                slice, exists: false, ..
            } => create::<EndpointSlice>(&writer.client, slice).await.map(drop),
            Plan::WriteSlice { name, slice, .. } => {
                let slices: Api<EndpointSlice> = Api::namespaced(writer.client.clone(), NAMESPACE_SYSTEM);
                ignore_not_found(patch(&slices, &name, slice).await)
            }
        };

        match created {
            // The watch will report the object, which triggers a new plan.
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
            other => other,
        }
    }
}

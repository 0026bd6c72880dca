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
use svcnet_api::read::{endpoint_slice, node};
use svcnet_api::types::ObjectKey;
use svcnet_api::wellknown::{
    ANNOTATION_ROLES, LABEL_MANAGED_BY, LABEL_SERVICE_NAME, LAN_ZONE_PORT, NAMESPACE_SYSTEM, ROLE_LAN_ZONE,
};
use svcnet_runtime::controller::{Controller, Events, Mark, Writer, changes};
use svcnet_runtime::{Change, Index, Informers, Scope, create};

use crate::requests::{ignore_not_found, patch};

const SERVICE: &str = "lan-dns";
const FAMILIES: [&str; 2] = ["IPv4", "IPv6"];
/// The API's limit for one EndpointSlice.
const ENDPOINTS_MAX: usize = 1000;

/// An address, its node, and whether that is ready.
type Endpoint = (IpAddr, String, bool);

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
    /// The slice, and whether it exists.
    WriteSlice(Value, bool),
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CreateService => "create the Service",
            Self::WriteSlice(..) => "write the EndpointSlice",
        })
    }
}

fn slice_key(family: &str) -> ObjectKey {
    ObjectKey::new(NAMESPACE_SYSTEM, format!("{SERVICE}-{}", family.to_lowercase()))
}

fn ports(number: u16) -> [Value; 2] {
    ["UDP", "TCP"]
        .map(|protocol| json!({"name": protocol.to_lowercase(), "protocol": protocol, "port": number}))
}

fn endpoints_of_node(object: &Node) -> Option<Vec<Endpoint>> {
    let roles = object.metadata.annotations.as_ref()?.get(ANNOTATION_ROLES)?;
    let name = object
        .metadata
        .name
        .as_ref()
        .filter(|_| roles.split(',').any(|role| role == ROLE_LAN_ZONE))?;
    Some(
        node::internal_ips(object)
            .map(|ip| (ip, name.clone(), node::is_ready(object)))
            .collect(),
    )
}

fn endpoints_of_slice(slice: &EndpointSlice) -> Option<Vec<Endpoint>> {
    let is_own = slice.metadata.namespace.as_deref() == Some(NAMESPACE_SYSTEM)
        && endpoint_slice::service(slice) == Some(SERVICE);
    let all = endpoint_slice::endpoints(slice);
    is_own.then(|| {
        all.filter_map(|one| Some((one.address()?, one.node?.to_string(), one.ready)))
            .collect()
    })
}

impl Controller for LanZoneController {
    /// An address family.
    type Key = &'static str;
    type Event = Event;
    type Plan = Plan;

    const NAME: &'static str = "lan-zone";
    /// There is no periodic work.
    const PERIOD: Duration = Duration::from_secs(24 * 3600);

    fn watch(informers: &Informers) -> Events<Event> {
        let all = [
            changes(informers, Scope::default(), Event::Node),
            changes(informers, Scope::default(), Event::Service),
            changes(informers, Scope::default(), Event::Slice),
        ];
        all.into_iter().collect()
    }

    fn observe(&mut self, event: Event, mark: Mark<'_, &'static str>) {
        let uid = |service: &Service| {
            let meta = &service.metadata;
            let is_own =
                meta.name.as_deref() == Some(SERVICE) && meta.namespace.as_deref() == Some(NAMESPACE_SYSTEM);
            is_own.then(|| meta.uid.clone())?
        };
        let changes = match event {
            Event::Node(change) => self.nodes.take(change, endpoints_of_node).len(),
            Event::Service(change) => self.service.take(change, uid).len(),
            Event::Slice(change) => self.slices.take(change, endpoints_of_slice).len(),
        };
        if changes > 0 {
            FAMILIES.into_iter().for_each(mark);
        }
    }

    fn is_synced(&self) -> bool {
        self.nodes.is_synced() && self.service.is_synced() && self.slices.is_synced()
    }

    fn plan(&mut self, family: &&'static str) -> Option<Plan> {
        let all = self.nodes.iter().flat_map(|(_, endpoints)| endpoints);
        let of_family = all.filter(|(ip, ..)| ip.is_ipv6() == (*family == "IPv6"));
        let desired: Vec<Endpoint> = of_family.take(ENDPOINTS_MAX).cloned().collect();
        let Some(uid) = self.service.get(&ObjectKey::new(NAMESPACE_SYSTEM, SERVICE)) else {
            return (!desired.is_empty()).then_some(Plan::CreateService);
        };

        let key = slice_key(family);
        let observed = self.slices.get(&key);
        if observed.map_or(&[][..], Vec::as_slice) == desired {
            return None;
        }
        let endpoint = |(ip, node, ready): &Endpoint| json!({"addresses": [ip], "nodeName": node, "conditions": {"ready": ready}});
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {
                "namespace": key.namespace, "name": key.name,
                "labels": {LABEL_SERVICE_NAME: SERVICE, LABEL_MANAGED_BY: "lan-zone.svcnet.io"},
                "ownerReferences": [{"apiVersion": "v1", "kind": "Service", "name": SERVICE, "uid": uid}],
            },
            "addressType": family, "ports": ports(LAN_ZONE_PORT),
            "endpoints": desired.iter().map(endpoint).collect::<Value>(),
        });
        Some(Plan::WriteSlice(slice, observed.is_some()))
    }

    async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
        let created = match plan {
            Plan::CreateService => {
                let service = json!({
                    "apiVersion": "v1", "kind": "Service",
                    "metadata": {"namespace": NAMESPACE_SYSTEM, "name": SERVICE},
                    "spec": {
                        "type": "LoadBalancer", "ports": ports(53), "ipFamilyPolicy": "PreferDualStack",
                        "externalTrafficPolicy": "Local", "allocateLoadBalancerNodePorts": false,
                    },
                });
                create::<Service>(&writer.client, service).await.map(drop)
            }
            Plan::WriteSlice(slice, false) => create::<EndpointSlice>(&writer.client, slice).await.map(drop),
            Plan::WriteSlice(slice, true) => {
                let slices: Api<EndpointSlice> = Api::namespaced(writer.client.clone(), NAMESPACE_SYSTEM);
                let name = slice["metadata"]["name"].as_str().unwrap_or_default().to_string();
                ignore_not_found(patch(&slices, &name, slice).await)
            }
        };
        match created {
            // The watch will report the object, which leads to a new plan.
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
            other => other,
        }
    }
}

//! The ports of the node that the ingress claims, and the arbiter's decisions about them. This module does no
//! I/O.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{ObjectReference, Service};
use k8s_openapi::api::networking::v1::Ingress;
use svcnet_model::forwarded_port::ForwardedPort;
use svcnet_model::gateway::GROUP;
use svcnet_model::ingress_names::entrance_service;
use svcnet_model::types::{ObjectKey, Protocol};
use svcnet_ports::{Claim, Entry, Holder, Ledger, Port, Reach, Refusal, Role};
use svcnet_runtime::events::reference;

use crate::desired::Desired;
use crate::gateway::attach::listeners;
use crate::gateway::challenge_port::CHALLENGE_PORT;
use crate::gateway::ports::{PORTS, PortUse, gateway_ports_with_holders, service_key};
use crate::role::entrances::EntrancePort;
use crate::view::View;

/// No more objects than this get an Event about a port.
const WAITING_INGRESSES_MAX: usize = 50;

/// The claims for Gateways and `tcp-services`, oldest first. Forwarded ports are included only if
/// `with_forwarded` is set.
pub(super) fn for_gateways(view: &View, desired: &Desired, with_forwarded: bool) -> Vec<Claim> {
    let attached = listeners(view);
    let ports = gateway_ports_with_holders(view, &attached, desired.services.has_load_balancer(), []);
    let mut claims = Vec::new();
    for request in ports.requests() {
        let holder = request
            .gateway
            .map_or(Holder::Ingress, |key| Holder::Gateway(key.to_string()));
        let port = Port(request.port, request.protocol);
        match request.usage {
            PortUse::Listener => claims.push(Claim::new(holder, Reach::All, [port])),
            PortUse::Shared => claims.push(Claim::new(holder, Reach::Shared, [port])),
            PortUse::Forwarded if with_forwarded => {
                claims.push(Claim::forwarded(holder, port, request.service().to_string()));
            }
            PortUse::Forwarded => {}
        }
    }

    claims
}

/// The claims for ports 80 and 443.
pub(super) fn for_ingresses() -> [Claim; 2] {
    [80, 443].map(|port| Claim::new(Holder::Ingress, Reach::All, [Port(port, Protocol::Tcp)]))
}

pub(super) fn for_challenges() -> Claim {
    Claim::new(Holder::Ingress, Reach::All, [Port(CHALLENGE_PORT, Protocol::Tcp)])
}

pub(super) fn for_entrance(port: &EntrancePort) -> Claim {
    Claim::new(Holder::Ingress, Reach::All, [Port(port.number, Protocol::Tcp)])
}

/// The ports that the arbiter has granted to the ingress.
#[derive(Debug, Default)]
pub(super) struct GrantedPorts {
    /// The ports on which the ingress may listen.
    pub(super) listeners: BTreeSet<u16>,
    pub(super) forwarded: Vec<ForwardedPort>,
    /// The ports of Gateways' listeners that the ingress serves itself, with the Service of each Gateway.
    pub(super) gateway_listeners: Vec<ForwardedPort>,
}

impl GrantedPorts {
    pub(super) fn of(ledger: &Ledger) -> Self {
        let mut granted = Self::default();
        for Entry {
            claim, held: ports, ..
        } in ledger.entries_of(Role::Ingress)
        {
            let Some(&Port(port, protocol)) = ports.first() else {
                continue;
            };

            if let Some(service) = &claim.forward_to {
                if let Some(service) = parse_key(service) {
                    granted.forwarded.push(ForwardedPort {
                        port,
                        protocol,
                        service,
                    });
                }
                continue;
            }

            if claim.reach == Reach::All {
                granted.listeners.insert(port);
            }

            if let Holder::Gateway(name) = &claim.holder
                && !PORTS.contains(&port)
                && let Some(gateway) = parse_key(name)
            {
                let service = service_key(&gateway);
                granted.gateway_listeners.push(ForwardedPort {
                    port,
                    protocol,
                    service,
                });
            }
        }

        granted
    }

    /// The holders of all ports for which Gateways compete.
    pub(super) fn holders(&self) -> Vec<ForwardedPort> {
        [&self.forwarded[..], &self.gateway_listeners].concat()
    }
}

/// The Gateways and Ingresses that wait for a port.
pub(super) fn waiting_objects<'a>(
    ledger: &'a Ledger,
    view: &View,
    desired: &Desired,
    entrance_ports: &[EntrancePort],
) -> Vec<(ObjectReference, &'a Refusal)> {
    let entries = ledger.entries_of(Role::Ingress);
    let mut waiting = Vec::new();
    let mut ingress_refusals = Vec::new();
    for entry in entries {
        let Some(refusal) = &entry.refusal else {
            continue;
        };

        let claim = &entry.claim;
        if let Some(port) = entrance_ports.iter().find(|port| for_entrance(port) == *claim) {
            waiting.push((
                reference::<Service>(&entrance_service(&port.entrance), ""),
                refusal,
            ));
            continue;
        }

        match &claim.holder {
            Holder::Gateway(name) => {
                if let Some(object) = gateway_reference(view, name) {
                    waiting.push((object, refusal));
                }
            }

            Holder::Ingress if claim.forward_to.is_some() => {
                if let Some(service) = claim.forward_to.as_deref().and_then(parse_key) {
                    waiting.push((reference::<Service>(&service, ""), refusal));
                }
            }

            Holder::Ingress if claim.reach == Reach::All => {
                ingress_refusals.push(refusal);
                for sharing in entries.iter().filter(|other| other.held == claim.ports) {
                    if let Holder::Gateway(name) = &sharing.claim.holder
                        && let Some(object) = gateway_reference(view, name)
                    {
                        waiting.push((object, refusal));
                    }
                }
            }

            _ => {}
        }
    }

    if !ingress_refusals.is_empty() {
        for key in desired.at_default_entrance().take(WAITING_INGRESSES_MAX) {
            let Some(ingress) = view.ingresses.get(key) else {
                continue;
            };

            let object = reference::<Ingress>(key, ingress.uid.as_str());
            waiting.extend(ingress_refusals.iter().map(|refusal| (object.clone(), *refusal)));
        }
    }

    waiting
}

fn gateway_reference(view: &View, name: &str) -> Option<ObjectReference> {
    let key = parse_key(name)?;
    let uid = view.gateway.gateways.get(&key)?.spec.uid.clone();
    Some(ObjectReference {
        api_version: Some(format!("{GROUP}/v1")),
        kind: Some("Gateway".to_string()),
        namespace: Some(key.namespace),
        name: Some(key.name),
        uid: Some(uid),
        ..ObjectReference::default()
    })
}

fn parse_key(name: &str) -> Option<ObjectKey> {
    let (namespace, name) = name.split_once('/')?;
    Some(ObjectKey::new(namespace, name))
}

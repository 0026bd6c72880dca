//! The listeners of all Gateways and their ports on the nodes: the frame to which routes are added.

use std::collections::HashMap;
use std::sync::Arc;

use svcnet_model::types::ObjectKey;
use svcnet_names::ClaimOrder;

use super::attach::{Attachments, GatewayListener, Unaccepted};
use super::challenge_port::CHALLENGE_PORT;
use super::claims::Claims;
use super::index::RouteIndex;
use super::mutual_tls::backend_certificate;
use super::ports::GatewayPorts;
use super::set_claims::{RetainedHosts, retained_hosts};
use super::shadowing::Shadowing;
use crate::routing::certificate::Certificate;
use crate::routing::client_auth::ClientAuth;
use crate::routing::entry_point::EntryPoint;
use crate::routing::table::Table;
use crate::routing::table::gateway_port::{GatewayPort, TlsListener};
use crate::view::View;
use crate::view::gateway::{Protocol, covers};

pub(crate) struct Layout<'v> {
    pub(super) view: &'v View,
    pub(super) attached: Attachments<'v>,
    pub(super) ports: GatewayPorts<'v>,
    pub(super) retained: RetainedHosts<'v>,
    pub(super) claims: Claims<'v>,
}

/// The properties of a layout that can change while its Gateways and ListenerSets stay the same, because they
/// depend on Services, Secrets, namespaces, routes or claims. Any route may depend on them.
#[derive(Debug, PartialEq)]
pub(crate) struct Fingerprint {
    listeners: Vec<ListenerState>,
    retained: Vec<(usize, String)>,
    challenge_targets: Vec<u16>,
}

#[derive(Debug, PartialEq)]
struct ListenerState {
    set: Option<ObjectKey>,
    accepted: Result<(), Unaccepted>,
    entry_points: Vec<EntryPoint>,
    certificates: Vec<LoadedCertificate>,
    backend_certificate: Option<LoadedCertificate>,
    client_auth: Option<Arc<ClientAuth>>,
}

/// Two values are equal if they are from the same version of a Secret.
#[derive(Debug)]
struct LoadedCertificate(Arc<Certificate>);

impl PartialEq for LoadedCertificate {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0.key, &other.0.key)
    }
}

impl Fingerprint {
    /// Whether the same listeners exist. The labels of a namespace decide whether its ListenerSets count.
    pub(crate) fn has_listeners(&self, attached: &Attachments<'_>) -> bool {
        let sets = attached.listeners.iter().map(|listener| listener.set);
        sets.eq(self.listeners.iter().map(|state| state.set.as_ref()))
    }
}

impl<'v> Layout<'v> {
    pub(crate) fn new(
        view: &'v View,
        attached: Attachments<'v>,
        ports: GatewayPorts<'v>,
        index: &'v RouteIndex,
        order: &'v ClaimOrder,
    ) -> Self {
        Self {
            view,
            retained: retained_hosts(&attached, &index.tenant_uses, order),
            attached,
            ports,
            claims: Claims {
                ingresses: &index.ingress_hosts,
                order,
            },
        }
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        let listeners = self.attached.listeners.iter().map(|at| ListenerState {
            set: at.set.cloned(),
            accepted: at.accepted,
            client_auth: at.clients.auth.clone(),
            entry_points: self.ports.of(at.gateway, at.listener.port).to_vec(),
            certificates: at
                .certificates
                .usable
                .iter()
                .cloned()
                .map(LoadedCertificate)
                .collect(),
            backend_certificate: backend_certificate(self.view, at.gateway)
                .unwrap_or_default()
                .map(LoadedCertificate),
        });

        Fingerprint {
            listeners: listeners.collect(),
            retained: self
                .retained
                .iter()
                .map(|(index, host)| (*index, host.to_string()))
                .collect(),
            challenge_targets: self.ports.challenge_targets.clone(),
        }
    }

    /// Takes the CAs from an equal fingerprint, so that the routes of each update do not keep another copy.
    pub(crate) fn share_client_auth(&mut self, built: &Fingerprint) {
        for (at, state) in self.attached.listeners.iter_mut().zip(&built.listeners) {
            at.clients.auth.clone_from(&state.client_auth);
        }
    }

    /// Adds the ports, listeners and certificates to an empty table.
    pub(crate) fn add_listeners(&self, table: &mut Table) {
        let mut ports: HashMap<u16, GatewayPort> = HashMap::new();
        for target in &self.ports.challenge_targets {
            ports.entry(*target).or_default().number = CHALLENGE_PORT;
        }

        // A retained host gets a copy of its listener, which is more specific than any wildcard.
        let listeners = &self.attached.listeners;
        let hostnames = listeners.iter().map(|own| own.listener.hostname.as_str());
        for (index, hostname) in hostnames.enumerate().chain(self.retained.iter().copied()) {
            let at = &listeners[index];
            if !at.is_programmed() {
                continue;
            }

            for entry_point in self.ports.of(at.gateway, at.listener.port) {
                let port = match entry_point {
                    EntryPoint::Gateway(number) => ports.entry(*number).or_default(),
                    EntryPoint::Ingress => {
                        table.has_gateways = true;
                        let shadowing = Shadowing::of(&self.attached, &self.retained, index);
                        add_certificates(at, hostname, &shadowing, table);
                        Arc::make_mut(&mut table.shared)
                    }
                };
                port.add_listener(at, hostname);
            }
        }
        table.ports = Arc::new(ports);
    }
}

impl GatewayPort {
    fn add_listener(&mut self, gateway_listener: &GatewayListener<'_>, hostname: &str) {
        self.number = u16::try_from(gateway_listener.listener.port).unwrap_or_default();
        if gateway_listener.listener.protocol != Protocol::Http {
            self.listeners.push(TlsListener {
                hostname: hostname.to_string(),
                certificates: gateway_listener.certificates.usable.clone(),
                protocol: gateway_listener.listener.protocol,
                client_auth: gateway_listener.clients.auth.clone(),
            });
        }
    }
}

fn add_certificates(
    gateway_listener: &GatewayListener<'_>,
    hostname: &str,
    shadowing: &Shadowing<'_>,
    table: &mut Table,
) {
    if gateway_listener.listener.protocol != Protocol::Https {
        return;
    }

    let mut certificates: Vec<_> = gateway_listener.certificates.usable.iter().collect();
    certificates.sort_by_key(|certificate| !certificate.covers(hostname));
    for certificate in certificates {
        for name in certificate.names.iter().map(String::as_str).chain([hostname]) {
            if covers(hostname, name) && !shadowing.is_foreign(name) {
                Arc::make_mut(&mut table.certificates)
                    .entry(name.to_string())
                    .or_insert_with(|| certificate.clone());
            }
        }
    }
}

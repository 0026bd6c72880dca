//! The ports that the ingress listens on.

use std::collections::{BTreeSet, HashMap};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use socket2::Socket;
use svcnet_model::ingress_names::entrance_service;
use svcnet_model::ingress_node::Listeners;
use svcnet_model::types::Protocol;
use svcnet_netlink::listening_process::listening_processes;
use svcnet_ports::{Claim, Port};
use svcnet_runtime::SyncError;

use crate::dataplane::entrance::Entrance;
use crate::dataplane::{ListenError, Listener, Server};
use crate::role::entrances::EntrancePort;
use crate::routing::entry_point::EntryPoint;
use crate::routing::request::Scheme;
use crate::routing::table::gateway_port::GatewayPort;
use crate::status::pod::NamedPort;
use crate::status::registration::entrance_entry;

/// The Pod's ports, which the Service targets. If another program uses them, the next free ports are used.
const HTTP: u16 = 10080;
const HTTPS: u16 = 10443;
/// The number of consecutive ports to try.
const PORT_ATTEMPTS: u16 = 100;

/// Open listeners.
#[derive(Default)]
pub(crate) struct Ports {
    http: Option<Listener>,
    https: Option<Listener>,
    /// Ports 80 and 443 of the node.
    host: Vec<Listener>,
    /// The listeners of Gateways with a dedicated address.
    gateways: HashMap<u16, Listener>,
    entrances: Vec<EntranceListener>,
}

struct EntranceListener {
    port: EntrancePort,
    entrance: Arc<Entrance>,
    listener: Listener,
}

impl Ports {
    /// Opens the Pod's ports. With `fixed`, a Service targets the default ports, so no others can be used.
    pub(crate) fn open(&mut self, server: &Server, fixed: bool) -> Result<(), SyncError> {
        for (listener, first, scheme) in [
            (&mut self.http, HTTP, Scheme::Http),
            (&mut self.https, HTTPS, Scheme::Https),
        ] {
            if listener
                .as_ref()
                .is_some_and(|open| !fixed || open.address.port() == first)
            {
                continue;
            }

            let attempts = if fixed { 1 } else { PORT_ATTEMPTS };
            let opened = (first..first + attempts)
                .map(|port| listen(server, port, scheme, EntryPoint::Ingress))
                .find(|result| !matches!(result, Err(error) if error.is_taken()));
            *listener = opened.transpose()?;
            if fixed && listener.is_none() {
                let processes = listening_processes(SocketAddr::from((Ipv4Addr::UNSPECIFIED, first)));
                let processes: Vec<String> = processes.iter().map(ToString::to_string).collect();
                return Err(SyncError::NotYet(format!(
                    "port {first}, the target port of the ingress Service, is in use by {}: stop that \
                     program",
                    processes.join(", ")
                )));
            }
        }

        Ok(())
    }

    /// The claims for the Pod's ports.
    pub(crate) fn claims(&self) -> Vec<Claim> {
        let mut ports = BTreeSet::from([HTTP, HTTPS]);
        ports.extend(
            self.http
                .iter()
                .chain(&self.https)
                .map(|listener| listener.address.port()),
        );

        ports
            .into_iter()
            .map(|port| Claim::own("ingress", Port(port, Protocol::Tcp)))
            .collect()
    }

    /// Listens on those of the node's ports 80 and 443 that the ingress holds.
    pub(crate) fn sync_host_ports(&mut self, server: &Server, granted: &BTreeSet<u16>) {
        self.host
            .retain(|listener| granted.contains(&listener.address.port()));
        for (port, scheme) in [(80, Scheme::Http), (443, Scheme::Https)] {
            if !granted.contains(&port) || self.host.iter().any(|listener| listener.address.port() == port) {
                continue;
            }

            match listen(server, port, scheme, EntryPoint::Ingress) {
                Ok(listener) => {
                    tracing::info!(port, "listening on a port of the node");
                    self.host.push(listener);
                }
                Err(error) => tracing::debug!(%error, "a port of the node is not available"),
            }
        }
    }

    /// Opens the ports of Gateways that the ingress holds, and closes the others.
    pub(crate) fn sync_gateway_ports(
        &mut self,
        server: &Server,
        desired: &HashMap<u16, GatewayPort>,
        granted: &BTreeSet<u16>,
    ) {
        self.gateways.retain(|port, listener| {
            granted.contains(port)
                && desired
                    .get(port)
                    .is_some_and(|desired| desired.scheme() == listener.scheme)
        });

        for (number, port) in desired {
            if granted.contains(number) && !self.gateways.contains_key(number) {
                match listen(server, *number, port.scheme(), EntryPoint::Gateway(*number)) {
                    Ok(listener) => {
                        self.gateways.insert(*number, listener);
                    }
                    Err(error) => tracing::debug!(%error, "a port for a Gateway is not available"),
                }
            }
        }
    }

    /// Opens the ports of entrances that the ingress holds, and closes the others. The entrances must have
    /// been published.
    pub(super) fn sync_entrance_ports(
        &mut self,
        server: &Server,
        desired: &[EntrancePort],
        granted: &BTreeSet<u16>,
    ) {
        self.entrances.retain(|open| {
            let current = server.entrance(&open.port.entrance);
            granted.contains(&open.port.number)
                && desired.contains(&open.port)
                && current.is_some_and(|current| Arc::ptr_eq(&current, &open.entrance))
        });

        for port in desired {
            let is_open = self.entrances.iter().any(|open| open.port == *port);
            if is_open || !granted.contains(&port.number) {
                continue;
            }
            let Some(entrance) = server.entrance(&port.entrance) else {
                continue;
            };

            let opened = on_all_addresses(port.number, |address| {
                server.listen_for_entrance(address, port.scheme, entrance.clone())
            });
            match opened {
                Ok(listener) => self.entrances.push(EntranceListener {
                    port: port.clone(),
                    entrance,
                    listener,
                }),
                Err(error) => tracing::debug!(%error, "a port for an entrance is not available"),
            }
        }
    }

    /// The open ports of entrances, as entries for the Node's annotation.
    pub(crate) fn entrance_entries(&self) -> Vec<String> {
        let mut entries = Vec::new();
        for EntranceListener { port, .. } in &self.entrances {
            entries.push(entrance_entry(
                port.number,
                &entrance_service(&port.entrance).name,
            ));
        }
        entries.sort();
        entries
    }

    pub(crate) fn sockets(&self) -> Vec<Arc<Socket>> {
        self.http
            .iter()
            .chain(&self.https)
            .chain(&self.host)
            .chain(self.gateways.values())
            .chain(self.entrances.iter().map(|open| &open.listener))
            .flat_map(Listener::sockets)
            .collect()
    }

    /// The open ports of Gateways.
    pub(crate) fn gateway_ports(&self) -> Vec<u16> {
        let mut ports: Vec<u16> = self.gateways.keys().copied().collect();
        ports.sort();
        ports
    }

    /// All open ports, each with the port that its clients connect to.
    pub(crate) fn listeners(&self, gateways: &HashMap<u16, GatewayPort>) -> Listeners {
        let entrances = self.entrances.iter().map(|open| &open.listener);
        let mut listeners = Listeners::new();
        for listener in self
            .http
            .iter()
            .chain(&self.https)
            .chain(&self.host)
            .chain(entrances)
        {
            let port = if listener.scheme == Scheme::Http { 80 } else { 443 };
            listeners.insert(listener.address.port(), port);
        }
        for (on_node, port) in gateways {
            if self.gateways.contains_key(on_node) {
                listeners.insert(*on_node, port.number);
            }
        }
        listeners
    }

    /// The ports for the Pod.
    pub(crate) fn named_ports(&self) -> Vec<NamedPort> {
        let mut ports = Vec::new();
        for (name, listener) in [("http", &self.http), ("https", &self.https)] {
            if let Some(listener) = listener {
                ports.push(NamedPort::new(name, listener.address.port()));
            }
        }

        for listener in &self.host {
            let number = listener.address.port();
            let name = if number == 80 { "http-host" } else { "https-host" };
            ports.push(NamedPort::new(name, number));
        }

        ports
    }
}

fn listen(
    server: &Server,
    port: u16,
    scheme: Scheme,
    entry_point: EntryPoint,
) -> Result<Listener, ListenError> {
    on_all_addresses(port, |address| server.listen_for(address, scheme, entry_point))
}

/// Listens on all addresses of the node, including IPv6 if it is available.
fn on_all_addresses(
    port: u16,
    listen: impl Fn(SocketAddr) -> Result<Listener, ListenError>,
) -> Result<Listener, ListenError> {
    match listen(SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))) {
        Err(error) if !error.is_taken() => listen(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use svcnet_model::connection_policy::HostNetworkPod;
    use svcnet_model::types::ObjectKey;
    use svcnet_netlink::netns::OwnedNetNs;

    use super::*;
    use crate::dataplane::{Config, Names, self_signed};

    #[test]
    fn ports_that_a_service_leads_to_have_no_replacement() {
        let namespace = OwnedNetNs::unique("svcnet-ports").unwrap();
        namespace.run(open_ports_with_a_conflict).unwrap();
    }

    fn open_ports_with_a_conflict() {
        let server = Server::start(Config {
            threads: 1,
            names: Names::new(&[], "cluster.local").unwrap(),
            default_certificate: self_signed().unwrap(),
            pod: HostNetworkPod {
                key: ObjectKey::new("a", "b"),
                labels: Default::default(),
                addresses: Vec::new(),
            },
            policy: None,
        })
        .unwrap();
        let mut ports = Ports::default();

        let other = TcpListener::bind((Ipv4Addr::UNSPECIFIED, HTTP)).unwrap();
        ports.open(&server, false).unwrap();
        assert_eq!(
            ports.named_ports(),
            [NamedPort::new("http", HTTP + 1), NamedPort::new("https", HTTPS)]
        );

        let Err(SyncError::NotYet(message)) = ports.open(&server, true) else {
            panic!("the port is in use");
        };
        assert!(message.contains("10080"), "{message}");
        assert!(message.ends_with("stop that program"), "{message}");

        drop(other);
        ports.open(&server, true).unwrap();
        assert_eq!(
            ports.named_ports(),
            [NamedPort::new("http", HTTP), NamedPort::new("https", HTTPS)]
        );
    }
}

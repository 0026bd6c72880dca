//! Resolves the backend of an Ingress to the addresses of its endpoints.

use std::net::SocketAddr;
use std::sync::Arc;

use svcnet_model::types::ObjectKey;

use crate::routing::blocked_addresses::blocked_literal;
use crate::routing::table::{Backend, Endpoints, Unavailable};
use crate::view::service_index::ServiceIndex;
use crate::view::{BackendRef, PortRef, Service, ServicePort, View};

/// Resolves backends. Routes to the same port of a Service share its endpoints and its round-robin counter.
pub(crate) struct Backends<'v> {
    view: &'v View,
    services: &'v mut ServiceIndex,
    used: Vec<Arc<Backend>>,
}

impl<'v> Backends<'v> {
    pub(crate) fn new(view: &'v View, services: &'v mut ServiceIndex) -> Self {
        Self {
            view,
            services,
            used: Vec::new(),
        }
    }

    pub(crate) fn get(&mut self, namespace: &str, backend: &BackendRef) -> Arc<Backend> {
        let resolved = self.resolve(ObjectKey::new(namespace, &backend.service), &backend.port);
        self.used.push(resolved.clone());
        resolved
    }

    fn resolve(&mut self, service: ObjectKey, port: &PortRef) -> Arc<Backend> {
        let mut known = self.services.backends.get(&service).into_iter().flatten();
        if let Some(backend) = known.find(|backend| backend.port == *port) {
            return backend.clone();
        }

        let resolved = Arc::new(Backend {
            service: service.clone(),
            port: port.clone(),
            endpoints: self.endpoints(&service, port),
            turn: 0.into(),
        });
        // Nothing would evict the others, such as those of a Service that does not exist.
        if matches!(resolved.endpoints, Ok(Endpoints::Addresses(_))) {
            self.services
                .backends
                .entry(service)
                .or_default()
                .push(resolved.clone());
        }
        resolved
    }

    /// The first port of a Service.
    pub(crate) fn first_port(&mut self, service: &ObjectKey) -> Arc<Backend> {
        let number = self
            .view
            .services
            .get(service)
            .and_then(|service| service.ports.first())
            .map_or(80, |port| port.number);
        let backend = BackendRef {
            service: service.name.clone(),
            port: PortRef::Number(number),
        };
        self.get(&service.namespace, &backend)
    }

    /// The Service that a URL refers to.
    pub(crate) fn for_url(&mut self, url: &str) -> Option<Arc<Backend>> {
        let (service, port) = service_of(url, &self.view.domain)?;
        let backend = BackendRef {
            service: service.name,
            port: PortRef::Number(port),
        };
        Some(self.get(&service.namespace, &backend))
    }

    /// The backends that were requested since the last call.
    pub(crate) fn take_used(&mut self) -> Vec<Arc<Backend>> {
        std::mem::take(&mut self.used)
    }

    fn endpoints(&self, key: &ObjectKey, port: &PortRef) -> Result<Endpoints, Unavailable> {
        let service = self.view.services.get(key).ok_or(Unavailable::NoService)?;
        if let Some(name) = &service.external_name {
            return external_name_endpoints(name, service, port);
        }

        let port = service.port(port).ok_or(Unavailable::NoPort)?;

        let mut ready = Vec::new();
        let mut terminating = Vec::new();
        for slice in self.services.slices(self.view, key) {
            let number = match slice.ports.get(&port.name) {
                Some(number) if slice.v6 == service.v6 => *number,
                _ => continue,
            };

            for endpoint in &slice.endpoints {
                let address = SocketAddr::new(endpoint.address, number);
                if endpoint.ready {
                    ready.push(address);
                } else if endpoint.fallback {
                    terminating.push(address);
                }
            }
        }

        // Terminating endpoints serve only while no endpoint is ready.
        let mut usable = if ready.is_empty() { terminating } else { ready };
        if usable.is_empty() {
            return Err(Unavailable::NoEndpoint);
        }

        usable.sort();
        usable.dedup();
        Ok(Endpoints::Addresses(usable))
    }
}

/// The Service and port of a URL like `http://auth.default.svc.cluster.local:8080/`.
pub(crate) fn service_of(url: &str, domain: &str) -> Option<(ObjectKey, i32)> {
    let (scheme, rest) = url.split_once("://")?;
    // Without a slash, a variable may follow the host.
    let (authority, _) = rest.split_once('/')?;
    let (host, port) = match authority.split_once(':') {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (authority, if scheme == "https" { 443 } else { 80 }),
    };

    let host = host.to_ascii_lowercase();
    let host = host.trim_end_matches('.');
    let host = host
        .strip_suffix(domain)
        .map_or(host, |host| host.trim_end_matches('.'));

    let mut labels = host.split('.');
    let name = labels.next()?;
    let namespace = labels.next()?;
    if labels.next() != Some("svc") || labels.next().is_some() {
        return None;
    }

    Some((ObjectKey::new(namespace, name), port))
}

impl Service {
    /// Finds a port by name or number, or else by the number or name of its target port.
    pub(crate) fn port(&self, reference: &PortRef) -> Option<&ServicePort> {
        let named = self.ports.iter().find(|port| match reference {
            PortRef::Name(name) => port.name == *name,
            PortRef::Number(number) => port.number == *number,
        });
        named.or_else(|| self.ports.iter().find(|port| port.target == *reference))
    }
}

fn external_name_endpoints(name: &str, service: &Service, port: &PortRef) -> Result<Endpoints, Unavailable> {
    if let Some(address) = blocked_literal(name) {
        return Err(Unavailable::Forbidden(address));
    }

    // An ExternalName needs no ports: the number applies to the external host.
    let number = match (service.port(port), port) {
        (Some(port), _) => match port.target {
            PortRef::Number(target) => target,
            PortRef::Name(_) => port.number,
        },
        (None, PortRef::Number(number)) => *number,
        (None, PortRef::Name(_)) => return Err(Unavailable::NoPort),
    };

    let port = u16::try_from(number).map_err(|_| Unavailable::NoPort)?;
    Ok(Endpoints::Name {
        host: name.trim_end_matches('.').to_string(),
        port,
    })
}

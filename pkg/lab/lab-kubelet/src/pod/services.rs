//! The environment variables for Services: `NAME_SERVICE_HOST`, and those in the format of Docker links.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Service;
use svcnet_model::read::service;
use svcnet_model::types::{ObjectKey, Protocol};
use svcnet_runtime::{Change, Index};

const NAMESPACE_DEFAULT: &str = "default";
/// The Service of the API server, whose variables every container gets.
const API: &str = "kubernetes";

#[derive(Debug, Default)]
pub(crate) struct ServiceTable(Index<ServiceAddress>);

/// A Service with an address.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ServiceAddress {
    address: IpAddr,
    ports: Vec<ServicePort>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ServicePort {
    /// Empty for an unnamed port.
    name: String,
    protocol: Protocol,
    number: u16,
}

impl ServiceAddress {
    fn of(service: &Service) -> Option<Self> {
        let ports = service::ports(service).map(|port| ServicePort {
            name: port.name.to_string(),
            protocol: port.protocol,
            number: port.number,
        });
        Some(Self {
            address: service::cluster_ips(service).next()?,
            ports: ports.collect(),
        })
    }
}

impl ServiceTable {
    pub(crate) fn apply(&mut self, change: Change<Service>) {
        self.0.take(change, ServiceAddress::of);
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.0.is_synced()
    }

    /// The variables of a container in a namespace. Without `links` (`enableServiceLinks`), it only gets
    /// those of the API server's Service.
    pub(crate) fn variables(&self, namespace: &str, links: bool) -> BTreeMap<String, String> {
        let mut variables = BTreeMap::new();
        if let Some(service) = self.0.get(&ObjectKey::new(NAMESPACE_DEFAULT, API)) {
            add_variables(API, service, &mut variables);
        }

        if links {
            for (key, service) in self.0.iter().filter(|(key, _)| key.namespace == namespace) {
                add_variables(&key.name, service, &mut variables);
            }
        }

        variables
    }
}

fn add_variables(name: &str, service: &ServiceAddress, variables: &mut BTreeMap<String, String>) {
    let name = variable_name(name);
    let address = service.address;
    variables.insert(format!("{name}_SERVICE_HOST"), address.to_string());

    for (index, port) in service.ports.iter().enumerate() {
        let number = port.number;
        let protocol = port.protocol.to_string();
        let url = format!("{protocol}://{}", SocketAddr::new(address, number));
        if index == 0 {
            variables.insert(format!("{name}_SERVICE_PORT"), number.to_string());
            variables.insert(format!("{name}_PORT"), url.clone());
        }
        if !port.name.is_empty() {
            variables.insert(
                format!("{name}_SERVICE_PORT_{}", variable_name(&port.name)),
                number.to_string(),
            );
        }

        let link = format!("{name}_PORT_{number}_{}", variable_name(&protocol));
        variables.insert(format!("{link}_PROTO"), protocol);
        variables.insert(format!("{link}_PORT"), number.to_string());
        variables.insert(format!("{link}_ADDR"), address.to_string());
        variables.insert(link, url);
    }
}

fn variable_name(name: &str) -> String {
    name.to_uppercase().replace('-', "_")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;

    fn service(namespace: &str, name: &str, address: &str) -> Arc<Service> {
        let ports = json!([{"name": "http-web", "port": 80, "protocol": "TCP"}]);
        let object = json!({
            "metadata": {"name": name, "namespace": namespace},
            "spec": {"clusterIP": address, "ports": ports},
        });
        Arc::new(serde_json::from_value(object).unwrap())
    }

    #[test]
    fn containers_find_the_services_of_their_namespace_and_the_api() {
        let mut table = ServiceTable::default();
        table.apply(Change::Reset(vec![
            service("default", "kubernetes", "10.96.0.1"),
            service("shop", "my-db", "10.96.0.7"),
            service("shop", "headless", "None"),
            service("other", "web", "10.96.0.8"),
        ]));

        let variables = table.variables("shop", true);
        for (name, value) in [
            ("KUBERNETES_SERVICE_HOST", "10.96.0.1"),
            ("MY_DB_SERVICE_PORT_HTTP_WEB", "80"),
            ("MY_DB_PORT", "tcp://10.96.0.7:80"),
            ("MY_DB_PORT_80_TCP_ADDR", "10.96.0.7"),
        ] {
            assert_eq!(variables.get(name).map(String::as_str), Some(value), "{name}");
        }
        assert!(
            !variables
                .keys()
                .any(|name| name.starts_with("WEB") || name.starts_with("HEADLESS"))
        );
        assert!(!table.variables("shop", false).contains_key("MY_DB_PORT"));
    }
}

//! Resolves Services to the addresses of their ready endpoints.

use std::net::{IpAddr, SocketAddr};

use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::types::is_remote_unicast;
use svcnet_api::wellknown::LABEL_SERVICE_NAME;
use svcnet_store::{Entry, Key, Range, Store};

use super::Error;
use super::target::{ServiceRef, Target};

/// Where to connect for a target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Route {
    /// In random order; not empty.
    Endpoints(Vec<SocketAddr>),
    /// A name for this host's resolver, or an address, and the port.
    Host(String, u16),
}

pub(super) fn route(store: &Store, target: &Target) -> Result<Route, Error> {
    let Some(ServiceRef { namespace, name }) = &target.service else {
        return Ok(Route::Host(target.server_name.clone(), target.port));
    };

    let service = get(store, "services", namespace, name)
        .and_then(|entry| serde_json::from_slice(&entry.value).ok())
        .ok_or_else(|| Error(format!("service {name:?} not found")))?;
    of_service(&service, target.port, slices(store, namespace, name))
}

/// Unlike the proxy, this accepts endpoints that are not Pods: only administrators choose the Service, and
/// its certificate is verified.
fn of_service(service: &Value, port: u16, slices: impl Iterator<Item = Value>) -> Result<Route, Error> {
    let spec = &service["spec"];
    if spec.text("type") == "ExternalName" {
        return Ok(Route::Host(spec.text("externalName").to_string(), port));
    }

    let found = ready(service, port_name(service, port)?, slices, &first_address)?;
    Ok(Route::Endpoints(found))
}

/// Consumers of EndpointSlices use only the first address.
fn first_address(endpoint: &Value) -> Vec<IpAddr> {
    match endpoint["addresses"][0].as_str().map(str::parse) {
        Some(Ok(address)) => vec![address],
        _ => Vec::new(),
    }
}

/// The EndpointSlices of a Service.
pub fn slices<'a>(store: &Store, namespace: &str, name: &'a str) -> impl Iterator<Item = Value> + use<'a> {
    let range = Range {
        namespace: Some(namespace.to_string()),
        ..Range::default()
    };
    let entries = store
        .collection("endpointslices.discovery.k8s.io")
        .and_then(|collection| store.list(collection, &range, None).ok())
        .map(|snapshot| snapshot.entries)
        .unwrap_or_default();

    // Searching the text is much cheaper than parsing the slices of all other Services.
    let quoted = format!("\"{name}\"");
    entries.into_iter().filter_map(move |(_, entry)| {
        let text = str::from_utf8(&entry.value).ok()?;
        if !text.contains(&quoted) {
            return None;
        }

        let slice: Value = serde_json::from_str(text).ok()?;
        (slice["metadata"]["labels"][LABEL_SERVICE_NAME] == name).then_some(slice)
    })
}

/// The name of a Service's TCP port, by which EndpointSlices refer to it.
pub fn port_name(service: &Value, number: u16) -> Result<&str, Error> {
    for port in service["spec"].list("ports") {
        if port.number("port") == i64::from(number) && matches!(port.text("protocol"), "" | "TCP") {
            return Ok(port.text("name"));
        }
    }

    let name = service["metadata"].text("name");
    Err(Error(format!(
        "no service port {number} found for service {name:?}"
    )))
}

/// The ready endpoints of a Service's port, starting at a random one. `addresses` returns those of an
/// endpoint that the caller trusts.
pub fn ready(
    service: &Value,
    port_name: &str,
    slices: impl Iterator<Item = Value>,
    addresses: &dyn Fn(&Value) -> Vec<IpAddr>,
) -> Result<Vec<SocketAddr>, Error> {
    let mut found = Vec::new();
    for slice in slices {
        let port = slice
            .list("ports")
            .iter()
            .find(|port| port.text("name") == port_name);
        let Some(port) = port.and_then(|port| u16::try_from(port.number("port")).ok()) else {
            continue;
        };

        let ready = slice
            .list("endpoints")
            .iter()
            .filter(|endpoint| endpoint["conditions"]["ready"] != false)
            .flat_map(addresses)
            .filter(|ip| is_remote_unicast(*ip))
            .map(|ip| SocketAddr::new(ip, port));
        found.extend(ready);
    }

    if found.is_empty() {
        let name = service["metadata"].text("name");
        return Err(Error(format!("no endpoints available for service {name:?}")));
    }

    let first = rand::random_range(0..found.len());
    found.rotate_left(first);
    Ok(found)
}

/// A suffix for the error of a connection to a pod. Empty if this host has an agent.
pub fn hint(store: &Store, node_name: &str) -> &'static str {
    match get(store, "nodes", "", node_name) {
        Some(_) => "",
        None => "; no agent runs on this API server's host, so pods may be unreachable from it",
    }
}

fn get(store: &Store, resource: &str, namespace: &str, name: &str) -> Option<Entry> {
    store.get(&Key::new(store.collection(resource)?, namespace, name))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn resolve(port: u16) -> Result<Route, Error> {
        let service = json!({
            "metadata": {"name": "hook"},
            "spec": {
                "ports": [
                    {"name": "quic", "port": 443, "protocol": "UDP"},
                    {"name": "https", "port": 443, "protocol": "TCP"},
                    {"name": "metrics", "port": 80, "protocol": "TCP"},
                ],
            },
        });
        let slice = json!({
            "ports": [{"name": "quic", "port": 1}, {"name": "https", "port": 8443}],
            "endpoints": [
                {"addresses": ["10.244.1.2"]},
                {"addresses": ["10.244.1.3"], "conditions": {"ready": false}},
                {"addresses": ["127.0.0.1"]},
            ],
        });

        of_service(&service, port, std::iter::once(slice))
    }

    #[test]
    fn a_service_resolves_to_its_ready_remote_endpoints() {
        assert_eq!(
            resolve(443),
            Ok(Route::Endpoints(vec!["10.244.1.2:8443".parse().unwrap()]))
        );
        assert_eq!(
            resolve(80).unwrap_err().to_string(),
            "no endpoints available for service \"hook\""
        );
        assert_eq!(
            resolve(81).unwrap_err().to_string(),
            "no service port 81 found for service \"hook\""
        );
    }
}

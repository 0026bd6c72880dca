//! Which addresses the proxy may forward a request to: those of Pods, by name or behind a Service, as in
//! kube-apiserver (registry/core/service/storage and registry/core/pod, ResourceLocation). Clients choose an
//! object and a port, never an address.

use std::net::{IpAddr, SocketAddr};

use serde_json::Value;
use svcnet_api::types::is_remote_unicast;
use svcnet_api::{ApiError, Fields as _, Reason};

use crate::outbound::endpoints;

/// `web`, `web:80`, `web:http` or `https:web:443`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Reference<'a> {
    pub(super) is_https: bool,
    pub(super) name: &'a str,
    /// A number or a name; may be empty.
    pub(super) port: &'a str,
}

impl<'a> Reference<'a> {
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let parts: Vec<&str> = text.split(':').collect();
        let (is_https, name, port) = match parts[..] {
            [name] => (false, name, ""),
            [name, port] | ["" | "http", name, port] => (false, name, port),
            ["https", name, port] => (true, name, port),
            _ => return None,
        };
        if name.is_empty() {
            return None;
        }

        Some(Self { is_https, name, port })
    }

    pub(super) fn number(&self) -> Option<u16> {
        self.port.parse().ok()
    }
}

fn unavailable(message: impl ToString) -> ApiError {
    ApiError::new(Reason::ServiceUnavailable, message.to_string())
}

/// The address of a Pod. Without a port, it is the first one that a container declares.
pub(super) fn of_pod(reference: &Reference<'_>, pod: &Value) -> Result<Vec<SocketAddr>, ApiError> {
    let name = reference.name;
    let ip = addresses(pod)
        .next()
        .ok_or_else(|| unavailable(format!("pod {name:?} has no address yet")))?;
    if !is_remote_unicast(ip) {
        return Err(ApiError::bad_request("address not allowed"));
    }

    let mut ports = pod["spec"]
        .list("containers")
        .iter()
        .flat_map(|container| container.list("ports"));
    let declared = match (reference.port, reference.number()) {
        ("", _) => ports.next(),
        (_, Some(number)) => return Ok(vec![SocketAddr::new(ip, number)]),
        (port, None) => ports.find(|declared| declared.text("name") == port),
    };
    let number = declared.and_then(|port| u16::try_from(port.number("containerPort")).ok());
    match number {
        Some(number) => Ok(vec![SocketAddr::new(ip, number)]),
        None if reference.port.is_empty() => Ok(vec![SocketAddr::new(ip, 80)]),
        None => Err(unavailable(format!(
            "pod {name:?} has no port {:?}",
            reference.port
        ))),
    }
}

/// The ready endpoints of a Service. `pod` looks up a Pod in its namespace: an endpoint counts only if its
/// address matches its Pod's, since any user who may write EndpointSlices could put any address there.
pub(super) fn of_service(
    reference: &Reference<'_>,
    service: &Value,
    slices: impl Iterator<Item = Value>,
    pod: impl Fn(&str) -> Option<Value>,
) -> Result<Vec<SocketAddr>, ApiError> {
    let port_name = match (reference.number(), service["spec"].list("ports")) {
        (Some(number), _) => endpoints::port_name(service, number).map_err(unavailable)?,
        (None, [only]) if reference.port.is_empty() => only.text("name"),
        (None, _) => reference.port,
    };
    endpoints::ready(service, port_name, slices, &|endpoint| {
        verified_addresses(endpoint, &pod)
    })
    .map_err(unavailable)
}

/// The addresses of an endpoint that its Pod has.
fn verified_addresses(endpoint: &Value, pod: &dyn Fn(&str) -> Option<Value>) -> Vec<IpAddr> {
    let target = &endpoint["targetRef"];
    if target.text("kind") != "Pod" {
        return Vec::new();
    }
    let Some(pod) = pod(target.text("name")) else {
        return Vec::new();
    };

    let listed = endpoint.list("addresses");
    addresses(&pod)
        .filter(|ip| listed.iter().any(|own| *own == ip.to_string()))
        .collect()
}

fn addresses(pod: &Value) -> impl Iterator<Item = IpAddr> {
    let status = &pod["status"];
    let (entries, field) = match status.list("podIPs") {
        [] => (std::slice::from_ref(status), "podIP"),
        entries => (entries, "ip"),
    };
    entries
        .iter()
        .filter_map(move |entry| entry.text(field).parse().ok())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn reference(text: &str) -> Reference<'_> {
        Reference::parse(text).unwrap()
    }

    fn pod(ip: &str) -> Value {
        let ports = json!([{"name": "http", "containerPort": 8080}]);
        json!({
            "spec": {"containers": [{}, {"ports": ports}]},
            "status": {"podIP": ip, "podIPs": [{"ip": ip}]},
        })
    }

    #[test]
    fn references_are_those_of_kubernetes() {
        assert_eq!(
            reference("https:web:443"),
            Reference {
                is_https: true,
                name: "web",
                port: "443"
            }
        );
        assert_eq!(reference("http:web:").port, "");

        for invalid in ["", ":80", "ftp:web:21", "a:b:c:d", "https::443"] {
            assert_eq!(Reference::parse(invalid), None, "{invalid}");
        }
    }

    fn addresses_of(text: &str) -> Vec<SocketAddr> {
        vec![text.parse().unwrap()]
    }

    fn pod_targets(name: &str, ip: &str) -> Result<Vec<SocketAddr>, ApiError> {
        of_pod(&reference(name), &pod(ip))
    }

    #[test]
    fn pods_are_reached_at_their_own_address() {
        for (name, ip, expected) in [
            ("a", "10.244.1.2", "10.244.1.2:8080"),
            ("a:http", "10.244.1.2", "10.244.1.2:8080"),
            ("a:81", "fd00::2", "[fd00::2]:81"),
        ] {
            assert_eq!(pod_targets(name, ip), Ok(addresses_of(expected)), "{name}");
        }

        let error = pod_targets("a:x", "10.244.1.2").unwrap_err();
        assert_eq!(error.message, "pod \"a\" has no port \"x\"");
        let error = pod_targets("a", "").unwrap_err();
        assert_eq!(error.message, "pod \"a\" has no address yet");

        for ip in [
            "127.0.0.1",
            "169.254.169.254",
            "::1",
            "fe80::1",
            "::ffff:127.0.0.1",
            "0.0.0.0",
            "224.0.0.1",
        ] {
            let error = pod_targets("a", ip).unwrap_err();
            assert_eq!(error.message, "address not allowed", "{ip}");
        }
    }

    fn endpoint(ip: &str, pod: &str, ready: bool) -> Value {
        json!({"addresses": [ip], "conditions": {"ready": ready}, "targetRef": {"kind": "Pod", "name": pod}})
    }

    fn find_pod(name: &str) -> Option<Value> {
        match name {
            "a" => Some(pod("10.244.1.2")),
            "b" => Some(pod("10.244.1.3")),
            _ => None,
        }
    }

    fn service_targets(name: &str) -> Result<Vec<SocketAddr>, ApiError> {
        let service = json!({
            "metadata": {"name": "web"},
            "spec": {"ports": [{"name": "http", "port": 80}, {"name": "admin", "port": 81}]},
        });
        let slice = json!({
            "ports": [{"name": "http", "port": 8080}, {"name": "admin", "port": 8081}],
            "endpoints": [
                endpoint("10.244.1.2", "a", true),
                endpoint("10.244.1.3", "b", false),
                // The Pod has another address, or there is none.
                endpoint("192.0.2.1", "a", true),
                endpoint("10.244.1.9", "c", true),
                {"addresses": ["192.0.2.2"]},
            ],
        });

        of_service(&reference(name), &service, std::iter::once(slice), find_pod)
    }

    #[test]
    fn services_are_reached_at_addresses_of_their_pods() {
        assert_eq!(service_targets("web:80"), Ok(addresses_of("10.244.1.2:8080")));
        assert_eq!(service_targets("web:admin"), Ok(addresses_of("10.244.1.2:8081")));

        let error = service_targets("web").unwrap_err();
        assert_eq!(error.message, "no endpoints available for service \"web\"");
        let error = service_targets("web:82").unwrap_err();
        assert_eq!(error.message, "no service port 82 found for service \"web\"");
    }
}

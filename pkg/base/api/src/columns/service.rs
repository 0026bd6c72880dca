//! Columns of Services.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{AGE, NAME, NONE, column, format_labels, or_none, wide};
use crate::kind::Column;
use crate::rules::Fields;
use crate::types::ServiceType;

pub(crate) const SERVICE: [Column; 7] = [
    NAME,
    column(
        "Type",
        "type determines how the Service is exposed.",
        |service, _| service["spec"]["type"].clone(),
    ),
    column(
        "Cluster-IP",
        "clusterIP is the IP address of the service.",
        |service, _| or_none(service["spec"].text("clusterIP")),
    ),
    column(
        "External-IP",
        "Addresses at which the service is reached from outside the cluster.",
        |service, _| json!(external_ip(service)),
    ),
    column(
        "Port(s)",
        "The list of ports that are exposed by this service.",
        |service, _| or_none(&ports(&service["spec"])),
    ),
    AGE,
    wide(column(
        "Selector",
        "Route service traffic to pods with these labels.",
        |service, _| format_labels(&service["spec"], "selector"),
    )),
];

fn external_ip(service: &Value) -> String {
    let spec = &service["spec"];
    let external_ips: Vec<&str> = spec
        .list("externalIPs")
        .iter()
        .filter_map(Value::as_str)
        .collect();

    match ServiceType::of(spec) {
        Some(ServiceType::ClusterIp | ServiceType::NodePort) if external_ips.is_empty() => NONE.to_string(),
        Some(ServiceType::ClusterIp | ServiceType::NodePort) => external_ips.join(","),
        Some(ServiceType::LoadBalancer) => {
            let assigned: BTreeSet<&str> = service["status"]["loadBalancer"]
                .list("ingress")
                .iter()
                .map(ingress_address)
                .filter(|address| !address.is_empty())
                .collect();
            let all: Vec<&str> = assigned.into_iter().chain(external_ips).collect();

            if all.is_empty() {
                "<pending>".to_string()
            } else {
                all.join(",")
            }
        }
        Some(ServiceType::ExternalName) => spec.text("externalName").to_string(),
        None => "<unknown>".to_string(),
    }
}

/// The address of an entry of `status.loadBalancer.ingress`, or else its hostname.
pub(crate) fn ingress_address(ingress: &Value) -> &str {
    match ingress.text("ip") {
        "" => ingress.text("hostname"),
        ip => ip,
    }
}

fn ports(spec: &Value) -> String {
    spec.list("ports")
        .iter()
        .map(format_port)
        .collect::<Vec<_>>()
        .join(",")
}

fn format_port(port: &Value) -> String {
    let number = port.number("port");
    let node_port = port.number("nodePort");
    let protocol = port.text("protocol");

    if node_port > 0 {
        format!("{number}:{node_port}/{protocol}")
    } else {
        format!("{number}/{protocol}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_row(spec: Value, status: Value) -> Vec<String> {
        let service = json!({"metadata": {"name": "a"}, "spec": spec, "status": status});
        let cells = SERVICE.iter().map(|c| (c.cell)(&service, 0));
        cells
            .map(|cell| cell.as_str().unwrap_or_default().to_string())
            .collect()
    }

    #[test]
    fn the_api_servers_own_service() {
        let spec = json!({
            "type": "ClusterIP",
            "clusterIP": "10.96.0.1",
            "ports": [{"port": 443, "protocol": "TCP"}],
        });
        let expected = [
            "a",
            "ClusterIP",
            "10.96.0.1",
            "<none>",
            "443/TCP",
            "<unknown>",
            "<none>",
        ];

        assert_eq!(format_row(spec, Value::Null), expected);
    }

    fn external_ip_cell(spec: Value, status: Value) -> String {
        format_row(spec, status)[3].clone()
    }

    fn ingress(items: Value) -> Value {
        json!({"loadBalancer": {"ingress": items}})
    }

    fn load_balancer() -> Value {
        json!({"type": "LoadBalancer"})
    }

    #[test]
    fn addresses_from_outside() {
        assert_eq!(external_ip_cell(load_balancer(), Value::Null), "<pending>");
        assert_eq!(
            external_ip_cell(load_balancer(), ingress(json!([{"ip": "172.30.0.240"}]))),
            "172.30.0.240"
        );
        assert_eq!(
            external_ip_cell(load_balancer(), ingress(json!([{"ip": "b"}, {"hostname": "a"}]))),
            "a,b"
        );

        let both = json!({"type": "LoadBalancer", "externalIPs": ["192.0.2.1"]});
        assert_eq!(
            external_ip_cell(both, ingress(json!([{"ip": "172.30.0.240"}]))),
            "172.30.0.240,192.0.2.1"
        );
        assert_eq!(
            external_ip_cell(
                json!({"type": "NodePort", "externalIPs": ["1", "2"]}),
                Value::Null
            ),
            "1,2"
        );
        assert_eq!(
            external_ip_cell(
                json!({"type": "ExternalName", "externalName": "a.b"}),
                Value::Null
            ),
            "a.b"
        );
    }

    #[test]
    fn ports_headless_and_selectors() {
        let cells = format_row(
            json!({
                "type": "NodePort",
                "clusterIP": "None",
                "selector": {"b": "2", "a": "1"},
                "ports": [
                    {"port": 80, "nodePort": 31853, "protocol": "TCP"},
                    {"port": 53, "protocol": "UDP"},
                ],
            }),
            Value::Null,
        );

        assert_eq!(cells[2..5], ["None", "<none>", "80:31853/TCP,53/UDP"]);
        assert_eq!(cells[6], "a=1,b=2");
        assert_eq!(
            format_row(json!({"type": "ExternalName"}), Value::Null)[4],
            "<none>"
        );
    }
}

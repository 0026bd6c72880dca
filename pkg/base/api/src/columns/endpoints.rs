//! Columns of Endpoints and EndpointSlices.

use serde_json::{Value, json};

use super::{AGE, NAME, NONE, abbreviate, column};
use crate::kind::Column;
use crate::rules::Fields;

pub(crate) const ENDPOINTS: [Column; 3] = [
    NAME,
    column(
        "Endpoints",
        "The set of all endpoints is the union of all subsets.",
        |endpoints, _| json!(ready_endpoints(endpoints)),
    ),
    AGE,
];

pub(crate) const ENDPOINT_SLICE: [Column; 5] = [
    NAME,
    column(
        "AddressType",
        "addressType specifies the type of address carried by this EndpointSlice.",
        |slice, _| slice["addressType"].clone(),
    ),
    column(
        "Ports",
        "ports specifies the list of network ports exposed by each endpoint in this slice.",
        |slice, _| json!(or_unset(slice.list("ports").iter().map(port_number).collect())),
    ),
    column(
        "Endpoints",
        "endpoints is a list of unique endpoints in this slice.",
        |slice, _| {
            let addresses = slice
                .list("endpoints")
                .iter()
                .flat_map(|e| e.list("addresses"))
                .filter_map(Value::as_str)
                .map(String::from)
                .collect();
            json!(or_unset(addresses))
        },
    ),
    AGE,
];

fn port_number(port: &Value) -> String {
    if port.has("port") {
        port["port"].to_string()
    } else {
        "*".to_string()
    }
}

fn ready_endpoints(endpoints: &Value) -> String {
    let subsets = endpoints.list("subsets");
    if subsets.is_empty() {
        return NONE.to_string();
    }

    let mut formatted = Vec::new();
    for subset in subsets {
        let addresses = subset.list("addresses");
        if subset.list("ports").is_empty() {
            formatted.extend(addresses.iter().map(|address| address.text("ip").to_string()));
        }

        for port in subset.list("ports") {
            let number = port.number("port");
            for address in addresses {
                let ip = address.text("ip");
                if ip.contains(':') {
                    formatted.push(format!("[{ip}]:{number}"));
                } else {
                    formatted.push(format!("{ip}:{number}"));
                }
            }
        }
    }

    abbreviate(&formatted)
}

fn or_unset(items: Vec<String>) -> String {
    if items.is_empty() {
        "<unset>".to_string()
    } else {
        abbreviate(&items)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_subsets(subsets: Value) -> String {
        ready_endpoints(&json!({"subsets": subsets}))
    }

    fn addresses(n: usize) -> Value {
        (1..=n).map(|i| json!({"ip": format!("10.244.1.{i}")})).collect()
    }

    #[test]
    fn addresses_are_joined_with_ports_and_shortened() {
        assert_eq!(format_subsets(Value::Null), "<none>");
        assert_eq!(
            format_subsets(json!([{"addresses": addresses(2), "ports": [{"port": 80}]}])),
            "10.244.1.1:80,10.244.1.2:80"
        );
        assert_eq!(
            format_subsets(json!([{"addresses": addresses(3), "ports": [{"port": 80}, {"port": 443}]}])),
            "10.244.1.1:80,10.244.1.2:80,10.244.1.3:80 + 3 more..."
        );
        assert_eq!(
            format_subsets(json!([{"addresses": [{"ip": "fd00::1"}], "ports": [{"port": 80}]}])),
            "[fd00::1]:80"
        );
        assert_eq!(format_subsets(json!([{"addresses": addresses(1)}])), "10.244.1.1");
        assert_eq!(
            format_subsets(json!([{"notReadyAddresses": addresses(1), "ports": [{"port": 80}]}])),
            ""
        );
    }

    fn slice_cells(slice: Value) -> Vec<Value> {
        ENDPOINT_SLICE.iter().map(|c| (c.cell)(&slice, 0)).collect()
    }

    #[test]
    fn slices_list_ports_and_addresses() {
        let cells = slice_cells(json!({
            "addressType": "IPv4",
            "ports": [{"port": 80}, {}],
            "endpoints": [
                {"addresses": ["a"]},
                {"addresses": ["b"]},
                {"addresses": ["c"]},
                {"addresses": ["d"]},
            ],
        }));

        assert_eq!(cells[1..4], ["IPv4", "80,*", "a,b,c + 1 more..."]);
        assert_eq!(slice_cells(json!({}))[2..4], ["<unset>", "<unset>"]);
    }
}

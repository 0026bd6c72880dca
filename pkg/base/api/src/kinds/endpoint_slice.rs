//! EndpointSlice: some of the endpoints of a Service, of one address family.

use std::cell::LazyCell;
use std::collections::HashSet;

use serde_json::Value;

use crate::columns;
use crate::field::FieldError;
use crate::kind::Kind;
use crate::names;
use crate::rules::{Checks as _, Field, Fields, PROTOCOLS, check_text};
use crate::types::{Family, legacy};

const ENDPOINTS_MAX: usize = 1000;
const ADDRESSES_MAX: usize = 100;
const PORTS_MAX: usize = 20_000;
/// The maximum number of zone hints, and of node hints, per endpoint.
const HINTS_MAX: usize = 8;

pub(crate) const KIND: Kind = Kind {
    group: "discovery.k8s.io",
    kind: "EndpointSlice",
    plural: "endpointslices",
    singular: "endpointslice",
    columns: &columns::ENDPOINT_SLICE,
    default,
    validate,
    generation: true,
    labels_count: true,
    ..Kind::BASE
};

#[derive(Clone, Copy)]
enum AddressType {
    Ip(Family),
    Fqdn,
}

impl AddressType {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "FQDN" => Some(Self::Fqdn),
            _ => Family::parse(text).map(Self::Ip),
        }
    }
}

fn default(new: &mut Value, old: Option<&Value>) {
    let topologies: HashSet<&Value> = old
        .into_iter()
        .flat_map(|old| old.list("endpoints"))
        .filter_map(|endpoint| endpoint.get("deprecatedTopology"))
        .collect();

    for endpoint in new.objects_mut("endpoints") {
        // A field of v1beta1, which v1 does not write (`dropTopologyOnV1`).
        let Some(topology) = endpoint.get("deprecatedTopology") else {
            continue;
        };
        if !topologies.contains(topology) {
            endpoint.remove("deprecatedTopology");
        }
    }

    for port in new.objects_mut("ports") {
        // An empty name is a valid value here, and is serialized.
        port.entry("name").or_insert_with(|| "".into());
        port.entry("protocol").or_insert_with(|| "TCP".into());
    }

    if let Value::Object(fields) = new {
        // Typed clients require these lists.
        for list in ["endpoints", "ports"] {
            fields.entry(list).or_insert(Value::Array(Vec::new()));
        }
    }
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let type_ = Field::of(new, "addressType");
    errors.extend(type_.check_required_one_of(&["FQDN", "IPv4", "IPv6"]));
    if let Some(old) = old {
        errors.extend(type_.check_unchanged(&old["addressType"]));
    }

    let endpoints = Field::of(new, "endpoints");
    let count = new.list("endpoints").len();
    if count > ENDPOINTS_MAX {
        errors.push(FieldError::too_many(endpoints.path, count, ENDPOINTS_MAX));
    } else {
        let address_type = AddressType::parse(type_.text());
        errors.extend(
            endpoints
                .items()
                .flat_map(|endpoint| validate_endpoint(&endpoint, address_type)),
        );

        // Earlier versions did not validate hints. Slices that they stored must remain updatable.
        let stored = LazyCell::new(|| -> HashSet<&Value> {
            old.into_iter().flat_map(|old| old.list("endpoints")).collect()
        });
        for endpoint in endpoints.items() {
            let hint_errors = validate_hints(&endpoint.get("hints"));
            if !hint_errors.is_empty() && !stored.contains(endpoint.value) {
                errors.extend(hint_errors);
            }
        }
    }

    errors.extend(validate_ports(&Field::of(new, "ports")));
    errors
}

fn validate_endpoint(endpoint: &Field<'_>, address_type: Option<AddressType>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let addresses = endpoint.get("addresses");
    let count = endpoint.value.list("addresses").len();
    if count == 0 {
        errors.push(addresses.required("must contain at least 1 address"));
    } else if count > ADDRESSES_MAX {
        errors.push(FieldError::too_many(addresses.path.clone(), count, ADDRESSES_MAX));
    }

    for address in addresses.items() {
        match address_type {
            Some(AddressType::Ip(family)) => {
                if legacy::address(address.text()).map(Family::of) != Some(family) {
                    errors.push(address.invalid(format!("must be a valid {} address", family.as_str())));
                }
                errors.extend(address.check_endpoint_address());
            }
            Some(AddressType::Fqdn) => errors.extend(validate_domain(&address)),
            None => {}
        }
    }

    errors.extend(endpoint.get("nodeName").check_if_set(names::dns_subdomain));
    errors.extend(endpoint.get("hostname").check_if_set(names::dns_label));
    errors
}

/// `IsFullyQualifiedDomainName` of k8s.io/apimachinery: at least two labels, and an optional trailing dot.
fn validate_domain(address: &Field<'_>) -> Vec<FieldError> {
    let text = address.text();
    if text.is_empty() {
        return vec![address.required("")];
    }

    let name = text.strip_suffix('.').unwrap_or(text);
    let errors = check_text(&address.path, name, names::dns_subdomain);
    if !errors.is_empty() {
        return errors;
    }

    if !name.contains('.') {
        let message = "should be a domain with at least two segments separated by dots";
        return vec![FieldError::invalid(address.path.clone(), name, message)];
    }

    name.split('.')
        .map(|label| check_text(&address.path, label, names::dns_label))
        .find(|errors| !errors.is_empty())
        .unwrap_or_default()
}

fn validate_hints(hints: &Field<'_>) -> Vec<FieldError> {
    let mut errors = validate_hint_names(&hints.get("forZones"), names::label_value);
    errors.extend(validate_hint_names(&hints.get("forNodes"), names::dns_subdomain));
    errors
}

fn validate_hint_names(hints: &Field<'_>, rule: fn(&str) -> Vec<String>) -> Vec<FieldError> {
    let count = hints.items().count();
    if count > HINTS_MAX {
        return vec![FieldError::too_many(hints.path.clone(), count, HINTS_MAX)];
    }

    let mut errors = Vec::new();
    let mut seen: Vec<&str> = Vec::new();
    for name in hints.items().map(|hint| hint.get("name")) {
        if seen.contains(&name.text()) {
            errors.push(name.duplicate());
        }
        seen.push(name.text());
        errors.extend(name.check(rule));
    }

    errors
}

fn validate_ports(ports: &Field<'_>) -> Vec<FieldError> {
    let count = ports.items().count();
    if count > PORTS_MAX {
        return vec![FieldError::too_many(ports.path.clone(), count, PORTS_MAX)];
    }

    let mut errors = Vec::new();
    let mut seen = HashSet::new();
    for port in ports.items() {
        let name = port.get("name");
        errors.extend(name.check_optional(names::dns_label));
        if !seen.insert(name.text()) {
            errors.push(name.duplicate());
        }

        errors.extend(port.get("protocol").check_required_one_of(&PROTOCOLS));
        // A missing port means all ports. kube-apiserver accepts numbers out of range, which no client can
        // use.
        let number = port.get("port");
        if number.is_set() {
            errors.extend(number.check_port());
        }
        errors.extend(port.get("appProtocol").check_if_set(names::qualified_name));
    }

    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn errors(fields: Value, old: Option<&Value>) -> Vec<String> {
        let mut new = fields;
        new["metadata"] = json!({"name": "nginx-abc", "namespace": "default"});
        default(&mut new, old);
        KIND.messages(&new, old)
    }

    #[test]
    fn defaults_are_set() {
        let mut slice = json!({"addressType": "IPv4", "ports": [{"port": 80}]});
        default(&mut slice, None);
        assert_eq!(
            slice["ports"],
            json!([{"name": "", "port": 80, "protocol": "TCP"}])
        );

        let endpoints =
            json!([{"addresses": ["10.244.1.2"], "conditions": {"ready": true}, "nodeName": "n1"}]);
        assert!(errors(json!({"addressType": "IPv4", "endpoints": endpoints}), None).is_empty());
    }

    #[test]
    fn the_topology_of_v1beta1_is_only_kept() {
        let topology = json!({"topology.kubernetes.io/zone": "a"});
        let slice = json!({"endpoints": [{"addresses": ["10.0.0.1"], "deprecatedTopology": topology}]});
        let mut created = slice.clone();
        let mut updated = slice.clone();

        default(&mut created, None);
        default(&mut updated, Some(&slice));
        assert!(created["endpoints"][0].get("deprecatedTopology").is_none());
        assert_eq!(updated["endpoints"], slice["endpoints"]);
    }

    fn slice_with_hints(hints: Value) -> Value {
        json!({"addressType": "IPv4", "endpoints": [{"addresses": ["10.0.0.1"], "hints": hints}]})
    }

    fn named_hints(names: &[&str]) -> Value {
        Value::from_iter(names.iter().map(|name| json!({"name": name})))
    }

    #[test]
    fn hints_are_few_different_names() {
        let many = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
        for (hints, expected) in [
            (
                json!({"forZones": named_hints(&many)}),
                "endpoints[0].hints.forZones: Too many: 9: must have at most 8 items",
            ),
            (
                json!({"forNodes": named_hints(&["a", "a"])}),
                "endpoints[0].hints.forNodes[1].name: Duplicate value: \"a\"",
            ),
            (
                json!({"forZones": named_hints(&["a b"])}),
                "endpoints[0].hints.forZones[0].name: Invalid value: \"a b\"",
            ),
        ] {
            let found = errors(slice_with_hints(hints.clone()), None);
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(found[0].starts_with(expected), "{found:?}");

            let mut stored = slice_with_hints(hints.clone());
            stored["metadata"] = json!({"name": "nginx-abc", "namespace": "default"});
            assert_eq!(errors(slice_with_hints(hints), Some(&stored)), [""; 0]);
        }

        assert_eq!(
            errors(
                slice_with_hints(json!({"forZones": named_hints(&["a"]), "forNodes": named_hints(&["n1"])})),
                None
            ),
            [""; 0]
        );
    }

    #[test]
    fn invalid_slices_are_rejected() {
        let many: Vec<Value> = (0..1001).map(|_| json!({"addresses": ["10.0.0.1"]})).collect();
        for (fields, expected) in [
            (json!({}), "addressType: Required value"),
            (
                json!({"addressType": "IPX"}),
                "addressType: Unsupported value: \"IPX\": supported values: \"FQDN\", \"IPv4\", \"IPv6\"",
            ),
            (
                json!({"addressType": "IPv4", "endpoints": [{"addresses": ["fd00::1"]}]}),
                "endpoints[0].addresses[0]: Invalid value: \"fd00::1\": must be a valid IPv4 address",
            ),
            (
                json!({
                    "addressType": "FQDN",
                    "endpoints": [{"addresses": ["a.example."]}, {"addresses": ["x"]}],
                }),
                "endpoints[1].addresses[0]: Invalid value: \"x\": should be a domain with at least two \
                 segments separated by dots",
            ),
            (
                json!({"addressType": "FQDN", "endpoints": [{"addresses": [""]}]}),
                "endpoints[0].addresses[0]: Required value",
            ),
            (
                json!({"addressType": "IPv4", "endpoints": [{"addresses": []}]}),
                "endpoints[0].addresses: Required value: must contain at least 1 address",
            ),
            (
                json!({"addressType": "IPv4", "endpoints": many}),
                "endpoints: Too many: 1001: must have at most 1000 items",
            ),
            (
                json!({"addressType": "IPv4", "ports": [{"port": 80}, {"port": 81}]}),
                "ports[1].name: Duplicate value: \"\"",
            ),
        ] {
            assert_eq!(errors(fields, None), [expected]);
        }

        let old = json!({"metadata": {"name": "nginx-abc", "namespace": "default"}, "addressType": "IPv6"});
        assert_eq!(
            errors(json!({"addressType": "IPv4"}), Some(&old)),
            ["addressType: Invalid value: \"IPv4\": field is immutable"]
        );
    }
}

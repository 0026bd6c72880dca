//! Endpoints: the predecessor of EndpointSlices, also written by hand for Services without a selector.

use serde_json::Value;

use crate::columns;
use crate::field::FieldError;
use crate::kind::Kind;
use crate::names;
use crate::rules::{Checks as _, Field, Fields, PROTOCOLS, set_default};

pub(crate) const KIND: Kind = Kind {
    kind: "Endpoints",
    plural: "endpoints",
    singular: "endpoints",
    short_names: &["ep"],
    columns: &columns::ENDPOINTS,
    default,
    validate,
    create_on_update: true,
    deprecated: Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"),
    ..Kind::BASE
};

fn default(new: &mut Value, _old: Option<&Value>) {
    let Some(Value::Array(subsets)) = new.get_mut("subsets") else {
        return;
    };

    for subset in subsets {
        for port in subset.objects_mut("ports") {
            set_default(port, "protocol", "TCP");
        }
    }
}

fn validate(new: &Value, _old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for subset in Field::of(new, "subsets").items() {
        let lists = ["addresses", "notReadyAddresses"].map(|list| subset.get(list));
        if lists.iter().all(Field::is_empty) {
            errors.push(subset.required("must specify `addresses` or `notReadyAddresses`"));
        }

        for address in lists.iter().flat_map(Field::items) {
            let ip = address.get("ip");
            errors.extend(ip.check_legacy_endpoint_address());
            errors.extend(address.get("hostname").check_optional(names::dns_label));
            errors.extend(address.get("nodeName").check_if_set(names::dns_subdomain));
        }

        let has_multiple_ports = subset.value.list("ports").len() > 1;
        for port in subset.get("ports").items() {
            let name = port.get("name");
            if has_multiple_ports || !name.is_empty() {
                errors.extend(name.check_required(names::dns_label));
            }
            errors.extend(port.get("port").check_port());
            errors.extend(port.get("protocol").check_required_one_of(&PROTOCOLS));
            errors.extend(port.get("appProtocol").check_if_set(names::qualified_name));
        }
    }

    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn errors(subsets: &Value) -> Vec<String> {
        let mut new = json!({"metadata": {"name": "db", "namespace": "default"}, "subsets": subsets});
        default(&mut new, None);
        KIND.messages(&new, None)
    }

    #[test]
    fn addresses_outside_the_cluster_are_valid() {
        assert!(
            errors(&json!([{"addresses": [{"ip": "192.168.1.23"}], "ports": [{"port": 3306}]}])).is_empty()
        );

        let mut without_subsets = json!({"metadata": {"name": "db", "namespace": "default"}});
        default(&mut without_subsets, None);
        assert_eq!(without_subsets.get("subsets"), None);
        assert_eq!(KIND.validate(&without_subsets, None), []);
    }

    #[test]
    fn invalid_subsets_are_rejected() {
        for (subsets, expected) in [
            (
                json!([{}]),
                "subsets[0]: Required value: must specify `addresses` or `notReadyAddresses`",
            ),
            (
                json!([{"addresses": [{"ip": "127.0.0.1"}]}]),
                "subsets[0].addresses[0].ip: Invalid value: \"127.0.0.1\": may not be in the loopback range \
                 (127.0.0.0/8, ::1/128)",
            ),
            (
                json!([{"notReadyAddresses": [{"ip": "10.0.0.1"}], "ports": [{"port": 70000}]}]),
                "subsets[0].ports[0].port: Invalid value: 70000: must be between 1 and 65535, inclusive",
            ),
            (
                json!([{
                    "addresses": [{"ip": "10.0.0.1"}],
                    "ports": [{"port": 1, "name": "a"}, {"port": 2}],
                }]),
                "subsets[0].ports[1].name: Required value",
            ),
        ] {
            assert_eq!(errors(&subsets), [expected]);
        }
    }
}

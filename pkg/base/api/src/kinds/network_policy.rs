//! NetworkPolicy: the ingress and egress traffic that is allowed for pods. Messages and their order match
//! kube-apiserver (pkg/apis/networking/validation, pkg/apis/networking/v1/defaults.go).

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column, format_selector};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::names;
use crate::rules::{Checks as _, Field, Fields, PROTOCOLS, ensure_object, set_default};
use crate::types::legacy;

pub(crate) const KIND: Kind = Kind {
    group: "networking.k8s.io",
    kind: "NetworkPolicy",
    plural: "networkpolicies",
    singular: "networkpolicy",
    short_names: &["netpol"],
    columns: &COLUMNS,
    default,
    validate,
    generation: true,
    ..Kind::BASE
};

const COLUMNS: [Column; 3] = [
    NAME,
    column(
        "Pod-Selector",
        "Selects the pods to which this NetworkPolicy object applies. The array of ingress rules is applied \
         to any pods selected by this field. Multiple network policies can select the same set of pods. In \
         this case, the ingress rules for each are combined additively. This field is NOT optional and \
         follows standard label selector semantics. An empty podSelector matches all pods in this namespace.",
        |policy, _| json!(format_selector(&policy["spec"]["podSelector"])),
    ),
    AGE,
];

fn default(new: &mut Value, _old: Option<&Value>) {
    ensure_object(new, "spec")
        .entry("podSelector")
        .or_insert_with(|| json!({}));

    let spec = &mut new["spec"];
    for direction in ["ingress", "egress"] {
        let Some(Value::Array(rules)) = spec.get_mut(direction) else {
            continue;
        };

        for rule in rules {
            for port in rule.objects_mut("ports") {
                set_default(port, "protocol", "TCP");
            }
        }
    }

    if spec.list("policyTypes").is_empty() {
        spec["policyTypes"] = if spec.list("egress").is_empty() {
            json!(["Ingress"])
        } else {
            json!(["Ingress", "Egress"])
        };
    }
}

fn validate(new: &Value, _old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = spec.get("podSelector").check_label_selector();
    for (rules, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get(rules).items() {
            errors.extend(rule.get("ports").items().flat_map(|port| validate_port(&port)));
            errors.extend(rule.get(peers).items().flat_map(|peer| validate_peer(&peer)));
        }
    }

    let types = spec.get("policyTypes");
    if types.items().count() > 2 {
        errors.push(types.invalid("may not specify more than two policyTypes"));
        return errors;
    }

    errors.extend(
        types
            .items()
            .filter_map(|type_| type_.check_optional_one_of(&["Egress", "Ingress"])),
    );
    errors
}

/// Follows kube-apiserver's `ValidateNetworkPolicyPort`.
fn validate_port(item: &Field<'_>) -> Vec<FieldError> {
    let mut errors: Vec<FieldError> = item
        .get("protocol")
        .check_optional_one_of(&PROTOCOLS)
        .into_iter()
        .collect();

    let port = item.get("port");
    let end = item.get("endPort");

    match port.value {
        Value::Number(_) => {
            errors.extend(port.check_port());
            if end.is_set() && end.number() < port.number() {
                errors.push(end.invalid("must be greater than or equal to `port`"));
            }
            if end.is_set() {
                errors.extend(end.check_port());
            }
        }
        Value::String(_) => {
            if end.is_set() {
                errors.push(end.invalid("may not be specified when `port` is non-numeric"));
            }
            errors.extend(port.check(names::port_name));
        }
        _ if end.is_set() => errors.push(end.invalid("may not be specified when `port` is not specified")),
        _ => {}
    }

    errors
}

/// Follows kube-apiserver's `ValidateNetworkPolicyPeer`.
fn validate_peer(peer: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let selectors = ["podSelector", "namespaceSelector"].map(|name| peer.get(name));
    errors.extend(selectors.iter().flat_map(Field::check_label_selector));
    let has_selector = selectors.iter().any(Field::is_set);

    let block = peer.get("ipBlock");
    if block.is_set() {
        errors.extend(validate_block(&block));
        if has_selector {
            errors.push(peer.forbidden("may not specify both ipBlock and another peer"));
        }
    } else if !has_selector {
        errors.push(peer.required("must specify a peer"));
    }

    errors
}

/// Follows kube-apiserver's `ValidateIPBlock`.
fn validate_block(block: &Field<'_>) -> Vec<FieldError> {
    let cidr = block.get("cidr");
    let Some(net) = legacy::network(cidr.text()) else {
        return cidr.check_required(names::cidr);
    };

    let mut errors = Vec::new();
    for except in block.get("except").items() {
        match legacy::network(except.text()) {
            None => errors.extend(except.check(names::cidr)),
            Some(inner) if !net.contains(&inner.addr()) || net.prefix_len() >= inner.prefix_len() => {
                errors.push(except.invalid("must be a strict subset of `cidr`"));
            }
            Some(_) => {}
        }
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(spec: Value) -> Vec<String> {
        let mut new = json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec});
        default(&mut new, None);
        KIND.messages(&new, None)
    }

    fn default_spec(spec: Value) -> Value {
        let mut new = json!({"spec": spec});
        default(&mut new, None);
        new["spec"].clone()
    }

    #[test]
    fn types_and_protocols_have_defaults() {
        assert_eq!(
            default_spec(json!(null)),
            json!({"podSelector": {}, "policyTypes": ["Ingress"]})
        );
        assert_eq!(
            default_spec(json!({"podSelector": {}, "egress": [{"ports": [{"port": 53}]}]})),
            json!({
                "podSelector": {},
                "egress": [{"ports": [{"port": 53, "protocol": "TCP"}]}],
                "policyTypes": ["Ingress", "Egress"],
            })
        );

        let deny = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": []});
        assert_eq!(default_spec(deny.clone()), deny);
    }

    #[test]
    fn valid_policies_pass() {
        assert_eq!(
            errors(json!({
                "podSelector": {"matchExpressions": [{"key": "app", "operator": "In", "values": ["a", "b"]}]},
                "ingress": [
                    {},
                    {
                        "from": [
                            {"podSelector": {}, "namespaceSelector": {"matchLabels": {"team": "x"}}},
                            {"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}},
                            {"ipBlock": {"cidr": "fd00::/8", "except": ["fd00:1::/32"]}},
                        ],
                        "ports": [
                            {"port": "http"},
                            {"port": 80, "endPort": 90, "protocol": "SCTP"},
                            {"protocol": "UDP"},
                        ],
                    },
                ],
            })),
            [""; 0]
        );
    }

    fn ingress(rule: Value) -> Value {
        json!({"ingress": [rule]})
    }

    #[test]
    fn invalid_policies_are_rejected() {
        for (spec, expected) in [
            (
                ingress(json!({"ports": [{"port": 0}]})),
                "spec.ingress[0].ports[0].port: Invalid value: 0: must be between 1 and 65535, inclusive",
            ),
            (
                ingress(json!({"ports": [{"port": 90, "endPort": 80}]})),
                "spec.ingress[0].ports[0].endPort: Invalid value: 80: must be greater than or \
                 equal to `port`",
            ),
            (
                ingress(json!({"ports": [{"port": "http", "endPort": 80}]})),
                "spec.ingress[0].ports[0].endPort: Invalid value: 80: may not be specified when `port` is \
                 non-numeric",
            ),
            (
                ingress(json!({"ports": [{"endPort": 80}]})),
                "spec.ingress[0].ports[0].endPort: Invalid value: 80: may not be specified when `port` is \
                 not specified",
            ),
            (
                ingress(json!({"ports": [{"port": 80, "protocol": "ICMP"}]})),
                "spec.ingress[0].ports[0].protocol: Unsupported value: \"ICMP\": supported values: \"SCTP\", \
                 \"TCP\", \"UDP\"",
            ),
            (
                ingress(json!({"from": [{}]})),
                "spec.ingress[0].from[0]: Required value: must specify a peer",
            ),
            (
                ingress(json!({"from": [{"podSelector": {}, "ipBlock": {"cidr": "10.0.0.0/8"}}]})),
                "spec.ingress[0].from[0]: Forbidden: may not specify both ipBlock and another peer",
            ),
            (
                ingress(json!({"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["11.0.0.0/16"]}}]})),
                "spec.ingress[0].from[0].ipBlock.except[0]: Invalid value: \"11.0.0.0/16\": must be a strict \
                 subset of `cidr`",
            ),
            (
                json!({"egress": [{"to": [{"ipBlock": {"cidr": ""}}]}]}),
                "spec.egress[0].to[0].ipBlock.cidr: Required value",
            ),
            (
                json!({"podSelector": {"matchExpressions": [{"key": "a", "operator": "In"}]}}),
                "spec.podSelector.matchExpressions[0].values: Required value: must be specified when \
                 `operator` is 'In' or 'NotIn'",
            ),
            (
                json!({
                    "podSelector": {"matchExpressions": [{"key": "a", "operator": "Gt", "values": ["1"]}]},
                }),
                "spec.podSelector.matchExpressions[0].operator: Invalid value: \"Gt\": not a valid \
                 selector operator",
            ),
            (
                json!({"policyTypes": ["Ingress", "Both"]}),
                "spec.policyTypes[1]: Unsupported value: \"Both\": supported values: \"Egress\", \"Ingress\"",
            ),
        ] {
            assert_eq!(errors(spec), [expected]);
        }
    }

    #[test]
    fn selectors_print_as_kubectl_shows_them() {
        assert_eq!(format_selector(&json!({})), "<none>");

        let selector = json!({
            "matchLabels": {"b": "2", "a": "1"},
            "matchExpressions": [
                {"key": "c", "operator": "In", "values": ["y", "x"]},
                {"key": "d", "operator": "Exists"},
            ],
        });

        assert_eq!(format_selector(&selector), "a=1,b=2,c in (x,y),d");
    }
}

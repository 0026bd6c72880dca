//! IPAddressPool (MetalLB): addresses for Services of type LoadBalancer.

use std::collections::BTreeMap;

use serde_json::Value;

use super::l2_advertisement::{as_json, mark_ignored, validate_selectors};
use crate::columns::{NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::metallb::AddressRange;
use crate::rules::{Field, Fields, ensure_object, set_default};

pub(crate) const KIND: Kind = Kind {
    kind: "IPAddressPool",
    plural: "ipaddresspools",
    singular: "ipaddresspool",
    columns: &COLUMNS,
    default,
    validate,
    exclusive_addresses: true,
    ..Kind::METALLB
};

// The columns of MetalLB's CustomResourceDefinition. Lists print as JSON, as for every custom resource.
const COLUMNS: [Column; 4] = [
    NAME,
    Column {
        type_: "boolean",
        ..column(
            "Auto Assign",
            "Whether addresses are assigned to Services that do not request the pool.",
            |pool, _| pool["spec"]["autoAssign"].clone(),
        )
    },
    Column {
        type_: "boolean",
        ..column(
            "Avoid Buggy IPs",
            "Whether addresses ending in .0 and .255 are skipped.",
            |pool, _| pool["spec"]["avoidBuggyIPs"].clone(),
        )
    },
    column("Addresses", "The ranges of the pool.", |pool, _| {
        as_json(&pool["spec"]["addresses"])
    }),
];

fn default(new: &mut Value, old: Option<&Value>) {
    mark_ignored(new, old);
    // The defaults of MetalLB's CustomResourceDefinition apply only if there is a spec.
    if new.has("spec") {
        let spec = ensure_object(new, "spec");
        set_default(spec, "autoAssign", true);
        set_default(spec, "avoidBuggyIPs", false);
    }
}

fn validate(new: &Value, _old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    if !spec.is_set() {
        return vec![spec.required("")];
    }

    let mut errors = Vec::new();
    let addresses = spec.get("addresses");
    if addresses.is_empty() {
        errors.push(addresses.required("pool has no prefixes defined"));
    }

    // The earlier ranges by first address. They are disjoint, so only the nearest one can overlap a new
    // range.
    let mut seen: BTreeMap<_, (&str, AddressRange)> = BTreeMap::new();
    for address in addresses.items() {
        let range = match address.text().parse::<AddressRange>() {
            Ok(range) => range,
            Err(error) => {
                errors.push(address.invalid(error.to_string()));
                continue;
            }
        };

        let nearest = seen.range(..=range.last()).next_back().map(|(_, entry)| entry);
        if let Some((text, other)) = nearest
            && other.overlaps(range)
        {
            errors.push(address.invalid(format!("overlaps with already defined \"{text}\"")));
        } else {
            seen.insert(range.first(), (address.text(), range));
        }
    }

    for list in ["namespaceSelectors", "serviceSelectors"] {
        errors.extend(validate_selectors(&spec.get("serviceAllocation").get(list)));
    }

    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn errors(addresses: &[&str]) -> Vec<String> {
        let new = json!({
            "metadata": {"name": "a", "namespace": "metallb-system"},
            "spec": {"addresses": addresses},
        });
        KIND.messages(&new, None)
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        assert!(errors(&["172.30.0.240-172.30.0.250", "10.0.0.0/24"]).is_empty());
        assert_eq!(
            errors(&["nonsense", "10.0.0.9-10.0.0.1", "10.1.0.0/16", "10.1.2.0/24"]),
            [
                "spec.addresses[0]: Invalid value: \"nonsense\": invalid CIDR \"nonsense\"",
                "spec.addresses[1]: Invalid value: \"10.0.0.9-10.0.0.1\": invalid IP range \
                 \"10.0.0.9-10.0.0.1\": start IP \"10.0.0.9\" is after the end IP \"10.0.0.1\"",
                "spec.addresses[3]: Invalid value: \"10.1.2.0/24\": overlaps with already defined \
                 \"10.1.0.0/16\"",
            ]
        );
        assert_eq!(
            errors(&[]),
            ["spec.addresses: Required value: pool has no prefixes defined"]
        );
    }

    #[test]
    fn defaults_are_set() {
        let mut new =
            json!({"metadata": {"namespace": "metallb-system"}, "spec": {"addresses": ["10.0.0.0/24"]}});
        default(&mut new, None);
        assert_eq!(
            new["spec"],
            json!({"addresses": ["10.0.0.0/24"], "autoAssign": true, "avoidBuggyIPs": false})
        );
    }
}

//! ServiceCIDR: the networks that ClusterIPs are allocated from (KEP-1880). Messages are those of
//! kube-apiserver (pkg/apis/networking/validation).

use ipnet::IpNet;
use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

const IMMUTABLE: &str = "field is immutable";

pub(crate) const KIND: Kind = Kind {
    group: "networking.k8s.io",
    kind: "ServiceCIDR",
    plural: "servicecidrs",
    singular: "servicecidr",
    namespaced: false,
    status: true,
    columns: &COLUMNS,
    validate,
    ..Kind::BASE
};

const COLUMNS: [Column; 3] = [
    NAME,
    column(
        "CIDRs",
        "CIDRs defines the IP blocks in CIDR notation (e.g. \"192.168.0.0/24\" or \"2001:db8::/64\") from \
         which to assign service cluster IPs. Max of two CIDRs is allowed, one of each IP family. This field \
         is immutable.",
        |cidr, _| json!(cidrs_of(&cidr["spec"]).join(",")),
    ),
    AGE,
];

fn cidrs_of(spec: &Value) -> Vec<&str> {
    spec.list("cidrs").iter().filter_map(Value::as_str).collect()
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let cidrs = Field::of(new, "spec").get("cidrs");
    let Some(old) = old else {
        return validate_networks(&cidrs);
    };

    let new = cidrs_of(&new["spec"]);
    let old = cidrs_of(&old["spec"]);
    let is_extended = old.len() == 1 && new.len() == 2;
    if new.len() != old.len() && !is_extended {
        return vec![FieldError::invalid(cidrs.path, new, IMMUTABLE)];
    }

    let mut errors = Vec::new();
    for (cidr, old) in cidrs.items().zip(old) {
        if cidr.text() != old {
            errors.push(cidr.invalid(IMMUTABLE));
        }
    }

    // A second family may be added (kubernetes issue 131261).
    if is_extended {
        errors.extend(validate_networks(&cidrs));
    }

    errors
}

/// Requires one network, or one of each family (`validateServiceCIDRSpec`).
fn validate_networks(cidrs: &Field<'_>) -> Vec<FieldError> {
    if cidrs.is_empty() {
        return vec![cidrs.required("at least one CIDR required")];
    }

    let texts: Vec<&str> = cidrs.items().map(|cidr| cidr.text()).collect();
    let nets: Vec<Option<IpNet>> = texts.iter().map(|text| text.parse().ok()).collect();
    let detail = match nets[..] {
        [_, _, _, ..] => "may only hold up to 2 values",
        [Some(IpNet::V4(_)), Some(IpNet::V4(_))] | [Some(IpNet::V6(_)), Some(IpNet::V6(_))] => {
            "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/96"
        }
        _ => {
            return cidrs
                .items()
                .flat_map(|cidr| cidr.check(names::strict_cidr))
                .collect();
        }
    };

    let quoted: Vec<String> = texts.iter().map(|text| format!("{text:?}")).collect();
    let spec = format!(
        "networking.ServiceCIDRSpec{{CIDRs:[]string{{{}}}}}",
        quoted.join(", ")
    );
    vec![FieldError::invalid_struct(cidrs.path.clone(), spec, detail)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cidr(cidrs: &[&str]) -> Value {
        json!({"metadata": {"name": "more"}, "spec": {"cidrs": cidrs}})
    }

    fn errors(cidrs: &[&str], old: Option<&[&str]>) -> Vec<String> {
        KIND.messages(&cidr(cidrs), old.map(cidr).as_ref())
    }

    #[test]
    fn a_family_has_one_network() {
        for valid in [
            &["10.1.0.0/24"][..],
            &["fd00::/112", "10.1.0.0/24"],
            &["fd00::/64"],
        ] {
            assert_eq!(errors(valid, None), [""; 0]);
        }

        for (invalid, expected) in [
            (&[][..], "spec.cidrs: Required value: at least one CIDR required"),
            (
                &["10.1.0.0/24", "10.2.0.0/24"],
                "spec.cidrs: Invalid value: networking.ServiceCIDRSpec{CIDRs:[]string{\"10.1.0.0/24\", \
                 \"10.2.0.0/24\"}}: may specify no more than one IP for each IP family, i.e 192.168.0.0/24 \
                 and 2001:db8::/96",
            ),
            (
                &["10.1.0.0/24", "fd00::/112", "10.2.0.0/24"],
                "spec.cidrs: Invalid value: networking.ServiceCIDRSpec{CIDRs:[]string{\"10.1.0.0/24\", \
                 \"fd00::/112\", \"10.2.0.0/24\"}}: may only hold up to 2 values",
            ),
            (
                &["10.1.0.0"],
                "spec.cidrs[0]: Invalid value: \"10.1.0.0\": must be a valid CIDR value, (e.g. 10.9.8.0/24 \
                 or 2001:db8::/64)",
            ),
            (
                &["10.1.0.7/24"],
                "spec.cidrs[0]: Invalid value: \"10.1.0.7/24\": must not have bits set beyond the \
                 prefix length",
            ),
            (
                &["::ffff:1.2.3.0/120"],
                "spec.cidrs[0]: Invalid value: \"::ffff:1.2.3.0/120\": must not have an IPv4-mapped \
                 IPv6 address",
            ),
            (
                &["FD00::/112"],
                "spec.cidrs[0]: Invalid value: \"FD00::/112\": must be in canonical form (\"fd00::/112\")",
            ),
        ] {
            assert_eq!(errors(invalid, None), [expected]);
        }
    }

    #[test]
    fn networks_cannot_change_but_a_second_family_can_be_added() {
        let old = &["10.1.0.0/24"][..];
        assert_eq!(errors(old, Some(old)), [""; 0]);
        assert_eq!(errors(&["10.1.0.0/24", "fd00::/112"], Some(old)), [""; 0]);
        assert_eq!(
            errors(&["10.2.0.0/24"], Some(old)),
            ["spec.cidrs[0]: Invalid value: \"10.2.0.0/24\": field is immutable"]
        );
        assert_eq!(
            errors(&[], Some(old)),
            ["spec.cidrs: Invalid value: []string{}: field is immutable"]
        );
    }
}

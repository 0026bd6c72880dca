//! Determines the desired IPAddress for an address, and whether a deleted ServiceCIDR is still needed.

use std::collections::BTreeMap;
use std::net::IpAddr;

use svcnet_model::types::ObjectKey;

use super::{Cidr, IpAddressView, Plan};
use crate::versioned_index::Version;

/// Plans the IPAddress of an address. `holder` is the Service that has the address, `observed` the existing
/// IPAddress of that name.
pub(super) fn address(
    address: IpAddr,
    holder: Option<&ObjectKey>,
    observed: Option<(&Version, &IpAddressView)>,
) -> Option<Plan> {
    let Some((version, observed)) = observed else {
        return holder.map(|service| Plan::Create {
            address,
            service: service.clone(),
        });
    };

    // The owner of an IPAddress is immutable, so the object is deleted and then recreated.
    if observed.service.is_some() && observed.service.as_ref() != holder {
        return Some(Plan::Delete {
            address,
            uid: version.uid.clone(),
        });
    }

    if observed.has_legacy_label {
        return Some(Plan::Relabel { address });
    }
    None
}

pub(super) fn cidr(
    name: &str,
    version: &Version,
    all: &BTreeMap<&str, &Cidr>,
    mut in_use: impl Iterator<Item = IpAddr>,
) -> Option<Plan> {
    let cidr = all.get(name)?;
    if !cidr.is_deleted {
        return None;
    }
    let finalizers = cidr.other_finalizers.as_ref()?;

    let is_needed = in_use.any(|address| {
        cidr.contains(address)
            && !all
                .values()
                .any(|other| !other.is_deleted && other.contains(address))
    });

    if !is_needed {
        return Some(Plan::Finalize {
            cidr: name.to_string(),
            version: version.clone(),
            finalizers: finalizers.clone(),
        });
    }

    if cidr.is_terminating {
        return None;
    }
    Some(Plan::SetTerminating {
        cidr: name.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> ObjectKey {
        ObjectKey::new("default", name)
    }

    fn ip_address(service: Option<&str>) -> IpAddressView {
        IpAddressView {
            address: "10.96.0.7".parse().unwrap(),
            service: service.map(key),
            has_legacy_label: false,
        }
    }

    #[test]
    fn an_ip_address_names_the_service_that_has_it() {
        let ip = "10.96.0.7".parse().unwrap();
        let version = Version::default();

        let create = address(ip, Some(&key("web")), None);
        assert_eq!(
            create.unwrap().to_string(),
            "create IPAddress 10.96.0.7 for default/web"
        );

        let web = ip_address(Some("web"));
        let foreign = ip_address(None);
        assert_eq!(address(ip, Some(&key("web")), Some((&version, &web))), None);
        for other in [Some(key("other")), None] {
            let delete = address(ip, other.as_ref(), Some((&version, &web)));
            assert_eq!(delete.unwrap().to_string(), "delete IPAddress 10.96.0.7");
            assert_eq!(address(ip, other.as_ref(), Some((&version, &foreign))), None);
        }

        assert_eq!(address(ip, None, None), None);

        let previous = IpAddressView {
            has_legacy_label: true,
            ..ip_address(Some("web"))
        };
        let relabel = address(ip, Some(&key("web")), Some((&version, &previous)));
        assert_eq!(relabel, Some(Plan::Relabel { address: ip }));
    }

    fn range(net: &str, is_deleted: bool) -> Cidr {
        Cidr {
            nets: vec![net.parse().unwrap()],
            is_deleted,
            other_finalizers: Some(vec!["example.com/keep".to_string()]),
            is_terminating: false,
        }
    }

    fn plan(all: &BTreeMap<&str, &Cidr>, used: &[IpAddr]) -> Option<Plan> {
        cidr("more", &Version::default(), all, used.iter().copied())
    }

    #[test]
    fn a_range_is_finalized_when_no_address_needs_it() {
        let name = "more".to_string();
        let deleted = range("10.1.0.0/24", true);
        let mut all = BTreeMap::from([("more", &deleted)]);
        let used: [IpAddr; 2] = ["10.96.0.1".parse().unwrap(), "10.1.0.7".parse().unwrap()];

        assert_eq!(
            plan(&all, &used),
            Some(Plan::SetTerminating { cidr: name.clone() })
        );

        let finalize = Some(Plan::Finalize {
            cidr: name.clone(),
            version: Version::default(),
            finalizers: vec!["example.com/keep".to_string()],
        });
        assert_eq!(plan(&all, &used[..1]), finalize);

        let other = range("10.0.0.0/8", false);
        all.insert("wider", &other);
        assert_eq!(plan(&all, &used), finalize);

        let terminating = Cidr {
            is_terminating: true,
            ..deleted.clone()
        };
        assert_eq!(plan(&BTreeMap::from([("more", &terminating)]), &used), None);

        let active = range("10.1.0.0/24", false);
        assert_eq!(plan(&BTreeMap::from([("more", &active)]), &[]), None);
    }
}

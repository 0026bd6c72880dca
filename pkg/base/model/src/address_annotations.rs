//! The annotations by which manifests for Cilium and kube-vip request a LoadBalancer address, or share one.
//!
//! The sources are Cilium's `operator/pkg/lbipam` and kube-vip's `FetchServiceAddresses`. MetalLB's
//! annotations take precedence over both.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;

use crate::read::{annotation, service};
use crate::types::legacy;

/// kube-vip has no sharing key: Services share an address by requesting it with this annotation.
pub const KUBE_VIP_ADDRESSES: &str = "kube-vip.io/loadbalancerIPs";

/// The remedy for a [`difference`].
pub const REMEDY: &str = "correct the annotation, or recreate the Service without other requests to move it";
/// The length at which messages cut the value of an annotation.
const VALUE_CHARS_MAX: usize = 100;

// Each list is in the order of precedence.
const ADDRESSES: [&str; 3] = [
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
    KUBE_VIP_ADDRESSES,
];
const SHARING_KEY: [&str; 2] = ["lbipam.cilium.io/sharing-key", "io.cilium/lb-ipam-sharing-key"];
const SHARING_NAMESPACES: [&str; 2] = [
    "lbipam.cilium.io/sharing-cross-namespace",
    "io.cilium/lb-ipam-sharing-cross-namespace",
];

/// An annotation that requests addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AddressAnnotation {
    pub name: &'static str,
    pub value: String,
}

impl AddressAnnotation {
    pub fn of(service: &Service) -> Option<Self> {
        ADDRESSES.into_iter().find_map(|name| {
            let value = first_value(service, &[name])?.to_string();
            Some(Self { name, value })
        })
    }

    /// Returns `None` unless all items are addresses. kube-vip's request for DHCP, `0.0.0.0`, is not one.
    pub fn addresses(&self) -> Option<Vec<IpAddr>> {
        let mut addresses = Vec::new();
        for item in self.value.split(',') {
            let address: IpAddr = item.trim().parse().ok()?;
            if address.is_unspecified() {
                return None;
            }
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        Some(addresses)
    }
}

fn first_value<'a>(service: &'a Service, names: &[&str]) -> Option<&'a str> {
    names
        .iter()
        .filter_map(|name| annotation(&service.metadata, name))
        .find(|value| !value.is_empty())
}

/// Whether an annotation is one of this module's.
pub fn is_known(name: &str) -> bool {
    ADDRESSES.contains(&name) || SHARING_KEY.contains(&name) || SHARING_NAMESPACES.contains(&name)
}

pub fn sharing_key(service: &Service) -> Option<&str> {
    first_value(service, &SHARING_KEY)
}

/// The other namespaces with which a Service shares its address. `*` stands for all.
pub fn sharing_namespaces(service: &Service) -> impl Iterator<Item = &str> {
    first_value(service, &SHARING_NAMESPACES)
        .into_iter()
        .flat_map(|list| list.split(','))
        .map(str::trim)
}

/// Describes how the addresses of a Service differ from its [`AddressAnnotation`], if they do.
pub fn difference(service: &Service) -> Option<String> {
    if !service::is_load_balancer(service) {
        return None;
    }

    let requested = AddressAnnotation::of(service)?;
    let current: BTreeSet<IpAddr> = service::load_balancer_ingress(service)
        .iter()
        .filter_map(|ingress| legacy::address(ingress.ip.as_deref()?))
        .collect();
    let addresses = requested.addresses().unwrap_or_default();
    if current.is_empty() || current.iter().eq(BTreeSet::from_iter(&addresses)) {
        return None;
    }

    // Cilium adds `spec.loadBalancerIP` to the annotation.
    let from_spec = service::requested_load_balancer_ip(service).and_then(legacy::address);
    if !addresses.is_empty() && current == addresses.iter().copied().chain(from_spec).collect() {
        return None;
    }

    let current: Vec<String> = current.iter().map(IpAddr::to_string).collect();
    let value: String = requested.value.chars().take(VALUE_CHARS_MAX).collect();
    Some(format!(
        "keeps {}, although its annotation {} requests {value:?}",
        current.join(", "),
        requested.name
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service(annotation: &str, from_spec: Option<&str>, assigned: &[&str]) -> Service {
        let ingress: Vec<_> = assigned.iter().map(|ip| json!({"ip": ip})).collect();
        let object = json!({
            "metadata": {"annotations": {"io.cilium/lb-ipam-ips": annotation}},
            "spec": {"type": "LoadBalancer", "loadBalancerIP": from_spec},
            "status": {"loadBalancer": {"ingress": ingress}},
        });
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn only_other_addresses_are_a_difference() {
        let both = ["10.0.0.1", "fd00::1"];
        assert_eq!(difference(&service("10.0.0.1", None, &[])), None);
        assert_eq!(difference(&service("fd00::1, 10.0.0.1", None, &both)), None);
        assert_eq!(difference(&service("fd00::1", Some("10.0.0.1"), &both)), None);

        assert!(difference(&service("0.0.0.0", Some("10.0.0.1"), &["10.0.0.1"])).is_some());
        assert_eq!(
            difference(&service("10.0.0.2", Some("10.0.0.1"), &["10.0.0.1"])).unwrap(),
            "keeps 10.0.0.1, although its annotation io.cilium/lb-ipam-ips requests \"10.0.0.2\""
        );
    }
}

//! Settings of Services that have no effect.

use k8s_openapi::api::core::v1::Service;
use svcnet_api::read::service;
use svcnet_proxy::view;

use crate::cluster::key;
use crate::reason::{Reason, reason};

/// MetalLB's settings for a LoadBalancer address.
const ADDRESS_SETTINGS: [&str; 3] = ["address-pool", "allow-shared-ip", "loadBalancerIPs"];
const METALLB_PREFIXES: [&str; 2] = ["metallb.io/", "metallb.universe.tf/"];

/// The settings of a Service that are ignored, and why.
pub fn without_effect(service: &Service) -> Vec<Reason> {
    let shown = key(&service.metadata);
    let by_proxy = view::Service::new(service).map_or_else(|_| Box::default(), |service| service.warnings);
    let by_proxy = by_proxy
        .iter()
        .map(|why| reason!("IgnoredByProxy", {service: shown, why}, "{shown}: {why}"));
    let annotations = service.metadata.annotations.iter().flatten();
    let of_addresses = annotations.filter(|(annotation, value)| {
        let mut prefixes = METALLB_PREFIXES.iter();
        let setting = prefixes.find_map(|prefix| annotation.strip_prefix(prefix));
        !value.is_empty() && setting.is_some_and(|setting| ADDRESS_SETTINGS.contains(&setting))
    });
    let of_addresses = of_addresses.filter(|_| !service::is_load_balancer(service));
    let of_addresses = of_addresses.map(|(annotation, _)| {
        reason!(
            "OnlyForLoadBalancers",
            {service: shown, annotation},
            "{shown}: annotation {annotation} needs type: LoadBalancer"
        )
        .hint("set the type, or remove the annotation")
    });
    by_proxy.chain(of_addresses).collect()
}

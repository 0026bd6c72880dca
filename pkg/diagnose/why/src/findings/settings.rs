//! Settings of Services that have no effect.

use k8s_openapi::api::core::v1::Service;
use svcnet_model::read::service;
use svcnet_proxy::view;

use crate::cluster::key_of;
use crate::reason::{Reason, reason};

/// MetalLB's settings for a LoadBalancer address.
const ADDRESS_SETTINGS: [&str; 3] = ["address-pool", "allow-shared-ip", "loadBalancerIPs"];
const METALLB_PREFIXES: [&str; 2] = ["metallb.io/", "metallb.universe.tf/"];

/// The settings of a Service that are ignored, and why.
pub fn without_effect(service: &Service) -> Vec<Reason> {
    let service_key = key_of(&service.metadata);
    let warnings = view::Service::new(service).map_or_else(|_| Box::default(), |service| service.warnings);
    let mut reasons: Vec<Reason> = warnings
        .iter()
        .map(|why| reason!(IgnoredByProxy, {service: service_key, why}, "{service_key}: {why}"))
        .collect();
    if service::is_load_balancer(service) {
        return reasons;
    }

    for (annotation, value) in service.metadata.annotations.iter().flatten() {
        if !value.is_empty() && is_address_setting(annotation) {
            let reason = reason!(
                OnlyForLoadBalancers,
                {service: service_key, annotation},
                "{service_key}: annotation {annotation} needs type: LoadBalancer"
            );
            reasons.push(reason.hint("set the type, or remove the annotation"));
        }
    }

    reasons
}

fn is_address_setting(annotation: &str) -> bool {
    METALLB_PREFIXES
        .iter()
        .find_map(|prefix| annotation.strip_prefix(prefix))
        .is_some_and(|setting| ADDRESS_SETTINGS.contains(&setting))
}

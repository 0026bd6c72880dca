//! Settings of Services that have no effect.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;
use svcnet_model::read::service;
use svcnet_model::{address_annotations, node_addresses};
use svcnet_proxy::view;

use crate::cluster::key_of;
use crate::reason::{Reason, reason};

/// MetalLB's settings for a LoadBalancer address.
const ADDRESS_SETTINGS: [&str; 3] = ["address-pool", "allow-shared-ip", "loadBalancerIPs"];
const CILIUM_PREFIX: &str = "lbipam.cilium.io/";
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
        reasons.extend(ignored_address_requests(service));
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

/// The requests for certain addresses or nodes that a LoadBalancer does not follow.
pub(crate) fn ignored_address_requests(service: &Service) -> Vec<Reason> {
    let service_key = key_of(&service.metadata);
    let mut reasons = Vec::new();

    if let Some(why) = address_annotations::difference(service) {
        let reason = reason!(AddressRequestIgnored, {service: service_key, why}, "{service_key} {why}");
        reasons.push(reason.hint(address_annotations::REMEDY));
    }
    if let Some(why) = node_addresses::ignored_labels(service) {
        reasons.push(reason!(AddressRequestIgnored, {service: service_key, why}, "{service_key} {why}"));
    }

    for annotation in service.metadata.annotations.iter().flat_map(BTreeMap::keys) {
        if annotation.starts_with(CILIUM_PREFIX) && !address_annotations::is_known(annotation) {
            let why = format!("the annotation {annotation} is unknown");
            let reason = reason!(AddressRequestIgnored, {service: service_key, why}, "{service_key}: {why}");
            reasons.push(reason.hint("use ips, sharing-key or sharing-cross-namespace"));
        }
    }

    let has_node_class = service::load_balancer_class(service) == Some(node_addresses::CLASS);
    if has_node_class && service::requested_load_balancer_ip(service).is_some() {
        let why = "spec.loadBalancerIP has no effect with this loadBalancerClass";
        let reason = reason!(AddressRequestIgnored, {service: service_key, why}, "{service_key}: {why}");
        reasons.push(reason.hint("remove it, or recreate the Service without the class"));
    }

    reasons
}

fn is_address_setting(annotation: &str) -> bool {
    if address_annotations::is_known(annotation) {
        return true;
    }

    METALLB_PREFIXES
        .iter()
        .find_map(|prefix| annotation.strip_prefix(prefix))
        .is_some_and(|setting| ADDRESS_SETTINGS.contains(&setting))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelled_annotation_for_cilium_is_reported() {
        let annotations = serde_json::json!({"lbipam.cilium.io/ip": "", "lbipam.cilium.io/sharing-key": "k"});
        let service = serde_json::json!({"metadata": {"annotations": annotations}});
        let reasons = ignored_address_requests(&serde_json::from_value(service).unwrap());

        assert_eq!(reasons.len(), 1);
        assert!(reasons[0].text.ends_with("lbipam.cilium.io/ip is unknown"));
    }
}

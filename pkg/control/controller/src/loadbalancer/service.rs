//! The LoadBalancer addresses that a Service requests, and its current ones.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1 as core;
use svcnet_model::metallb::refusal;
use svcnet_model::read::service;
use svcnet_model::types::{Family, legacy};

use super::addresses::{SharingKey, Usage, UsedPort};

/// The pool of a Service's address, as MetalLB's controller records it.
pub(crate) const ANNOTATION_POOL: &str = "metallb.io/ip-allocated-from-pool";

/// The prefixes of MetalLB's annotations, the current one first.
const PREFIXES: [&str; 2] = ["metallb.io", "metallb.universe.tf"];

/// The fields of a Service that the controller writes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Record {
    /// `status.loadBalancer.ingress[].ip`.
    pub(super) addresses: Vec<IpAddr>,
    /// [`ANNOTATION_POOL`].
    pub(super) pool: Option<String>,
    /// Why there is no address: the message of a condition.
    pub(super) refusal: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LbService {
    pub(super) request: Request,
    pub(super) record: Record,
    /// Whether the status has any ingress.
    pub(super) has_status: bool,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) usage: Usage,
    /// Seconds since the epoch.
    pub(super) created: i64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Request {
    /// The Service has another type or no ClusterIP.
    NotRequired,
    /// `loadBalancerClass` selects another implementation.
    OtherClass,
    Address(AddressRequest),
    Invalid(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AddressRequest {
    /// The family of each address.
    pub(super) families: Vec<Family>,
    /// Whether one family is enough (`PreferDualStack`).
    pub(super) prefers_dual_stack: bool,
    /// Specific addresses; empty for any.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) pool: Option<String>,
}

impl LbService {
    /// `class` is the `loadBalancerClass` of the Services that get addresses here.
    pub(super) fn from_object(object: &core::Service, class: Option<&str>) -> Self {
        let annotations = object.metadata.annotations.clone().unwrap_or_default();
        let ingress = service::load_balancer_ingress(object);
        let ports = service::ports(object).map(|port| UsedPort {
            protocol: port.protocol,
            port: port.number,
        });

        let key = SharingKey {
            sharing: annotation(&annotations, "allow-shared-ip")
                .unwrap_or_default()
                .to_string(),
            backend: if service::is_external_local(object) {
                selector_text(object)
            } else {
                String::new()
            },
        };

        Self {
            request: request(object, &annotations, class),
            record: Record {
                addresses: ingress
                    .iter()
                    .filter_map(|one| legacy::address(one.ip.as_deref()?))
                    .collect(),
                pool: annotations.get(ANNOTATION_POOL).cloned(),
                refusal: refusal(object).map(str::to_string),
            },
            has_status: !ingress.is_empty(),
            labels: object.metadata.labels.clone().unwrap_or_default(),
            usage: Usage {
                ports: ports.collect(),
                key,
            },
            created: object
                .metadata
                .creation_timestamp
                .as_ref()
                .map_or(0, |time| time.0.as_second()),
        }
    }

    /// Whether the Service has an address from the pools, or should have one.
    pub(super) fn is_candidate(&self) -> bool {
        matches!(self.request, Request::Address(_) | Request::Invalid(_))
    }
}

fn request(object: &core::Service, annotations: &BTreeMap<String, String>, class: Option<&str>) -> Request {
    if !service::is_load_balancer(object) {
        return Request::NotRequired;
    }
    if service::load_balancer_class(object) != class || svcnet_model::node_addresses::is_in_use(object) {
        return Request::OtherClass;
    }

    let mut families: Vec<Family> = service::cluster_ips(object).map(Family::of).collect();
    if families.is_empty() {
        return Request::NotRequired;
    }

    let from_spec = service::requested_load_balancer_ip(object);
    let annotated = annotation(annotations, "loadBalancerIPs");
    if from_spec.is_some() && annotated.is_some() {
        let reason = "service can not have both metallb.io/loadBalancerIPs and svc.Spec.LoadBalancerIP";
        return Request::Invalid(reason.to_string());
    }

    let mut addresses: Vec<IpAddr> = Vec::new();
    if let Some(list) = from_spec.or(annotated) {
        for text in list.split(',') {
            match text.trim().parse() {
                Ok(address) => addresses.push(address),
                Err(_) => return Request::Invalid(format!("invalid loadBalancerIPs {list:?}")),
            }
        }
    }

    let requested: Vec<Family> = addresses.iter().copied().map(Family::of).collect();
    let prefers_dual_stack = service::prefers_dual_stack(object);
    // A Service that only prefers two families may request an address of either one.
    if prefers_dual_stack && matches!(requested[..], [family] if families.contains(&family)) {
        families.clone_from(&requested);
    }
    if !addresses.is_empty() && !same_set(&requested, &families) {
        let list = super::addresses::quoted_list(&addresses);
        return Request::Invalid(format!(
            "requested loadBalancer IP(s) {list} does not match the ipFamily of the service"
        ));
    }

    Request::Address(AddressRequest {
        families,
        prefers_dual_stack,
        addresses,
        pool: annotation(annotations, "address-pool").map(ToString::to_string),
    })
}

fn same_set(a: &[Family], b: &[Family]) -> bool {
    a.len() == b.len() && a.iter().all(|one| b.contains(one)) && b.iter().all(|one| a.contains(one))
}

fn annotation<'a>(annotations: &'a BTreeMap<String, String>, name: &str) -> Option<&'a str> {
    PREFIXES
        .iter()
        .filter_map(|prefix| annotations.get(&format!("{prefix}/{name}")))
        .find(|value| !value.is_empty())
        .map(String::as_str)
}

fn selector_text(object: &core::Service) -> String {
    let pairs: Vec<String> = service::selector(object)
        .into_iter()
        .flatten()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    pairs.join(",")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(annotations: Value, mut spec: Value) -> LbService {
        let object = spec.as_object_mut().unwrap();
        object.entry("type").or_insert(json!("LoadBalancer"));
        object.entry("clusterIPs").or_insert(json!(["10.96.0.9"]));

        let object = json!({"metadata": {"name": "a", "annotations": annotations}, "spec": spec});
        LbService::from_object(&serde_json::from_value(object).unwrap(), None)
    }

    #[test]
    fn requests_may_use_either_prefix() {
        let address: IpAddr = "172.30.0.241".parse().unwrap();
        for (annotations, spec) in [
            (json!({"metallb.io/loadBalancerIPs": "172.30.0.241"}), json!({})),
            (
                json!({"metallb.universe.tf/loadBalancerIPs": " 172.30.0.241 "}),
                json!({}),
            ),
            (json!({}), json!({"loadBalancerIP": "172.30.0.241"})),
        ] {
            let Request::Address(request) = read(annotations, spec).request else {
                panic!("a request")
            };
            assert_eq!(request.addresses, [address]);
        }

        let both = json!({"metallb.io/address-pool": "p", "metallb.io/allow-shared-ip": "k"});
        let service = read(
            both,
            json!({"externalTrafficPolicy": "Local", "selector": {"a": "b", "c": "d"}}),
        );
        assert_eq!(
            service.usage.key,
            SharingKey {
                sharing: "k".to_string(),
                backend: "a=b,c=d".to_string()
            }
        );

        let Request::Address(request) = service.request else {
            panic!("a request")
        };
        assert_eq!(request.pool.as_deref(), Some("p"));
    }

    fn invalid_reason(annotations: Value, spec: Value) -> String {
        match read(annotations, spec).request {
            Request::Invalid(reason) => reason,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn invalid_requests_have_a_reason() {
        assert_eq!(
            invalid_reason(
                json!({"metallb.io/loadBalancerIPs": "1.1.1.1"}),
                json!({"loadBalancerIP": "1.1.1.1"})
            ),
            "service can not have both metallb.io/loadBalancerIPs and svc.Spec.LoadBalancerIP"
        );
        assert_eq!(
            invalid_reason(json!({"metallb.io/loadBalancerIPs": "x"}), json!({})),
            "invalid loadBalancerIPs \"x\""
        );
        assert_eq!(
            invalid_reason(json!({}), json!({"loadBalancerIP": "fd00::1"})),
            "requested loadBalancer IP(s) [\"fd00::1\"] does not match the ipFamily of the service"
        );
    }

    #[test]
    fn other_types_and_classes_get_no_address() {
        assert_eq!(
            read(json!({}), json!({"type": "NodePort"})).request,
            Request::NotRequired
        );
        assert_eq!(
            read(json!({}), json!({"clusterIPs": ["None"]})).request,
            Request::NotRequired
        );
        assert_eq!(
            read(json!({}), json!({"loadBalancerClass": "example.com/x"})).request,
            Request::OtherClass
        );
    }
}

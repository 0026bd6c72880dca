//! The LoadBalancer addresses that a Service requests, and its current ones.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1 as core;
use svcnet_model::address_annotations::{self, AddressAnnotation, KUBE_VIP_ADDRESSES};
use svcnet_model::metallb::refusal;
use svcnet_model::node_addresses;
use svcnet_model::read::service;
use svcnet_model::types::{Family, legacy};

use super::addresses::{SharingKey, SharingScope, Usage, UsedPort};

/// The pool of a Service's address, as MetalLB's controller records it.
pub(super) const ANNOTATION_POOL: &str = "metallb.io/ip-allocated-from-pool";

/// The prefixes of MetalLB's annotations, the current one first.
const PREFIXES: [&str; 2] = ["metallb.io", "metallb.universe.tf"];
/// The length at which messages cut the value of an annotation.
const VALUE_CHARS_MAX: usize = 100;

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
    /// Cilium's or kube-vip's request.
    pub(super) annotation: Option<AddressAnnotation>,
    /// The request without `annotation`, as earlier releases read it. The Service keeps addresses that meet
    /// it, so that an upgrade moves none.
    pub(super) earlier_request: Option<AddressRequest>,
    /// How the addresses differ from `annotation`.
    pub(super) difference: Option<String>,
    /// The `loadBalancerIP`, which may be the address of a node.
    pub(super) node_address: Option<IpAddr>,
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

        let address_annotation = AddressAnnotation::of(object);
        let earlier_request = match address_annotation {
            Some(_) => request(object, &annotations, None, class).into_valid(),
            None => None,
        };
        let request = request(object, &annotations, address_annotation.as_ref(), class);
        let difference = if request != Request::OtherClass || node_addresses::is_in_use(object) {
            address_annotations::difference(object)
        } else {
            None
        };

        let (sharing, scope) = sharing(object, &annotations);
        let key = SharingKey {
            sharing: sharing.to_string(),
            backend: if service::is_external_local(object) {
                selector_text(object)
            } else {
                String::new()
            },
        };

        Self {
            request,
            annotation: address_annotation,
            earlier_request,
            difference,
            node_address: node_addresses::requested_address(object),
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
                scope,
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

impl Request {
    fn into_valid(self) -> Option<AddressRequest> {
        match self {
            Self::Address(request) => Some(request),
            Self::NotRequired | Self::OtherClass | Self::Invalid(_) => None,
        }
    }
}

/// The sharing key of a Service, which is empty if it has none, and where the key is valid.
fn sharing<'a>(
    object: &'a core::Service,
    annotations: &'a BTreeMap<String, String>,
) -> (&'a str, SharingScope) {
    if let Some(key) = annotation(annotations, "allow-shared-ip") {
        return (key, SharingScope::Cluster);
    }

    // kube-vip itself shares across namespaces, but that would give tenants the addresses of others.
    let key = match address_annotations::sharing_key(object) {
        Some(key) => key,
        None if annotations
            .get(KUBE_VIP_ADDRESSES)
            .is_some_and(|value| !value.is_empty()) =>
        {
            KUBE_VIP_ADDRESSES
        }
        None => return ("", SharingScope::Cluster),
    };

    let namespaces: Vec<String> = address_annotations::sharing_namespaces(object)
        .map(str::to_string)
        .collect();
    if namespaces.iter().any(|namespace| namespace == "*") {
        (key, SharingScope::Cluster)
    } else {
        (key, SharingScope::Namespaces(namespaces))
    }
}

fn request(
    object: &core::Service,
    annotations: &BTreeMap<String, String>,
    address_annotation: Option<&AddressAnnotation>,
    class: Option<&str>,
) -> Request {
    if !service::is_load_balancer(object) {
        return Request::NotRequired;
    }
    if service::load_balancer_class(object) != class || node_addresses::is_in_use(object) {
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

    if annotated.is_none()
        && let Some(address_annotation) = address_annotation
    {
        match address_annotation.addresses() {
            Some(listed) => addresses = combine(addresses, listed),
            None if addresses.is_empty() => {
                let value: String = address_annotation.value.chars().take(VALUE_CHARS_MAX).collect();
                return Request::Invalid(format!(
                    "the annotation {} must list IP addresses, not {value:?}: host names and DHCP are not supported",
                    address_annotation.name
                ));
            }
            None => {}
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

/// Adds the addresses of an annotation to `spec.loadBalancerIP`, which takes precedence in its family.
fn combine(mut from_spec: Vec<IpAddr>, mut listed: Vec<IpAddr>) -> Vec<IpAddr> {
    listed.retain(|address| from_spec.iter().all(|other| other.is_ipv4() != address.is_ipv4()));
    from_spec.extend(listed);
    from_spec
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

//! Determines why a Service has no usable endpoint, for both `svcnet why` and `svcnet status`.
//!
//! The text continues a sentence that begins with the Service; see [`Reason::about`].

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::json;
use svcnet_model::forwarded_port::APP_PROTOCOL;
use svcnet_model::ingress_names::LABEL_ENTRANCE;
use svcnet_model::read::service::{self, ServicePort, TargetPort};
use svcnet_model::read::{endpoint_slice, pod};
use svcnet_model::selector::LabelSelector;
use svcnet_model::types::{Family, Pod, Protocol};

use crate::cluster::{Cluster, key_of, name_of, namespace_of};
use crate::missing_pods::missing_pods;
use crate::pod_problem::diagnose_pod;
use crate::reason::{Diagnosis, PodProblem, Reason, ReasonKind, labels_text, list, reason};
use crate::workload::display_kind;

/// The maximum number of suggested pods.
const SUGGESTIONS_MAX: usize = 3;
/// The maximum number of distinct causes in one message.
const CAUSES_MAX: usize = 3;

/// Why a Service port has no endpoint of a family.
pub(crate) fn no_endpoints(
    cluster: &Cluster,
    service: &Service,
    port: Option<ServicePort<'_>>,
    v6: bool,
) -> Diagnosis {
    let service_key = key_of(&service.metadata);
    let selector = selector(service);

    let labels = service.metadata.labels.as_ref();
    if let Some(entrance) = labels.and_then(|labels| labels.get(LABEL_ENTRANCE)) {
        return reason!(
            NoEndpointsWritten,
            {service: service_key},
            "has no endpoints: no node serves the entrance {entrance}"
        )
        .hint("check that the node selector of its IngressClass matches a node that runs the ingress")
        .into();
    }

    if selector.is_empty() {
        let reason = manual_endpoints(cluster, service, port, v6).unwrap_or_else(|| {
            reason!(
                NoEndpointsWritten,
                {service: service_key},
                "has no endpoints: it has no selector, and no EndpointSlice belongs to it"
            )
            .hint("set spec.selector, or create an EndpointSlice or Endpoints for it")
        });
        return reason.into();
    }

    if port.is_some_and(|port| port.app_protocol == Some(APP_PROTOCOL)) {
        return reason!(
            ListenerWithoutBackend,
            {service: service_key},
            "has no endpoints for this port: the Service that it forwards to is missing, or has none"
        )
        .hint("check the port's entry in tcp-services or udp-services, or its TCPRoute or UDPRoute")
        .into();
    }

    let matching = selected_pods(cluster, service);
    if matching.iter().all(|pod| is_terminating_or_finished(pod))
        && let Some(diagnosis) = missing_pods(cluster, service, &selector, matching.is_empty())
    {
        return diagnosis;
    }

    if matching.is_empty() {
        let labels = labels_text(&selector);
        let near = near_matches(cluster, service, &selector);
        let hint = if near.is_empty() {
            "run a pod with these labels, or correct spec.selector".to_string()
        } else {
            format!("almost: {}", list(&near))
        };

        return reason!(
            NoPodMatches,
            {service: service_key, selector: labels, near},
            "has no endpoints: no pod in its namespace has the labels {labels}"
        )
        .hint(hint)
        .into();
    }

    let ready: Vec<&Pod> = matching
        .iter()
        .copied()
        .filter(|pod| problem_of(cluster, service, pod, "it").is_none())
        .collect();

    if ready.is_empty() {
        // Terminated pods explain nothing while other pods should be running.
        let (terminated, active): (Vec<&Pod>, Vec<&Pod>) = matching
            .into_iter()
            .partition(|pod| is_terminating_or_finished(pod));
        let pods = if active.is_empty() { &terminated } else { &active };
        return diagnose_unready_pods(cluster, service, pods);
    }

    if let Some(reason) = port.and_then(|port| wrong_target_port(&service_key, port, &ready)) {
        return reason.into();
    }

    if ready
        .iter()
        .all(|pod| !pod::addresses(pod).iter().any(|ip| ip.is_ipv6() == v6))
    {
        return Reason::no_endpoint_of_family(&service_key, v6).into();
    }

    let pods: Vec<String> = ready.iter().map(|pod| key_of(&pod.metadata)).collect();
    let verb = if pods.len() == 1 { "is" } else { "are" };
    reason!(
        ControllerBehind,
        {service: service_key, pods},
        "has no endpoints although {} {verb} ready: the controller has not created them",
        list(&pods)
    )
    .hint("check that svcnet server (or svcnet controller) is running, and read its log")
    .into()
}

fn is_terminating_or_finished(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some() || pod::has_finished(pod)
}

/// Why none of these pods accepts connections. The pods of a Deployment usually share a cause, which is
/// reported once.
fn diagnose_unready_pods(cluster: &Cluster, service: &Service, pods: &[&Pod]) -> Diagnosis {
    let mut causes: Vec<Diagnosis> = Vec::new();
    for pod in pods {
        let subject = match cluster.root_owner(pod) {
            Some(creator) => format!("its {} {}", display_kind(&creator.kind), creator.name),
            None => format!("its pod {}", name_of(&pod.metadata)),
        };
        if let Some(cause) = problem_of(cluster, service, pod, &subject)
            && causes.iter().all(|known| known.reason.text != cause.reason.text)
        {
            causes.push(cause);
        }
    }

    let texts = causes
        .iter()
        .take(CAUSES_MAX)
        .map(|cause| cause.reason.text.as_str())
        .collect::<Vec<_>>()
        .join(", and ");

    let service_key = key_of(&service.metadata);
    let pods = pod_problems(cluster, service);
    let first = causes.into_iter().next();
    let mut reason = reason!(
        NoReadyPod,
        {service: service_key, pods, cause: first.as_ref().map(|cause| cause.reason.kind)},
        "has no ready endpoint: {texts}"
    );

    let Some(first) = first else {
        return reason.into();
    };
    reason.hint = first.reason.hint;
    Diagnosis { reason, ..first }
}

/// Why manually managed endpoints do not serve a port. Returns `None` if there are none.
fn manual_endpoints(
    cluster: &Cluster,
    service: &Service,
    port: Option<ServicePort<'_>>,
    v6: bool,
) -> Option<Reason> {
    let service_key = key_of(&service.metadata);
    let non_empty: Vec<&EndpointSlice> = cluster
        .slices_of(service)
        .filter(|slice| endpoint_slice::endpoints(slice).next().is_some())
        .collect();
    if non_empty.is_empty() {
        return None;
    }

    let expected = port.map_or("", |port| port.name);
    let protocol = port.map_or(Protocol::Tcp, |port| port.protocol);
    let mut serving = non_empty.clone();
    serving.retain(|slice| {
        endpoint_slice::ports(slice).any(|(name, other, _)| name == expected && other == protocol)
    });
    if serving.is_empty() {
        return Some(unmatched_port_name(&service_key, expected, protocol, &non_empty));
    }

    let family = if v6 { Family::V6 } else { Family::V4 };
    serving.retain(|slice| endpoint_slice::family(slice) == Some(family));
    if serving.is_empty() {
        return Some(Reason::no_endpoint_of_family(&service_key, v6));
    }

    let pods: Vec<PodProblem> = serving
        .iter()
        .flat_map(|slice| endpoint_slice::endpoints(slice))
        .filter_map(|endpoint| {
            let address = endpoint.address()?;
            Some(PodProblem {
                pod: address.to_string(),
                why: "its EndpointSlice marks it as not ready".to_string(),
            })
        })
        .collect();
    Some(reason!(NoReadyPod, {service: service_key, pods}, "has no ready endpoint: {}", list(&pods)))
}

fn unmatched_port_name(
    service: &str,
    expected: &str,
    protocol: Protocol,
    slices: &[&EndpointSlice],
) -> Reason {
    let mut ports: Vec<String> = slices
        .iter()
        .flat_map(|slice| endpoint_slice::ports(slice))
        .map(|(name, protocol, number)| port_text(name, protocol, number))
        .collect();
    ports.sort();
    ports.dedup();

    let protocol = protocol.as_str();
    let (description, hint) = if expected.is_empty() {
        let hint = "remove the port name in the EndpointSlice or Endpoints".to_string();
        (format!("{protocol} port without a name"), hint)
    } else {
        let hint = format!("name the port {expected} in the EndpointSlice or Endpoints as well");
        (format!("{protocol} port {expected:?}"), hint)
    };

    reason!(
        EndpointPortName,
        {service, port: expected, protocol, ports},
        "has no endpoints for its {description}: ports are matched by name, and its EndpointSlices have {}",
        list(&ports)
    )
    .hint(hint)
}

/// Formats a port as `http (8080/TCP)`, or as `27017/TCP without a name`.
fn port_text(name: &str, protocol: Protocol, number: u16) -> String {
    let place = format!("{number}/{}", protocol.as_str());
    match name {
        "" => format!("{place} without a name"),
        name => format!("{name} ({place})"),
    }
}

/// The matching pods that cannot be used.
pub(crate) fn pod_problems(cluster: &Cluster, service: &Service) -> Vec<PodProblem> {
    selected_pods(cluster, service)
        .into_iter()
        .filter_map(|pod| {
            let problem = problem_of(cluster, service, pod, "it")?;
            Some(PodProblem {
                pod: key_of(&pod.metadata),
                why: problem.reason.text,
            })
        })
        .collect()
}

/// Why a pod is not an endpoint of a Service. `subject` is the subject of the text.
fn problem_of(cluster: &Cluster, service: &Service, pod: &Pod, subject: &str) -> Option<Diagnosis> {
    let is_published = service::publishes_not_ready(service)
        && !pod::addresses(pod).is_empty()
        && pod.metadata.deletion_timestamp.is_none();
    if is_published {
        return None;
    }
    diagnose_pod(cluster, pod, subject)
}

fn selector(service: &Service) -> BTreeMap<String, String> {
    service::selector(service).cloned().unwrap_or_default()
}

/// The pods that match a Service's selector, in any state.
pub fn selected_pods<'a>(cluster: &'a Cluster, service: &Service) -> Vec<&'a Pod> {
    let labels = selector(service);
    if labels.is_empty() {
        return Vec::new();
    }

    let selector = LabelSelector::from_labels(&labels);
    let namespace = namespace_of(&service.metadata);
    cluster
        .pods
        .iter()
        .filter(|pod| namespace_of(&pod.metadata) == namespace)
        .filter(|pod| selector.matches_labels(pod.metadata.labels.as_ref()))
        .collect()
}

/// Pods with almost the right labels: a similar value, or the right labels in another namespace.
fn near_matches(cluster: &Cluster, service: &Service, selector: &BTreeMap<String, String>) -> Vec<String> {
    let namespace = namespace_of(&service.metadata);
    let mut near: Vec<(usize, String)> = Vec::new();
    for pod in &cluster.pods {
        let labels = pod.metadata.labels.clone().unwrap_or_default();
        if namespace_of(&pod.metadata) != namespace {
            if LabelSelector::from_labels(selector).matches_labels(Some(&labels)) {
                let text = format!("{} has them, in another namespace", key_of(&pod.metadata));
                near.push((0, text));
            }
            continue;
        }

        for (label, value) in &labels {
            let Some(expected) = selector.get(label) else {
                continue;
            };
            let distance = strsim::levenshtein(expected, value);
            if distance > 0 && distance <= 1 + expected.chars().count() / 3 {
                near.push((
                    distance,
                    format!("{} has {label}={value}", name_of(&pod.metadata)),
                ));
            }
        }
    }

    near.sort();
    near.into_iter()
        .take(SUGGESTIONS_MAX)
        .map(|(_, text)| text)
        .collect()
}

/// Checks whether any ready pod has the named `targetPort`.
fn wrong_target_port(service: &str, port: ServicePort<'_>, ready: &[&Pod]) -> Option<Reason> {
    let TargetPort::Name(target) = port.target else {
        return None;
    };

    let mut names: Vec<String> = Vec::new();
    for declared in ready.iter().flat_map(|pod| pod::ports(pod)) {
        if declared.protocol != port.protocol {
            continue;
        }
        if declared.name == Some(target) {
            return None;
        }

        let number = declared.number;
        let text = match declared.name {
            Some(name) => format!("{name} ({number})"),
            None => format!("{number} without a name"),
        };
        if !names.contains(&text) {
            names.push(text);
        }
    }

    names.sort();

    let text = format!(
        "has no endpoints: its targetPort {target:?} is not a container port of its pods, whose ports are {}",
        list(&names)
    );
    let details = json!({"service": service, "targetPort": target, "names": names});
    Some(
        Reason::new(ReasonKind::TargetPortName, text, details)
            .hint("give the container port this name, or set targetPort to one of the container's ports"),
    )
}

/// Reports a port that the endpoints of a headless Service do not declare. They may listen there anyway.
pub(crate) fn no_headless_port(service: &Service, port: &str, ports: &[String]) -> Reason {
    let key = key_of(&service.metadata);
    let mut reason = Reason::no_such_port(&key, port, ports);
    if service::ports(service).any(|own| own.number.to_string() == port) {
        reason.text = format!(
            "the Service {key} is headless, so its port {port} is not mapped; it has {}",
            list(ports)
        );
        return reason.hint("connect to the targetPort, or recreate the Service without clusterIP: None");
    }
    reason.mark_suspected_if(port.parse::<u16>().is_ok())
}

/// How to admit a client. The ingress overwrites the Service of an entrance.
pub(crate) fn source_range_hint(service: &Service, source: IpAddr) -> String {
    let labels = service.metadata.labels.as_ref();
    let Some(entrance) = labels.and_then(|labels| labels.get(LABEL_ENTRANCE)) else {
        return format!("add {source} to spec.loadBalancerSourceRanges");
    };

    let length = if source.is_ipv6() { 128 } else { 32 };
    format!(
        "add {source}/{length} to the annotation service.beta.kubernetes.io/load-balancer-source-ranges of \
         the IngressClass {entrance}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_source_ranges_of_an_entrance_are_changed_on_its_class() {
        let service = json!({"metadata": {"labels": {LABEL_ENTRANCE: "private"}}});
        let hint = source_range_hint(&serde_json::from_value(service).unwrap(), [10, 0, 0, 1].into());
        assert!(hint.starts_with("add 10.0.0.1/32 to the annotation"), "{hint}");
        assert!(hint.ends_with("IngressClass private"), "{hint}");
    }
}

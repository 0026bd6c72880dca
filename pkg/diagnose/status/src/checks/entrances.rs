//! Entrances that serve nothing. `addresses` reports those whose address is pending.

use k8s_openapi::api::networking::v1::IngressClass;
use svcnet_model::ingress_class::{self, Owner};
use svcnet_model::ingress_names::entrance_service;

use super::ServiceIndex;
use crate::catalogue::FindingId as Id;
use crate::cluster_view::ClusterView;
use crate::finding::{Finding, ObjectRef, Remedy};

pub(super) fn check(view: &ClusterView, index: &ServiceIndex<'_>) -> Vec<Finding> {
    let classes = view.routing.classes.iter().flatten();
    classes
        .filter(|class| ingress_class::owner(class) == Owner::Entrance)
        .filter_map(|class| check_entrance(view, index, class))
        .collect()
}

fn check_entrance(view: &ClusterView, index: &ServiceIndex<'_>, class: &IngressClass) -> Option<Finding> {
    let name = class.metadata.name.as_deref().unwrap_or_default();
    let service = entrance_service(name);
    let edit = Remedy::with_command("correct the class", format!("kubectl edit ingressclass {name}"));

    let selector = match ingress_class::entrance_nodes(class) {
        Ok(selector) => selector,
        Err(error) => return Some(finding(name, &error.to_string(), edit)),
    };

    let mut nodes = view.objects.cluster.nodes.iter();
    if !nodes.any(|node| selector.matches_labels(node.metadata.labels.as_ref())) {
        return Some(finding(name, &format!("no node matches {selector}"), edit));
    }

    if index.get(&service).is_none() {
        let command = "kubectl get events -A --field-selector reason=EntranceUnavailable";
        let why = format!("its Service {service} does not exist");
        return Some(finding(
            name,
            &why,
            Remedy::with_command("find the cause", command),
        ));
    }

    if index.has_endpoints(&service) {
        return None;
    }

    let command = format!(
        "kubectl -n {} describe service {}",
        service.namespace, service.name
    );
    let remedy = Remedy::with_command("check that its nodes run the ingress and have its ports", command);
    Some(finding(name, "none of its nodes listens for it", remedy))
}

fn finding(name: &str, why: &str, remedy: Remedy) -> Finding {
    let cause = format!("the entrance {name} serves no Ingress: {why}");
    Finding::new(
        Id::EntranceUnavailable,
        ObjectRef::new("IngressClass", name),
        cause,
    )
    .remedy(remedy)
}

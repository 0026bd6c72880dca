//! Reports Ingresses and routes as unchecked, in the core build.

use k8s_openapi::api::core::v1::Service;

use super::ServiceIndex;
use super::policies::Policies;
use crate::catalogue::FindingId;
use crate::cluster_view::ClusterView;
use crate::finding::{Finding, ObjectRef};
use crate::routing_objects::RoutingObjects;

pub(super) fn check(view: &ClusterView, _: &ServiceIndex<'_>, _: &Policies) -> Vec<Finding> {
    let Some(why) = &view.routing.unread else {
        return Vec::new();
    };
    let finding = Finding::new(FindingId::RoutesUnchecked, ObjectRef::cluster(), why);
    vec![finding.remedy("run this command with the full build, from any machine with a kubeconfig")]
}

pub(super) fn is_service_of_faulty_gateway(_: &RoutingObjects, _: &Service) -> bool {
    false
}

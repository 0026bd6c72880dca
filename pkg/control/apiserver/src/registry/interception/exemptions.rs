//! The writes that no webhook can stop, so that heartbeats, joining and the data plane outlive any webhook.
//! docs/admission.md lists them.

use svcnet_admission::{Operation, Policy};
use svcnet_api::wellknown::{CONFIG_MAP_NAMES, NAMESPACE_SYSTEM};
use svcnet_api::{metallb, unstored};

use crate::auth::{Role, User};
use crate::object::Subresource;
use crate::registry::WriteRequest;

const LEASES: GroupResource = ("coordination.k8s.io", LEASES_PLURAL);
pub(super) const LEASES_PLURAL: &str = "leases";

type GroupResource = (&'static str, &'static str);

/// The resources that keep nodes and Services working, by group, including their subresources.
pub(super) const INFRASTRUCTURE: [GroupResource; 8] = [
    ("", "nodes"),
    ("", "endpoints"),
    LEASES,
    ("discovery.k8s.io", "endpointslices"),
    ("networking.k8s.io", "ipaddresses"),
    ("networking.k8s.io", "servicecidrs"),
    ("storage.k8s.io", "csinodes"),
    (metallb::GROUP, "servicel2statuses"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Exemption {
    None,
    /// Exempt from webhooks, and from policies that match the resource only by a wildcard. A policy cannot be
    /// down, so one that names the resource still applies.
    Infrastructure,
    /// Exempt from all policies, but not from webhooks (Kubernetes, pkg/kubeapiserver/admission/exclusion).
    Review,
    Full,
}

impl Exemption {
    pub(super) fn of(request: &WriteRequest, operation: Operation) -> Self {
        let kind = request.kind;
        let user = &request.user;
        let resource = (kind.group, kind.plural);
        let is_infrastructure = INFRASTRUCTURE.contains(&resource);

        // The server deletes on behalf of users when it collects garbage or empties a namespace.
        if *user == User::apiserver() {
            let is_for_user = operation == Operation::Delete && !is_infrastructure && kind.lifetime.is_none();
            return if is_for_user { Self::None } else { Self::Full };
        }

        let is_node = user.node().is_some();
        let is_system_component = is_node || user.role == Role::Controller;
        if unstored::reviews()
            .iter()
            .any(|review| std::ptr::eq(*review, kind))
        {
            // Kubelets authenticate and authorize their clients with reviews.
            return if is_system_component {
                Self::Full
            } else {
                Self::Review
            };
        }

        // Without their Leases, all nodes count as down and no controller runs.
        if is_system_component && resource == LEASES {
            return Self::Full;
        }

        if operation == Operation::Connect || !is_system_component {
            return Self::None;
        }

        let is_exempt = match (resource, &request.subresource) {
            (("", "pods" | "services"), Subresource::Status) => true,
            // Nodes register the Pods that already run on them, such as that of the ingress.
            (("", "pods"), Subresource::None) => is_node && operation != Operation::Delete,
            (("", "configmaps"), Subresource::None) => {
                request.namespace == NAMESPACE_SYSTEM && request.name == CONFIG_MAP_NAMES
            }
            _ => is_infrastructure,
        };
        if is_exempt {
            Self::Infrastructure
        } else {
            Self::None
        }
    }

    pub(super) fn calls_webhooks(self) -> bool {
        matches!(self, Self::None | Self::Review)
    }

    pub(super) fn covers(self, policy: &Policy, request: &WriteRequest) -> bool {
        match self {
            Self::None => false,
            Self::Infrastructure => !policy.criteria.names(request.kind.plural),
            Self::Review | Self::Full => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use svcnet_api::registry::kinds;

    use super::*;
    use crate::object::Verb;

    fn user(name: &str, group: &str) -> User {
        User::new(name, [group.to_string()])
    }

    #[test]
    fn only_the_infrastructure_writes_of_svcnet_are_exempt() {
        use Exemption::{Full, Infrastructure, None};
        use Operation::{Create, Delete, Update};

        let node = user("system:node:n1", "system:nodes");
        let controller = user("controller", "system:controller");
        let server = User::apiserver();
        let admin = user("admin", "system:masters");
        let impostor = user("system:apiserver", "developers");

        for (user, operation, resource, expected) in [
            (&node, Update, "leases", Full),
            (&controller, Create, "leases", Full),
            (&admin, Update, "leases", None),
            (&node, Create, "nodes", Infrastructure),
            (&node, Update, "pods/status", Infrastructure),
            (&node, Create, "pods", Infrastructure),
            (&node, Delete, "pods", None),
            (&controller, Update, "services/status", Infrastructure),
            (&controller, Delete, "endpointslices", Infrastructure),
            (&controller, Create, "pods", None),
            (&controller, Update, "services", None),
            (&server, Create, "configmaps", Full),
            (&server, Delete, "events", Full),
            (&server, Delete, "endpointslices", Full),
            (&server, Delete, "configmaps", None),
            (&admin, Update, "nodes", None),
            (&impostor, Create, "configmaps", None),
        ] {
            let (plural, subresource) = resource.split_once('/').unwrap_or((resource, ""));
            let kind = kinds().iter().find(|kind| kind.plural == plural).unwrap();
            let request = WriteRequest {
                user: user.clone(),
                subresource: Subresource::from_name(subresource),
                ..WriteRequest::internal(Verb::Update, kind, "", "a")
            };

            assert_eq!(
                Exemption::of(&request, operation),
                expected,
                "{} {resource}",
                user.name
            );
        }
    }
}

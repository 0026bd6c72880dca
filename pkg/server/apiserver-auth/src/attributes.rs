//! The attributes of a request that authorization depends on, and the error for a refused request.

use serde_json::json;
use svcnet_api::{ApiError, Kind, Reason};
use svcnet_apiserver_object::Subresource;

use super::User;

/// The subresource that forwards to a pod or a kubelet.
pub const PROXY: &str = "proxy";
pub(super) const READS: [&str; 3] = ["get", "list", "watch"];

/// A request for a resource. The resource need not be served: access reviews may refer to `nodes/metrics` or
/// to the kinds of add-ons.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Attributes<'a> {
    pub verb: &'a str,
    pub group: &'a str,
    /// The plural name, as in URLs.
    pub resource: &'a str,
    pub subresource: &'a str,
    pub namespace: &'a str,
    /// The object's name. Also set for lists and watches that select a single name.
    pub name: &'a str,
}

impl<'a> Attributes<'a> {
    /// A request for all objects of a resource, in all namespaces.
    pub fn new(verb: &'a str, group: &'a str, resource: &'a str) -> Self {
        Self {
            verb,
            group,
            resource,
            ..Self::default()
        }
    }

    /// A request for objects of a served kind.
    pub fn of(verb: &'a str, kind: &Kind, namespace: &'a str, name: &'a str) -> Self {
        Self {
            verb,
            group: kind.group,
            resource: kind.plural,
            subresource: "",
            namespace,
            name,
        }
    }

    #[must_use]
    pub fn with_verb(self, verb: &'a str) -> Self {
        Self { verb, ..self }
    }

    #[must_use]
    pub fn with_subresource(self, subresource: &'a str) -> Self {
        Self { subresource, ..self }
    }

    #[must_use]
    pub fn with_namespace(self, namespace: &'a str) -> Self {
        Self { namespace, ..self }
    }

    #[must_use]
    pub fn with_name(self, name: &'a str) -> Self {
        Self { name, ..self }
    }

    pub(super) fn is_read(&self) -> bool {
        READS.contains(&self.verb)
    }

    /// 403 with kube-apiserver's message, for a user who lacks the permission. `reason` may be empty.
    pub(super) fn denied(&self, user: &User, reason: &str) -> ApiError {
        let Self {
            verb,
            group,
            resource,
            subresource,
            namespace,
            ..
        } = *self;

        let slash = if subresource.is_empty() { "" } else { "/" };
        let scope = match namespace {
            "" => "at the cluster scope".to_string(),
            _ => format!("in the namespace \"{namespace}\""),
        };
        let colon = if reason.is_empty() { "" } else { ": " };

        self.forbidden(&format!(
            "User \"{}\" cannot {verb} resource \"{resource}{slash}{subresource}\" in API group \"{group}\" \
             {scope}{colon}{reason}",
            user.name
        ))
    }

    /// 403 with this explanation.
    pub(super) fn forbidden(&self, reason: &str) -> ApiError {
        let mut details = json!({"kind": self.resource});
        let mut object = self.resource.to_string();
        if !self.group.is_empty() {
            details["group"] = self.group.into();
            object = format!("{object}.{}", self.group);
        }
        if !self.name.is_empty() {
            details["name"] = self.name.into();
            object = format!("{object} \"{}\"", self.name);
        }

        let mut error = ApiError::new(Reason::Forbidden, format!("{object} is forbidden: {reason}"));
        error.details = Some(details);
        error
    }
}

/// The node whose agent a request queries, by port-forwarding to the pseudo-Pod `agent:NODE`.
pub fn agent_of<'a>(attributes: &Attributes<'a>) -> Option<&'a str> {
    let is_forwarded = attributes.group.is_empty()
        && attributes.resource == "pods"
        && attributes.subresource == Subresource::PortForward.as_str();
    if !is_forwarded || attributes.namespace != svcnet_agent_api::NAMESPACE {
        return None;
    }
    attributes.name.strip_prefix(svcnet_agent_api::AGENT_PREFIX)
}

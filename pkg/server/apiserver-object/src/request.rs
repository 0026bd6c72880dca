//! The verb and the subresource of a request.

use std::fmt;

/// What a request does to its objects (k8s.io/apiserver, pkg/endpoints/request).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verb {
    Get,
    List,
    Watch,
    Create,
    Update,
    Patch,
    Delete,
    DeleteCollection,
    /// `OPTIONS` on the subresource `proxy`. Kubernetes has no verb for it, so in practice only `*` grants
    /// it.
    Options,
    /// The deprecated path prefix `proxy` of an aggregated API.
    Proxy,
    /// The path does not allow the method. The name of this verb is empty.
    Unsupported,
}

/// The part of an object, or the action on it, that follows the object's name in a path.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Subresource {
    /// The object itself.
    None,
    Approval,
    Attach,
    /// Assigns a Pod to a node.
    Binding,
    /// Adds containers for debugging to a running Pod.
    EphemeralContainers,
    /// Deletes a Pod unless a PodDisruptionBudget forbids it.
    Eviction,
    Exec,
    Finalize,
    /// The output of containers, which may contain secrets.
    Log,
    PortForward,
    /// Forwards to a pod or a kubelet.
    Proxy,
    Resize,
    /// The number of replicas.
    Scale,
    Status,
    /// Issues tokens of a ServiceAccount.
    Token,
    /// A subresource that no kind has here. Requests for it are still authorized and audited by its name.
    Unknown(String),
}

impl Verb {
    /// `None` for the other verbs that RBAC rules and access reviews may contain, such as `escalate`.
    pub fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "get" => Self::Get,
            "list" => Self::List,
            "watch" => Self::Watch,
            "create" => Self::Create,
            "update" => Self::Update,
            "patch" => Self::Patch,
            "delete" => Self::Delete,
            "deletecollection" => Self::DeleteCollection,
            "options" => Self::Options,
            "proxy" => Self::Proxy,
            _ => return None,
        })
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::List => "list",
            Self::Watch => "watch",
            Self::Create => "create",
            Self::Update => "update",
            Self::Patch => "patch",
            Self::Delete => "delete",
            Self::DeleteCollection => "deletecollection",
            Self::Options => "options",
            Self::Proxy => "proxy",
            Self::Unsupported => "",
        }
    }

    pub fn is_read(self) -> bool {
        matches!(self, Self::Get | Self::List | Self::Watch)
    }
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Subresource {
    pub fn from_name(name: &str) -> Self {
        match name {
            "" => Self::None,
            "approval" => Self::Approval,
            "attach" => Self::Attach,
            "binding" => Self::Binding,
            "ephemeralcontainers" => Self::EphemeralContainers,
            "eviction" => Self::Eviction,
            "exec" => Self::Exec,
            "finalize" => Self::Finalize,
            "log" => Self::Log,
            "portforward" => Self::PortForward,
            "proxy" => Self::Proxy,
            "resize" => Self::Resize,
            "scale" => Self::Scale,
            "status" => Self::Status,
            "token" => Self::Token,
            _ => Self::Unknown(name.to_string()),
        }
    }

    pub fn as_str(&self) -> &str {
        match self {
            Self::None => "",
            Self::Approval => "approval",
            Self::Attach => "attach",
            Self::Binding => "binding",
            Self::EphemeralContainers => "ephemeralcontainers",
            Self::Eviction => "eviction",
            Self::Exec => "exec",
            Self::Finalize => "finalize",
            Self::Log => "log",
            Self::PortForward => "portforward",
            Self::Proxy => "proxy",
            Self::Resize => "resize",
            Self::Scale => "scale",
            Self::Status => "status",
            Self::Token => "token",
            Self::Unknown(name) => name,
        }
    }

    pub fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }

    /// Whether the subresource opens an interactive stream into a pod.
    pub fn is_pod_session(&self) -> bool {
        matches!(self, Self::Attach | Self::Exec | Self::PortForward)
    }

    /// Whether the subresource gives access to the inside of a pod or to a node.
    pub fn is_pod_or_node_access(&self) -> bool {
        *self == Self::Proxy || self.is_pod_session()
    }

    /// Whether requests for the subresource are exempt from the request timeout.
    pub fn is_long_running(&self) -> bool {
        *self == Self::Log || self.is_pod_or_node_access()
    }
}

impl fmt::Display for Subresource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Authorization receives the names, so parsing must not change them.
    #[test]
    fn names_round_trip() {
        for name in "get list watch create update patch delete deletecollection options proxy".split(' ') {
            assert_eq!(Verb::from_name(name).map(Verb::as_str), Some(name));
        }
        for name in ["", "*", "GET", "escalate"] {
            assert_eq!(Verb::from_name(name), None);
        }

        let known = "approval attach binding ephemeralcontainers eviction exec finalize log portforward \
                     proxy resize scale status token";
        for name in known.split(' ').chain(["", "*", "Status", "metrics"]) {
            assert_eq!(Subresource::from_name(name).as_str(), name);
        }
    }
}

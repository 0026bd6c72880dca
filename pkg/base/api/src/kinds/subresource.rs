//! Objects of subresources. They are not stored, and have no URLs of their own.

use crate::kind::Kind;

/// The number of replicas of a workload, at `scale`.
pub static SCALE: Kind = Kind {
    group: "autoscaling",
    kind: "Scale",
    plural: "scales",
    singular: "scale",
    ..Kind::BASE
};

/// A request to delete a pod unless a PodDisruptionBudget forbids it, at `eviction`.
pub static EVICTION: Kind = Kind {
    group: "policy",
    kind: "Eviction",
    plural: "evictions",
    singular: "eviction",
    ..Kind::BASE
};

/// The request for a token of a ServiceAccount, at `token`.
pub static TOKEN_REQUEST: Kind = Kind {
    group: "authentication.k8s.io",
    kind: "TokenRequest",
    plural: "tokenrequests",
    singular: "tokenrequest",
    ..Kind::BASE
};

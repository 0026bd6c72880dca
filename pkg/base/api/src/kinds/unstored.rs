//! Kinds that have URLs but no stored objects: the server evaluates them for each request.

use serde_json::Value;

use crate::columns::{NAME, column};
use crate::kind::{Column, Kind};
use crate::rules::Fields;

/// Assigns a Pod to a node, as its subresource `binding` does.
pub static BINDING: Kind = Kind {
    kind: "Binding",
    plural: "bindings",
    singular: "binding",
    ..Kind::BASE
};

/// The health of a part of the control plane. Unlike the other kinds here, it is read instead of created.
pub static COMPONENT_STATUS: Kind = Kind {
    kind: "ComponentStatus",
    plural: "componentstatuses",
    singular: "componentstatus",
    short_names: &["cs"],
    namespaced: false,
    columns: &COMPONENT_COLUMNS,
    deprecated: Some("v1 ComponentStatus is deprecated in v1.19+"),
    ..Kind::BASE
};

pub static SELF_SUBJECT_REVIEW: Kind = Kind {
    kind: "SelfSubjectReview",
    plural: "selfsubjectreviews",
    singular: "selfsubjectreview",
    ..AUTHENTICATION
};

pub static TOKEN_REVIEW: Kind = Kind {
    kind: "TokenReview",
    plural: "tokenreviews",
    singular: "tokenreview",
    ..AUTHENTICATION
};

pub static LOCAL_SUBJECT_ACCESS_REVIEW: Kind = Kind {
    kind: "LocalSubjectAccessReview",
    plural: "localsubjectaccessreviews",
    singular: "localsubjectaccessreview",
    namespaced: true,
    ..AUTHORIZATION
};

pub static SELF_SUBJECT_ACCESS_REVIEW: Kind = Kind {
    kind: "SelfSubjectAccessReview",
    plural: "selfsubjectaccessreviews",
    singular: "selfsubjectaccessreview",
    ..AUTHORIZATION
};

pub static SELF_SUBJECT_RULES_REVIEW: Kind = Kind {
    kind: "SelfSubjectRulesReview",
    plural: "selfsubjectrulesreviews",
    singular: "selfsubjectrulesreview",
    ..AUTHORIZATION
};

pub static SUBJECT_ACCESS_REVIEW: Kind = Kind {
    kind: "SubjectAccessReview",
    plural: "subjectaccessreviews",
    singular: "subjectaccessreview",
    ..AUTHORIZATION
};

static REVIEWS: [&Kind; 6] = [
    &SELF_SUBJECT_REVIEW,
    &TOKEN_REVIEW,
    &LOCAL_SUBJECT_ACCESS_REVIEW,
    &SELF_SUBJECT_ACCESS_REVIEW,
    &SELF_SUBJECT_RULES_REVIEW,
    &SUBJECT_ACCESS_REVIEW,
];

const AUTHENTICATION: Kind = Kind {
    group: "authentication.k8s.io",
    namespaced: false,
    ..Kind::BASE
};

const AUTHORIZATION: Kind = Kind {
    group: "authorization.k8s.io",
    namespaced: false,
    ..Kind::BASE
};

const COMPONENT_COLUMNS: [Column; 4] = [
    NAME,
    column("Status", "Status of the component conditions", |component, _| {
        let status = match component["conditions"][0].text("status") {
            "" => "Unknown",
            "True" => "Healthy",
            _ => "Unhealthy",
        };
        Value::from(status)
    }),
    column(
        "Message",
        "Message of the component conditions",
        |component, _| Value::from(component["conditions"][0].text("message")),
    ),
    column("Error", "Error of the component conditions", |component, _| {
        Value::from(component["conditions"][0].text("error"))
    }),
];

/// The reviews of users and of their permissions.
pub fn reviews() -> &'static [&'static Kind] {
    &REVIEWS
}

//! APIService: a group version that another server provides.

use crate::kind::{Kind, NameRule};

pub(crate) const KIND: Kind = Kind {
    group: "apiregistration.k8s.io",
    kind: "APIService",
    plural: "apiservices",
    singular: "apiservice",
    categories: &["api-extensions"],
    namespaced: false,
    name_rule: NameRule::PathSegment,
    status: true,
    revision_required: true,
    ..Kind::BASE
};

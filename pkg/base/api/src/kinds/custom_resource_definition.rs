//! CustomResourceDefinition. Its defaults and validation need a CEL compiler, and are in `svcnet-crd`.

use crate::columns::{CREATED_AT, NAME};
use crate::kind::Kind;

pub(crate) const KIND: Kind = Kind {
    group: "apiextensions.k8s.io",
    kind: "CustomResourceDefinition",
    plural: "customresourcedefinitions",
    singular: "customresourcedefinition",
    short_names: &["crd", "crds"],
    categories: &["api-extensions"],
    namespaced: false,
    status: true,
    status_keeps: &["labels", "annotations", "finalizers", "ownerReferences"],
    revision_required: true,
    generation: true,
    columns: &[NAME, CREATED_AT],
    filled_in: &[&["status"]],
    ..Kind::BASE
};

//! CustomResourceDefinition. svcnet has none, since its kinds are built in, but kubectl lists them before it
//! reports "no matches for kind", and aborts a whole `apply` if it cannot.

use crate::columns::{CREATED_AT, NAME};
use crate::kind::{Column, Kind};

pub(crate) const KIND: Kind = Kind {
    group: "apiextensions.k8s.io",
    kind: "CustomResourceDefinition",
    plural: "customresourcedefinitions",
    singular: "customresourcedefinition",
    short_names: &["crd", "crds"],
    categories: &["api-extensions"],
    namespaced: false,
    status: true,
    volatile: true,
    columns: &COLUMNS,
    always_empty: Some(
        "svcnet does not accept CustomResourceDefinitions: its kinds are built in, and `kubectl \
         api-resources` lists them",
    ),
    ..Kind::BASE
};

const COLUMNS: [Column; 2] = [NAME, CREATED_AT];

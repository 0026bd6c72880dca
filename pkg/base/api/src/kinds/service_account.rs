//! ServiceAccount: the identity of processes in pods.

use crate::columns::{AGE, NAME};
use crate::kind::{Column, Kind};

pub(crate) const KIND: Kind = Kind {
    kind: "ServiceAccount",
    plural: "serviceaccounts",
    singular: "serviceaccount",
    short_names: &["sa"],
    columns: &COLUMNS,
    issues_tokens: true,
    ..Kind::BASE
};

const COLUMNS: [Column; 2] = [NAME, AGE];

//! ServiceAccount: the identity of processes in pods.

use serde_json::json;

use crate::columns::{AGE, NAME, column};
use crate::kind::{Column, Kind};
use crate::rules::Fields;

pub(crate) const KIND: Kind = Kind {
    kind: "ServiceAccount",
    plural: "serviceaccounts",
    singular: "serviceaccount",
    short_names: &["sa"],
    columns: &COLUMNS,
    issues_tokens: true,
    ..Kind::BASE
};

const COLUMNS: [Column; 3] = [
    NAME,
    column(
        "Secrets",
        "Secrets is a list of the secrets in the same namespace that pods running using this ServiceAccount are allowed to use.",
        |account, _| json!(account.list("secrets").len()),
    ),
    AGE,
];

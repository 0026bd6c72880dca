//! Fields of ReferenceGrants.

use serde_json::Value;

use crate::fields::Fields as _;

/// An entry of `spec.from`.
pub(crate) struct Source<'a> {
    pub(crate) group: &'a str,
    pub(crate) kind: &'a str,
    pub(crate) namespace: &'a str,
}

/// An entry of `spec.to`.
pub(crate) struct Target<'a> {
    pub(crate) group: &'a str,
    pub(crate) kind: &'a str,
    /// Empty for all objects of the kind.
    pub(crate) name: &'a str,
}

pub(crate) fn sources(spec: &Value) -> impl Iterator<Item = Source<'_>> {
    spec.list("from").iter().map(|from| Source {
        group: from.text("group"),
        kind: from.text("kind"),
        namespace: from.text("namespace"),
    })
}

pub(crate) fn targets(spec: &Value) -> impl Iterator<Item = Target<'_>> {
    spec.list("to").iter().map(|to| Target {
        group: to.text("group"),
        kind: to.text("kind"),
        name: to.text("name"),
    })
}

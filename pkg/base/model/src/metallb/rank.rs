//! Decides which objects of metallb.io have an effect, and which of several pools an address belongs to.
//!
//! As in MetalLB, only objects in `metallb-system` have an effect: write access to another namespace must not
//! be enough to assign addresses of the network. The API server annotates objects in other namespaces. An
//! object without the annotation predates it, and stays in effect until it is moved.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::wellknown::NAMESPACE_METALLB;

/// Annotation of an IPAddressPool or L2Advertisement that has no effect because it is not in
/// `metallb-system`. The API server sets it, and clients cannot remove it.
pub const ANNOTATION_IGNORED: &str = "svcnet.io/ignored";

/// Whether an object has an effect, depending on its namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NamespaceEffect {
    /// In `metallb-system`.
    Home,
    /// In another namespace, and created before the annotation existed: in effect until it is moved.
    Older,
    /// In another namespace, without effect.
    Ignored,
}

impl NamespaceEffect {
    pub fn of(meta: &ObjectMeta) -> Self {
        if meta.namespace.as_deref() == Some(NAMESPACE_METALLB) {
            Self::Home
        } else if meta
            .annotations
            .as_ref()
            .is_some_and(|annotations| annotations.contains_key(ANNOTATION_IGNORED))
        {
            Self::Ignored
        } else {
            Self::Older
        }
    }
}

/// Precedence of pools: an address belongs to the first one that contains it. Pools in `metallb-system` come
/// first, so that Services keep their addresses when a pool is moved there. After that, older pools come
/// first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rank {
    effect: NamespaceEffect,
    /// In seconds since the epoch, the resolution of the API.
    created: i64,
    namespace: Box<str>,
    name: Box<str>,
}

impl Rank {
    pub fn of(meta: &ObjectMeta) -> Self {
        Self {
            effect: NamespaceEffect::of(meta),
            created: meta
                .creation_timestamp
                .as_ref()
                .map_or(0, |time| time.0.as_second()),
            namespace: meta.namespace.as_deref().unwrap_or_default().into(),
            name: meta.name.as_deref().unwrap_or_default().into(),
        }
    }

    pub fn namespace_effect(&self) -> NamespaceEffect {
        self.effect
    }

    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    pub fn name(&self) -> &str {
        &self.name
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn rank(metadata: Value) -> Rank {
        Rank::of(&serde_json::from_value(metadata).unwrap())
    }

    fn in_metallb_system(name: &str, created: &str) -> Value {
        json!({"namespace": "metallb-system", "name": name, "creationTimestamp": created})
    }

    #[test]
    fn pools_in_metallb_system_come_first_then_older_ones() {
        let old = "2026-01-01T00:00:00Z";
        let new = "2026-01-02T00:00:00Z";
        let mut ranks = [
            rank(json!({"namespace": "a", "name": "ignored", "annotations": {ANNOTATION_IGNORED: "x"}})),
            rank(json!({"namespace": "a", "name": "elsewhere", "creationTimestamp": old})),
            rank(in_metallb_system("b", new)),
            rank(in_metallb_system("a", new)),
            rank(in_metallb_system("z", old)),
        ];

        ranks.sort();

        let names: Vec<&str> = ranks.iter().map(Rank::name).collect();
        assert_eq!(names, ["z", "a", "b", "elsewhere", "ignored"]);

        let effects = ranks.map(|rank| rank.namespace_effect());
        assert_eq!(
            effects[2..],
            [
                NamespaceEffect::Home,
                NamespaceEffect::Older,
                NamespaceEffect::Ignored
            ]
        );
    }

    #[test]
    fn the_annotation_has_no_effect_in_metallb_system() {
        let annotated =
            json!({"namespace": "metallb-system", "name": "a", "annotations": {ANNOTATION_IGNORED: "x"}});
        assert_eq!(rank(annotated).namespace_effect(), NamespaceEffect::Home);
    }
}

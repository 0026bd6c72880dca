//! Deprecated items of earlier releases. Each `pub(crate)` module is re-exported by the module it is named
//! after.

pub(crate) mod quota {
    use serde_json::Value;

    use crate::kind::Kind;
    use crate::quota::{matches_kind, matches_scopes, missing_resources};

    #[deprecated = "renamed to `matches_kind`"]
    pub fn concerns(quota: &Value, kind: &Kind) -> bool {
        matches_kind(quota, kind)
    }

    #[deprecated = "renamed to `matches_scopes`"]
    pub fn counts(quota: &Value, kind: &Kind, object: &Value) -> bool {
        matches_scopes(quota, kind, object)
    }

    #[deprecated = "renamed to `missing_resources`"]
    pub fn unstated(quota: &Value, pod: &Value) -> Option<String> {
        missing_resources(quota, pod)
    }
}

//! The API approval annotation, which definitions in the protected groups `*.k8s.io` and `*.kubernetes.io`
//! need.

use serde_json::Value;
use svcnet_api::{FieldError, FieldPath, Fields};

use super::client_config::Url;

const ANNOTATION: &str = "api-approved.kubernetes.io";
const POLICY: &str = "https://github.com/kubernetes/enhancements/pull/1111";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Approval {
    Approved,
    Bypassed,
    Missing,
    Invalid,
}

impl Approval {
    /// The state and its explanation. `None` if the group is not protected.
    pub(crate) fn of(definition: &Value) -> Option<(Self, String)> {
        let group = format!(".{}", definition["spec"].text("group"));
        if !group.ends_with(".k8s.io") && !group.ends_with(".kubernetes.io") {
            return None;
        }

        let value = definition["metadata"]["annotations"].text(ANNOTATION);
        let rule = format!("protected groups must have approval annotation \"{ANNOTATION}\"");
        Some(if value.is_empty() {
            (Self::Missing, format!("{rule}, see {POLICY}"))
        } else if value.starts_with("unapproved") {
            (Self::Bypassed, format!("not approved: {}", Value::from(value)))
        } else if Url::parse(value).is_ok_and(|url| !url.scheme.is_empty() && !url.host.is_empty()) {
            (Self::Approved, format!("approved in {value}"))
        } else {
            let form = "with either a URL or a reason starting with \"unapproved\"";
            (Self::Invalid, format!("{rule} {form}, see {POLICY}"))
        })
    }
}

pub(super) fn validate(new: &Value, old: Option<&Value>) -> Option<FieldError> {
    let (approval, reason) = Approval::of(new)?;
    if old.and_then(Approval::of).is_some_and(|(old, _)| old == approval) {
        return None;
    }

    let path = FieldPath::new("metadata.annotations").key(ANNOTATION);
    let value = new["metadata"]["annotations"].text(ANNOTATION);

    match approval {
        Approval::Approved | Approval::Bypassed => None,
        Approval::Missing => Some(FieldError::required(path, reason)),
        Approval::Invalid => Some(FieldError::invalid(path, value, reason)),
    }
}

//! Removes duplicate owner references and warns the client (kube-apiserver, `endpoints/handlers/rest.go`,
//! `dedupOwnerReferencesAndAddWarning`).

use std::collections::HashSet;

use serde_json::Value;

/// Where duplicates were found, for the warning: kube-apiserver checks patches only after admission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DuplicateSource {
    InRequest,
    InPatched,
}

/// Removes duplicates, and returns the warning if there were any. References to one owner that differ in
/// content stay.
pub fn dedup(object: &mut Value, source: DuplicateSource) -> Option<String> {
    let owners = object
        .get_mut("metadata")?
        .get_mut("ownerReferences")?
        .as_array_mut()?;

    let mut seen = HashSet::new();
    let mut duplicates = Vec::new();
    owners.retain(|owner| {
        let is_new = seen.insert(owner.clone());
        if !is_new {
            duplicates.push(owner["uid"].as_str().unwrap_or_default().to_string());
        }
        is_new
    });
    if duplicates.is_empty() {
        return None;
    }

    let phase = match source {
        DuplicateSource::InRequest => "",
        DuplicateSource::InPatched => " after mutating admission happens",
    };
    Some(format!(
        ".metadata.ownerReferences contains duplicate entries{phase}; API server dedups owner references in \
         1.20+, and may reject such requests as early as 1.24; please fix your requests; duplicate UID(s) \
         observed: {}",
        duplicates.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn owner(uid: &str) -> Value {
        json!({"apiVersion": "v1", "kind": "Pod", "name": "a", "uid": uid})
    }

    #[test]
    fn duplicates_are_removed_and_differing_references_stay() {
        let mut controlling = owner("1");
        controlling["controller"] = true.into();
        let list = json!([owner("1"), owner("2"), owner("1"), controlling, owner("2")]);
        let mut object = json!({"metadata": {"ownerReferences": list}});
        let warning = dedup(&mut object, DuplicateSource::InRequest).unwrap();

        assert_eq!(
            warning,
            ".metadata.ownerReferences contains duplicate entries; API server dedups owner references in \
             1.20+, and may reject such requests as early as 1.24; please fix your requests; duplicate \
             UID(s) observed: 1, 2"
        );
        assert_eq!(
            object["metadata"]["ownerReferences"],
            json!([owner("1"), owner("2"), controlling])
        );
        assert_eq!(dedup(&mut object, DuplicateSource::InRequest), None);
        assert_eq!(
            dedup(&mut json!({"metadata": {}}), DuplicateSource::InPatched),
            None
        );
    }
}

//! The annotations that selected AppArmor profiles before the field `appArmorProfile`.

use serde_json::{Value, json};

use super::is_windows;
use crate::rules::{Fields, objects};

/// The annotation prefix, which the container name follows.
pub(super) const ANNOTATION_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";

/// Gives the containers of a new pod the profiles of their annotations, unless they set or inherit them
/// (`applyAppArmorVersionSkew`).
pub(super) fn copy_annotations(pod: &mut Value) {
    let is_annotated = pod["metadata"]
        .entries("annotations")
        .any(|(key, _)| key.starts_with(ANNOTATION_PREFIX));
    if !is_annotated || is_windows(&pod["spec"]) {
        return;
    }

    let annotations = pod["metadata"]["annotations"].clone();
    let inherited = pod["spec"]["securityContext"]["appArmorProfile"].clone();
    for list in ["initContainers", "containers"] {
        for container in objects(pod["spec"].get_mut(list)) {
            let name = container.get("name").and_then(Value::as_str).unwrap_or_default();
            let key = format!("{ANNOTATION_PREFIX}{name}");
            let Some(profile) = profile(annotations.text(&key)) else {
                continue;
            };
            if profile == inherited {
                continue;
            }

            let context = container.entry("securityContext").or_insert_with(|| json!({}));
            if let Value::Object(context) = context {
                context.entry("appArmorProfile").or_insert(profile);
            }
        }
    }
}

fn profile(annotation: &str) -> Option<Value> {
    match annotation {
        "unconfined" => Some(json!({"type": "Unconfined"})),
        "runtime/default" => Some(json!({"type": "RuntimeDefault"})),
        _ => {
            let name = annotation.strip_prefix("localhost/")?;
            if name.is_empty() || name.trim() != name {
                return None;
            }
            Some(json!({"type": "Localhost", "localhostProfile": name}))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn annotations_become_fields_unless_the_profile_is_inherited() {
        let annotations = [("a", "localhost/strict"), ("b", "runtime/default")];
        let annotations = annotations.map(|(name, value)| (format!("{ANNOTATION_PREFIX}{name}"), value));
        let mut pod = json!({
            "metadata": {"annotations": Value::from_iter(annotations)},
            "spec": {
                "securityContext": {"appArmorProfile": {"type": "RuntimeDefault"}},
                "containers": [{"name": "a"}, {"name": "b"}, {"name": "c"}],
            },
        });
        copy_annotations(&mut pod);

        let strict = json!({"appArmorProfile": {"type": "Localhost", "localhostProfile": "strict"}});
        let expected = json!([{"name": "a", "securityContext": strict}, {"name": "b"}, {"name": "c"}]);
        assert_eq!(pod["spec"]["containers"], expected);
    }
}

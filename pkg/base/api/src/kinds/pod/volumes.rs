//! Defaults of volumes, and of references to a pod's own fields. Kubelets refuse to start a pod without them
//! (`SetDefaults_ConfigMapVolumeSource` and others in pkg/apis/core/v1).

use serde_json::{Map, Value, json};

use crate::rules::{objects, set_default};

const FILE_MODE: u32 = 0o644;
/// One hour, in seconds.
const TOKEN_LIFETIME: u32 = 3600;

pub(super) fn default(volume: &mut Map<String, Value>) {
    let has_source = volume
        .iter()
        .any(|(name, source)| name != "name" && !source.is_null());
    if !has_source {
        volume.insert("emptyDir".to_string(), json!({}));
    }

    for source in ["configMap", "secret", "downwardAPI", "projected"] {
        if let Some(source) = volume.get_mut(source).and_then(Value::as_object_mut) {
            set_default(source, "defaultMode", FILE_MODE);
        }
    }

    if let Some(path) = volume.get_mut("hostPath").and_then(Value::as_object_mut) {
        set_default(path, "type", "");
    }

    default_downward_items(volume);
    let projected = volume
        .get_mut("projected")
        .and_then(|projected| projected.get_mut("sources"));
    for source in objects(projected) {
        default_downward_items(source);
        if let Some(token) = source
            .get_mut("serviceAccountToken")
            .and_then(Value::as_object_mut)
        {
            set_default(token, "expirationSeconds", TOKEN_LIFETIME);
        }
    }
}

fn default_downward_items(source: &mut Map<String, Value>) {
    let items = source
        .get_mut("downwardAPI")
        .and_then(|downward| downward.get_mut("items"));
    objects(items).for_each(default_field_reference);
}

/// Defaults the `apiVersion` of a `fieldRef`.
pub(super) fn default_field_reference(owner: &mut Map<String, Value>) {
    if let Some(field) = owner.get_mut("fieldRef").and_then(Value::as_object_mut) {
        set_default(field, "apiVersion", "v1");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_have_what_kubelets_need() {
        for (mut volume, mut expected) in [
            (json!({}), json!({"emptyDir": {}})),
            (
                json!({"configMap": {"name": "c"}}),
                json!({"configMap": {"name": "c", "defaultMode": 420}}),
            ),
            (
                json!({"secret": {"secretName": "s", "defaultMode": 256}}),
                json!({"secret": {"secretName": "s", "defaultMode": 256}}),
            ),
            (
                json!({"hostPath": {"path": "/a"}}),
                json!({"hostPath": {"path": "/a", "type": ""}}),
            ),
            (
                json!({
                    "downwardAPI": {"items": [{"path": "a", "fieldRef": {"fieldPath": "metadata.name"}}]},
                }),
                json!({
                    "downwardAPI": {
                        "defaultMode": 420,
                        "items": [{
                            "path": "a",
                            "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.name"},
                        }],
                    },
                }),
            ),
            (
                json!({
                    "projected": {
                        "sources": [
                            {
                                "downwardAPI": {
                                    "items": [{"path": "a", "fieldRef": {"fieldPath": "metadata.name"}}],
                                },
                            },
                            {"serviceAccountToken": {"path": "token"}},
                        ],
                    },
                }),
                json!({
                    "projected": {
                        "defaultMode": 420,
                        "sources": [
                            {
                                "downwardAPI": {
                                    "items": [{
                                        "path": "a",
                                        "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.name"},
                                    }],
                                },
                            },
                            {"serviceAccountToken": {"path": "token", "expirationSeconds": 3600}},
                        ],
                    },
                }),
            ),
        ] {
            volume["name"] = "v".into();
            expected["name"] = "v".into();
            default(volume.as_object_mut().unwrap());
            assert_eq!(volume, expected);
        }
    }
}

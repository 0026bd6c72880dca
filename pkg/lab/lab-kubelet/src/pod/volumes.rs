//! The files of projected volumes: ConfigMaps, Secrets, tokens and the downward API.

use std::collections::BTreeMap;
use std::path::{Component, Path};

use super::environment::PodContext;
use super::error::PodError;
use super::view::{Container, DownwardApi, ObjectFiles, Projection, Source, TokenFile, Volume};

/// The `defaultMode` of Kubernetes.
const MODE_DEFAULT: u32 = 0o644;

pub(crate) type Files = BTreeMap<String, VolumeFile>;
/// The tokens that the API server issued for a pod.
pub(crate) type Tokens = BTreeMap<TokenFile, String>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumeFile {
    pub(crate) content: Vec<u8>,
    pub(crate) mode: u32,
}

/// Returns the files of a volume, or `None` if it does not project objects.
pub(crate) fn files(
    volume: &Volume,
    context: &PodContext<'_>,
    tokens: &Tokens,
) -> Result<Option<Files>, PodError> {
    let mut files = Files::new();
    let projected;
    let (mode, sources) = if let Some(spec) = &volume.projected {
        (spec.default_mode, spec.sources.as_slice())
    } else {
        let source = Projection {
            config_map: volume.config_map.clone(),
            downward_api: volume.downward_api.clone(),
            secret: volume.secret.clone(),
            service_account_token: None,
        };
        if source == Projection::default() {
            return Ok(None);
        }

        projected = [source];
        (None, projected.as_slice())
    };

    for source in sources {
        if let Some(spec) = &source.config_map {
            let object = Source::ConfigMap(spec.name.clone());
            add_object(&object, spec, mode, context, &mut files)?;
        }

        if let Some(spec) = &source.secret {
            let object = Source::Secret(spec.name.clone());
            add_object(&object, spec, mode, context, &mut files)?;
        }

        if let Some(spec) = &source.downward_api {
            add_fields(spec, mode, context, &mut files)?;
        }

        if let Some(token) = &source.service_account_token
            && let Some(text) = tokens.get(token)
        {
            add(&mut files, &token.path, text.clone().into_bytes(), mode)?;
        }
    }

    Ok(Some(files))
}

/// The tokens that a pod's volumes project.
pub(crate) fn tokens_needed(volumes: &[Volume]) -> impl Iterator<Item = &TokenFile> {
    volumes
        .iter()
        .filter_map(|volume| volume.projected.as_ref())
        .flat_map(|projected| &projected.sources)
        .filter_map(|source| source.service_account_token.as_ref())
}

fn add(files: &mut Files, path: &str, content: Vec<u8>, mode: Option<u32>) -> Result<(), PodError> {
    let is_inside = Path::new(path)
        .components()
        .all(|part| matches!(part, Component::Normal(_)));
    if path.is_empty() || !is_inside {
        return Err(PodError::new(format!("{path:?} is not a path within a volume")));
    }

    let mode = mode.unwrap_or(MODE_DEFAULT);
    files.insert(path.to_string(), VolumeFile { content, mode });
    Ok(())
}

fn add_object(
    source: &Source,
    spec: &ObjectFiles,
    mode: Option<u32>,
    context: &PodContext<'_>,
    files: &mut Files,
) -> Result<(), PodError> {
    let Some(content) = context.content(source, spec.optional)? else {
        return Ok(());
    };

    let mode = spec.default_mode.or(mode);
    if spec.items.is_empty() {
        return content
            .iter()
            .try_for_each(|(key, value)| add(files, key, value.clone(), mode));
    }

    for item in &spec.items {
        match content.get(&item.key) {
            Some(value) => add(files, &item.path, value.clone(), item.mode.or(mode))?,
            None if spec.optional => {}
            None => {
                let kind = match source {
                    Source::ConfigMap(_) => "config",
                    Source::Secret(_) => "secret",
                };
                return Err(PodError::new(format!(
                    "references non-existent {kind} key: {}",
                    item.key
                )));
            }
        }
    }

    Ok(())
}

fn add_fields(
    spec: &DownwardApi,
    mode: Option<u32>,
    context: &PodContext<'_>,
    files: &mut Files,
) -> Result<(), PodError> {
    for item in &spec.items {
        let text = match (&item.field_ref, &item.resource_field_ref) {
            (Some(field), _) => context.field(field)?,
            (None, Some(resource)) => context.resource(&Container::default(), resource)?,
            (None, None) => continue,
        };
        let mode = item.mode.or(spec.default_mode).or(mode);
        add(files, &item.path, text.into_bytes(), mode)?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::environment::Capacity;
    use super::super::sources::{Content, SourceState, Sources};
    use super::super::view::tests::view;
    use super::*;

    fn file(path: &str, mode: u32, content: &str) -> (String, VolumeFile) {
        let content = content.as_bytes().to_vec();
        (path.to_string(), VolumeFile { content, mode })
    }

    fn render(volume: Value) -> Result<Files, PodError> {
        let view = view(json!({"volumes": [volume]}));
        let content: Content = [
            ("a.conf".to_string(), b"1".to_vec()),
            ("b".to_string(), b"2".to_vec()),
        ]
        .into();
        let sources: Sources = [
            (
                Source::ConfigMap("conf".to_string()),
                SourceState::Content(content.clone()),
            ),
            (Source::Secret("tls".to_string()), SourceState::Content(content)),
            (Source::ConfigMap("gone".to_string()), SourceState::Missing),
        ]
        .into();
        let context = PodContext {
            view: &view,
            pod_ips: &[],
            node_ips: &[],
            capacity: Capacity::default(),
            sources: &sources,
        };

        let tokens = tokens_needed(&view.spec.volumes).map(|token| (token.clone(), "jwt".to_string()));
        let volume_files = files(&view.spec.volumes[0], &context, &tokens.collect())?;
        Ok(volume_files.unwrap_or_default())
    }

    #[test]
    fn objects_become_files() {
        assert_eq!(
            render(json!({"name": "v", "configMap": {"name": "conf"}})).unwrap(),
            Files::from([file("a.conf", 0o644, "1"), file("b", 0o644, "2")])
        );

        let items = json!([{"key": "b", "path": "x/y", "mode": 0o400}]);
        assert_eq!(
            render(json!({
                "name": "v",
                "secret": {"secretName": "tls", "items": items},
            }))
            .unwrap(),
            Files::from([file("x/y", 0o400, "2")])
        );

        let sources = json!([
            {"serviceAccountToken": {"path": "token", "expirationSeconds": 3607}},
            {"configMap": {"name": "conf", "items": [{"key": "b", "path": "ca.crt"}]}},
            {
                "downwardAPI": {
                    "items": [{"path": "namespace", "fieldRef": {"fieldPath": "metadata.namespace"}}],
                },
            },
        ]);
        assert_eq!(
            render(json!({
                "name": "v",
                "projected": {"sources": sources, "defaultMode": 0o640},
            }))
            .unwrap(),
            Files::from([
                file("ca.crt", 0o640, "2"),
                file("namespace", 0o640, "default"),
                file("token", 0o640, "jwt")
            ])
        );
    }

    fn secret_item(key: &str, path: &str) -> Value {
        json!({
            "name": "v",
            "secret": {
                "secretName": "tls",
                "items": [{"key": key, "path": path}],
            },
        })
    }

    fn missing_config_map(optional: bool) -> Value {
        json!({
            "name": "v",
            "configMap": {"name": "gone", "optional": optional},
        })
    }

    #[test]
    fn what_is_missing_is_named() {
        assert_eq!(
            render(missing_config_map(false)).unwrap_err().to_string(),
            "configmap \"gone\" not found"
        );
        assert_eq!(render(missing_config_map(true)).unwrap(), Files::new());

        let key = secret_item("c", "c");
        assert_eq!(
            render(key).unwrap_err().to_string(),
            "references non-existent secret key: c"
        );

        let escaping = secret_item("b", "../c");
        assert!(render(escaping).is_err());
    }
}

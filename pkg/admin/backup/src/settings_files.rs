//! The parts of config.yaml and registries.yaml that a backup and a restore need.
//!
//! Values of an unexpected type are ignored: they must not prevent the backup of a host.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use svcnet_check::settings::Property;
use svcnet_text::yaml;

/// The configuration file.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct Settings {
    pub(crate) node_name: Setting,
    pub(crate) node_ip: Setting,
    pub(crate) bind_address: Setting,
    pub(crate) private_registry: Setting,
    pub(crate) token_file: Setting,
    #[serde(skip)]
    input_files: Vec<PathBuf>,
}

#[derive(Default, Deserialize)]
#[serde(untagged)]
pub(crate) enum Setting {
    #[default]
    Unset,
    Text(String),
    List(Vec<Setting>),
    Other(IgnoredAny),
}

#[derive(Default, Deserialize)]
struct Registries {
    /// Each is a [`Registry`], unless it is invalid.
    configs: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
struct Registry {
    tls: RegistryTls,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RegistryTls {
    ca_file: Setting,
    cert_file: Setting,
    key_file: Setting,
}

impl Settings {
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        let document = read_yaml(path)?;
        let mut settings = Self::deserialize(&document).unwrap_or_default();
        settings.input_files = Property::InputFile
            .settings()
            .filter_map(|name| Setting::deserialize(document.get(name)?).ok()?.path())
            .collect();
        Ok(settings)
    }

    /// The files that svcnet reads because a setting names them.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        self.input_files.clone()
    }
}

impl Setting {
    pub(crate) fn is_set(&self) -> bool {
        !matches!(self, Self::Unset)
    }

    pub(crate) fn path(&self) -> Option<PathBuf> {
        self.text().filter(|text| !text.is_empty()).map(PathBuf::from)
    }

    /// The single text, or those in a list.
    pub(crate) fn texts(&self) -> Vec<&str> {
        match self {
            Self::Text(text) => vec![text.as_str()],
            Self::List(items) => items.iter().filter_map(Self::text).collect(),
            Self::Unset | Self::Other(_) => Vec::new(),
        }
    }

    fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            Self::Unset | Self::List(_) | Self::Other(_) => None,
        }
    }
}

/// The certificates and keys that a registries file names.
pub(crate) fn registry_files(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let document = read_yaml(path)?;
    let registries: Registries = serde_json::from_value(document).unwrap_or_default();

    let mut files = Vec::new();
    for config in registries.configs.into_values() {
        if let Ok(Registry { tls }) = serde_json::from_value(config) {
            let settings = [tls.ca_file, tls.cert_file, tls.key_file];
            files.extend(settings.iter().filter_map(Setting::path));
        }
    }
    Ok(files)
}

/// Parses a YAML file. A missing file counts as empty.
fn read_yaml(path: &Path) -> anyhow::Result<Value> {
    let text = match svcnet_text::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Value::Null),
        text => text.with_context(|| format!("read {}", path.display()))?,
    };

    // The parser's excerpt could show a password.
    let parsed: Result<Option<Value>, _> =
        serde_saphyr::from_str_with_options(&yaml::normalize(&text), yaml::options());
    match parsed {
        Ok(value) => Ok(value.unwrap_or_default()),
        Err(error) => bail!(
            "{}: {}; correct the file",
            path.display(),
            error.without_snippet()
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_setting_of_another_type_hides_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        let text = "token-file: /token\nkubeconfig: {a: 1}\nnode-name: 7\nnode-ip: [10.0.0.1, 5]\n";
        fs::write(&path, text).unwrap();

        let settings = Settings::read(&path).unwrap();

        assert_eq!(settings.files(), [Path::new("/token")]);
        assert_eq!(settings.node_ip.texts(), ["10.0.0.1"]);
        assert!(settings.node_name.is_set());
        assert!(!settings.bind_address.is_set());
    }

    #[test]
    fn the_files_that_svcnet_reads_are_saved_and_no_others() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        let text = "private-registry: /r.yaml\nupstream-dns-ca-file: /dns.crt\naudit-log-path: /log\n";
        fs::write(&path, text).unwrap();

        let files = Settings::read(&path).unwrap().files();

        assert_eq!(files, ["/r.yaml", "/dns.crt"].map(Path::new));
    }

    #[test]
    fn an_invalid_registry_hides_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("registries.yaml");
        fs::write(&path, "configs:\n  a: 1\n  b:\n    tls: {ca_file: /ca.crt}\n").unwrap();

        assert_eq!(registry_files(&path).unwrap(), [Path::new("/ca.crt")]);
    }
}

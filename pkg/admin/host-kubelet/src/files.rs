//! The files of this host's kubelet: svcnet's in `DATA-DIR/kubelet`, and one with the user's own settings.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use serde::Deserialize;
use serde_json::{Value, json};
use svcnet_files::{PRIVATE, READABLE};

const DIRECTORY: &str = "kubelet";
const CONFIGURATION: &str = "config.json";

/// The kubelet's directory, which exists once svcnet has configured a kubelet here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Files(PathBuf);

/// The field of a KubeletConfiguration that selects the runtime.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RuntimeSettings {
    container_runtime_endpoint: String,
}

impl Files {
    pub fn below(data_dir: &Path) -> Self {
        Self(data_dir.join(DIRECTORY))
    }

    pub(crate) fn authority(&self) -> PathBuf {
        self.0.join("ca.crt")
    }

    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.0.join("kubeconfig.json")
    }

    fn configuration_path(&self) -> PathBuf {
        self.0.join(CONFIGURATION)
    }

    /// The `--config` flag, which identifies this kubelet among the host's processes.
    pub(crate) fn configuration_flag(&self) -> String {
        format!("--config={}", self.configuration_path().display())
    }

    /// Writes the kubelet's files. `authority` is the cluster's CA certificate in PEM.
    pub fn write(&self, configuration: &Value, kubeconfig: &Value, authority: &[u8]) -> io::Result<()> {
        svcnet_files::replace(&self.authority(), authority, READABLE)?;
        svcnet_files::replace(&self.kubeconfig(), &pretty_json(kubeconfig), PRIVATE)?;
        svcnet_files::replace(&self.configuration_path(), &pretty_json(configuration), READABLE)
    }

    /// The configuration that the kubelet was last started with; `None` if svcnet has never configured one
    /// here.
    pub fn configuration(&self) -> Option<Value> {
        let content = fs::read(self.configuration_path()).ok()?;
        serde_json::from_slice(&content).ok()
    }

    /// The socket of the runtime that the kubelet was last started with.
    pub(crate) fn runtime_socket(&self) -> Option<PathBuf> {
        let configuration = self.configuration()?;
        let settings: RuntimeSettings = serde_json::from_value(configuration).ok()?;
        let endpoint = settings.container_runtime_endpoint;
        Some(endpoint.trim_start_matches("unix://").into())
    }

    /// The record of the archives that were imported from the images folder.
    pub(crate) fn image_record(&self) -> PathBuf {
        self.0.join("images.json")
    }

    /// The files that svcnet writes here. The configuration is last, because it shows whose the kubelet is.
    pub fn paths(&self) -> Vec<PathBuf> {
        let serving = self.0.join("serving.pem");
        [
            self.authority(),
            self.kubeconfig(),
            self.image_record(),
            serving,
            self.configuration_path(),
        ]
        .into_iter()
        .flat_map(|path| [svcnet_files::temporary_path(&path), path])
        .collect()
    }

    /// Removes svcnet's files, and the directory unless it has others.
    pub fn remove(&self) -> io::Result<()> {
        for path in self.paths() {
            svcnet_files::remove(&path)?;
        }
        _ = fs::remove_dir(&self.0);
        Ok(())
    }

    /// The id of the process that uses these files.
    pub fn running_kubelet(&self) -> Option<u32> {
        let flag = self.configuration_flag();
        fs::read_dir("/proc")
            .ok()?
            .flatten()
            .filter_map(|process| process.file_name().to_str()?.parse().ok())
            .find(|pid| has_argument(*pid, |word| word == flag))
    }
}

fn pretty_json(value: &Value) -> Vec<u8> {
    format!("{value:#}\n").into_bytes()
}

/// Whether svcnet has configured the kubelet with this process id, in any directory.
pub(crate) fn is_own_kubelet(pid: u32) -> bool {
    let suffix = format!("/{DIRECTORY}/{CONFIGURATION}");
    has_argument(pid, |word| {
        word.starts_with("--config=") && word.ends_with(&suffix)
    })
}

fn has_argument(pid: u32, matches: impl Fn(&str) -> bool) -> bool {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    line.split(|byte| *byte == 0)
        .any(|word| std::str::from_utf8(word).is_ok_and(&matches))
}

/// Reads the user's KubeletConfiguration fields. A missing file counts as empty.
pub fn own_settings(path: &Path) -> anyhow::Result<Value> {
    let text = match svcnet_text::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(json!({})),
        Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
    };
    let parsed: Option<Value> = serde_saphyr::from_str(&text)
        .map_err(|error| anyhow::Error::msg(error.render_with_formatter(&serde_saphyr::UserMessageFormatter)))
        .with_context(|| path.display().to_string())?;

    match parsed {
        None | Some(Value::Null) => Ok(json!({})),
        Some(Value::Object(fields)) => Ok(Value::Object(fields)),
        Some(_) => bail!(
            "{}: must contain fields of a KubeletConfiguration, as in `maxPods: 200`",
            path.display()
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_settings_are_fields_of_a_kubelet_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kubelet.yaml");
        assert_eq!(own_settings(&path).unwrap(), json!({}));

        fs::write(&path, "# nothing yet\n").unwrap();
        assert_eq!(own_settings(&path).unwrap(), json!({}));

        fs::write(&path, "maxPods: 200\nfailSwapOn: false\n").unwrap();
        assert_eq!(
            own_settings(&path).unwrap(),
            json!({"maxPods": 200, "failSwapOn": false})
        );

        for invalid in ["- maxPods\n", "maxPods: [\n"] {
            fs::write(&path, invalid).unwrap();
            let error = format!("{:#}", own_settings(&path).unwrap_err());
            assert!(error.contains("kubelet.yaml"), "{error}");
        }
    }

    #[test]
    fn written_files_are_found_again() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::below(dir.path());
        assert_eq!(files.configuration(), None);

        files.write(&json!({"maxPods": 1}), &json!({}), b"CA").unwrap();
        assert_eq!(files.configuration(), Some(json!({"maxPods": 1})));
        assert_eq!(files.running_kubelet(), None);
    }
}

//! The files of this host's kubelet: svcnet's in `DATA-DIR/kubelet`, and one with the user's own settings.

use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use serde::Deserialize;
use serde_json::{Value, json};
use svcnet_files::{PRIVATE, READABLE};
use svcnet_text::yaml;

const DIRECTORY: &str = "kubelet";
const CONFIGURATION: &str = "config.json";
pub(crate) const WORKING_SETTINGS: &str = "working-settings.json";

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

    pub(crate) fn configuration_path(&self) -> PathBuf {
        self.0.join(CONFIGURATION)
    }

    /// The `--config` flag, which identifies this kubelet among the host's processes.
    pub(crate) fn configuration_flag(&self) -> String {
        format!("--config={}", self.configuration_path().display())
    }

    /// Writes the kubelet's files. `authority` is the cluster's CA certificate in PEM.
    pub fn write(&self, configuration: &Value, kubeconfig: &Value, authority: &[u8]) -> io::Result<()> {
        write_generated(&self.authority(), authority, READABLE)?;
        write_generated(&self.kubeconfig(), &pretty_json(kubeconfig), PRIVATE)?;
        write_generated(&self.configuration_path(), &pretty_json(configuration), READABLE)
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
            self.0.join(WORKING_SETTINGS),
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
            .find(|pid| has_argument(*pid, |word| word == flag) && is_host_process(*pid))
    }
}

/// Writes a file that is generated at each start. This must work on a full disk, because only a running
/// kubelet and runtime remove images.
pub(crate) fn write_generated(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    if fs::read(path).is_ok_and(|old| old == content) {
        return Ok(());
    }

    match svcnet_files::replace(path, content, mode) {
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            _ = svcnet_files::remove(&svcnet_files::temporary_path(path));
            overwrite(path, content).map_err(|_| error)
        }
        result => result,
    }
}

/// Fails if [`write_generated`] could not change the file, as on a read-only disk.
pub(crate) fn require_writable(path: &Path) -> io::Result<()> {
    let Some(file) = svcnet_files::if_found(fs::OpenOptions::new().read(true).write(true).open(path))? else {
        return Ok(());
    };

    // The first byte is the same in every version of the file, so a concurrent writer is not affected.
    let mut first = [0];
    let length = file.read_at(&mut first, 0)?;
    file.write_all_at(&first[..length], 0)?;
    file.sync_all()
}

/// Reuses the file's blocks, unless the file system copies on write.
fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).open(path)?;
    file.write_all(content)?;
    file.set_len(content.len() as u64)?;
    file.sync_all()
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

/// Any pod or user can imitate the kubelet's arguments, but not its user and its PID namespace.
fn is_host_process(pid: u32) -> bool {
    let namespace_depth = |dir: &str| {
        let status = fs::read(format!("{dir}/status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        let ids = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
        Some(ids.split_whitespace().count())
    };

    let dir = format!("/proc/{pid}");
    let users = [0, nix::unistd::geteuid().as_raw()];
    fs::metadata(&dir).is_ok_and(|process| users.contains(&process.uid()))
        && namespace_depth(&dir) == namespace_depth("/proc/self")
}

fn has_argument(pid: u32, matches: impl Fn(&str) -> bool) -> bool {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    line.split(|byte| *byte == 0)
        .any(|word| std::str::from_utf8(word).is_ok_and(&matches))
}

/// Reads the user's KubeletConfiguration fields. A missing file counts as empty.
pub fn own_settings(path: &Path) -> anyhow::Result<Value> {
    read_fields(path).with_context(|| path.display().to_string())
}

/// An error is one line, without the path or an excerpt.
pub(crate) fn read_fields(path: &Path) -> anyhow::Result<Value> {
    let Some(text) = svcnet_files::if_found(svcnet_text::read(path))? else {
        return Ok(json!({}));
    };

    let normalized = yaml::normalize(&text);
    let problem = match serde_saphyr::from_str_with_options::<Option<Value>>(&normalized, yaml::options()) {
        Ok(None | Some(Value::Null)) => return Ok(json!({})),
        Ok(Some(fields @ Value::Object(_))) => return Ok(fields),
        Ok(Some(_)) => "must contain fields of a KubeletConfiguration, as in `maxPods: 200`".to_string(),
        Err(error) => error
            .without_snippet()
            .render_with_formatter(&serde_saphyr::UserMessageFormatter),
    };
    match svcnet_text::unusual_space_hint(&text) {
        Some(hint) => bail!("{problem}; {hint}"),
        None => bail!(problem),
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
        assert!(is_host_process(std::process::id()));
    }
}

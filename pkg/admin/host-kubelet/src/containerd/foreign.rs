//! Reads the settings of a containerd that svcnet did not install. svcnet never changes them.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use svcnet_cni::cri::Runtime;
use tokio::net::UnixStream;
use tokio::process::Command;

use crate::cri_config::CriConfig;
use crate::{container_runtime, search, subprocess};

pub(crate) const CONFIG: &str = "/etc/containerd/config.toml";
const SERVICES: [&str; 5] = [
    "/etc/systemd/system/containerd.service",
    "/usr/local/lib/systemd/system/containerd.service",
    "/usr/lib/systemd/system/containerd.service",
    "/lib/systemd/system/containerd.service",
    "/etc/init.d/containerd",
];
const DUMP_TIMEOUT: Duration = Duration::from_secs(30);

/// The settings that svcnet adapts to. A field is `None` if it cannot be determined.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Settings {
    pub(crate) sandbox_image: Option<String>,
    pub(crate) cni_conf_dir: Option<PathBuf>,
    pub(crate) cni_bin_dir: Option<PathBuf>,
}

/// Whether containerd is installed as a service of its own. Some builds of Docker start a private one.
pub(crate) fn has_service() -> bool {
    search::host_program("containerd").is_some() && SERVICES.iter().any(|path| Path::new(path).exists())
}

/// The number of the line in [`CONFIG`] that disables the CRI plugin.
pub(crate) fn line_that_disables_cri() -> Option<usize> {
    disabled_cri(&fs::read_to_string(CONFIG).unwrap_or_default())
}

fn disabled_cri(config: &str) -> Option<usize> {
    let index = config
        .lines()
        .map(str::trim_start)
        .position(|line| line.starts_with("disabled_plugins") && line.contains("cri"))?;
    Some(index + 1)
}

/// Queries the running containerd. If it is stopped, or omits its sandbox image as containerd 2 does, reads
/// its configuration.
pub(crate) async fn settings(socket: Option<&Path>) -> Settings {
    let mut running = Settings::default();
    if let Some(socket) = socket
        && let Ok(config) = container_runtime::configuration(&Runtime::new(socket)).await
    {
        running = from_status(config);
        if running.sandbox_image.is_some() || running.cni_conf_dir.is_none() {
            return running;
        }
    }

    let configured = from_dump(&dump(socket).await.unwrap_or_default());
    Settings {
        sandbox_image: configured.sandbox_image,
        cni_conf_dir: running.cni_conf_dir.or(configured.cni_conf_dir),
        cni_bin_dir: running.cni_bin_dir.or(configured.cni_bin_dir),
    }
}

fn from_status(config: CriConfig) -> Settings {
    let cni = config.cni.unwrap_or_default();
    let first_bin_dir = cni.bin_dirs.unwrap_or_default().into_iter().next();
    let bin_dir = non_empty(cni.bin_dir).or(non_empty(first_bin_dir));

    Settings {
        sandbox_image: non_empty(config.sandbox_image),
        cni_conf_dir: non_empty(cni.conf_dir).map(PathBuf::from),
        cni_bin_dir: bin_dir.map(PathBuf::from),
    }
}

fn non_empty(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

/// The effective configuration, with defaults and imports.
async fn dump(socket: Option<&Path>) -> Option<String> {
    let program = search::host_program("containerd")?;
    let mut command = Command::new(program);
    if let Some(socket) = socket
        && let Some(file) = config_of_listener(socket).await
    {
        command.args(["--config", &file]);
    }
    subprocess::output(command.args(["config", "dump"]), DUMP_TIMEOUT)
        .await
        .ok()
}

/// The value of `--config` of the process that listens on the socket.
async fn config_of_listener(socket: &Path) -> Option<String> {
    let stream = UnixStream::connect(socket).await.ok()?;
    let pid = stream.peer_cred().ok()?.pid()?;
    let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;

    let mut words = line.split('\0');
    while let Some(word) = words.next() {
        if word == "--config" || word == "-c" {
            return words.next().map(str::to_string);
        }
        if let Some(file) = word.strip_prefix("--config=") {
            return Some(file.to_string());
        }
    }
    None
}

fn from_dump(dump: &str) -> Settings {
    Settings {
        sandbox_image: dump_value(dump, &["sandbox", "sandbox_image"]),
        cni_conf_dir: dump_value(dump, &["conf_dir"]).map(PathBuf::from),
        cni_bin_dir: cni_table(dump)
            .and_then(|table| dump_value(table, &["bin_dir", "bin_dirs"]))
            .map(PathBuf::from),
    }
}

/// The part of the dump after the header of the CNI table. The image verifier, which precedes it, has a
/// `bin_dir` too.
fn cni_table(dump: &str) -> Option<&str> {
    dump.split_once(".cni]").map(|(_, rest)| rest)
}

/// The first non-empty string value of any of these keys. A dump has one key on each line.
fn dump_value(dump: &str, keys: &[&str]) -> Option<String> {
    dump.lines().find_map(|line| {
        let (key, value) = line.split_once(" = ")?;
        let value = value.split(['"', '\'']).nth(1)?;
        if !keys.contains(&key.trim()) || value.is_empty() {
            return None;
        }
        Some(value.to_string())
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_line_that_disables_cri_is_named() {
        let config = "# Copyright Docker\n\ndisabled_plugins = [\"cri\"]\n";
        assert_eq!(disabled_cri(config), Some(3));
        assert_eq!(
            disabled_cri("#disabled_plugins = [\"cri\"]\ndisabled_plugins = []\n"),
            None
        );
    }

    #[test]
    fn settings_are_read_from_both_major_versions() {
        let expected = Settings {
            sandbox_image: Some("r.example/pause:3".to_string()),
            cni_conf_dir: Some("/etc/cni/net.d".into()),
            cni_bin_dir: Some("/usr/lib/cni".into()),
        };

        let status = json!({
            "sandboxImage": "r.example/pause:3",
            "cni": {"binDir": "/usr/lib/cni", "confDir": "/etc/cni/net.d"},
        });
        let config = serde_json::from_value(status).unwrap();
        assert_eq!(from_status(config), expected);

        let dump = "\
  [plugins.'io.containerd.image-verifier.v1.bindir']
    bin_dir = '/opt/containerd/image-verifier/bin'
    [plugins.'io.containerd.cri.v1.images'.pinned_images]
      sandbox = 'r.example/pause:3'
          cni_conf_dir = ''
    [plugins.'io.containerd.cri.v1.runtime'.cni]
      bin_dir = ''
      bin_dirs = ['/usr/lib/cni', '/opt/cni/bin']
      conf_dir = '/etc/cni/net.d'";
        assert_eq!(from_dump(dump), expected);
    }
}

//! Computes the new configuration file, by running `svcnet config set` on a temporary copy.
//!
//! The binary that is being installed does this, because it decides which settings are valid.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use svcnet_files::PRIVATE;
use svcnet_host_kubelet::host_programs;

use super::InstallRequest;
use crate::host::binary::Binary;
use crate::host::disk::{self, DesiredFile};
use crate::host::settings::{CNI_BIN_DIR, CNI_CONF_DIR, Settings};
use crate::host::{Host, Role};

const TOKEN_FILE_VARIABLE: &str = "SVCNET_TOKEN_FILE";
/// Twice a day, as in k3s.
const SNAPSHOT_SCHEDULE: &str = "0 */12 * * *";

#[derive(Debug)]
pub(super) struct SettingsDraft {
    pub(super) file: DesiredFile,
    pub(super) settings: Settings,
    /// The data directory of `settings`, without symbolic links.
    pub(super) resolved_data_dir: PathBuf,
    /// The settings that are in effect.
    pub(super) current: Settings,
}

impl SettingsDraft {
    pub(super) async fn new(
        host: &Host,
        request: &InstallRequest,
        binary: &Binary,
        with_kubelet: bool,
    ) -> anyhow::Result<Self> {
        let role = request.role;
        // Errors must name the real file, not the copy.
        run_config(binary, "check", role, &request.flags, None)?;

        let temp_dir = tempfile::tempdir().map_err(|error| disk::write_error(error, &env::temp_dir()))?;
        let copy = temp_dir.path().join("config.yaml");
        let content = disk::read(&host.paths.config)?.unwrap_or_default();
        DesiredFile::new(&copy, content, PRIVATE).write()?;
        run_config(binary, "set", role, &request.flags, Some(&copy))?;

        let requested = host.settings_in(&copy)?;
        let mut defaults = cni_defaults(&requested, with_kubelet).await;
        if needs_snapshot_schedule(role, &requested) && binary.has_command("backup") {
            defaults.push(format!("--snapshot-schedule={SNAPSHOT_SCHEDULE}").into());
        }
        if !defaults.is_empty() {
            run_config(binary, "set", role, &defaults, Some(&copy))?;
        }

        let content = disk::read(&copy)?.unwrap_or_default();
        let data_dir = requested.data_dir();
        Ok(Self {
            resolved_data_dir: svcnet_files::resolve(data_dir)
                .with_context(|| format!("cannot read {} (--data-dir)", data_dir.display()))?,
            file: DesiredFile::new(&host.paths.config, content, PRIVATE),
            settings: host.settings_in(&copy)?,
            current: host.settings()?,
        })
    }
}

/// Runs `svcnet config VERB`, which prints its own errors.
fn run_config(
    binary: &Binary,
    verb: &str,
    role: Role,
    flags: &[OsString],
    file: Option<&Path>,
) -> anyhow::Result<()> {
    let mut command = binary.command(&["config", verb, role.name()]);
    if let Some(file) = file {
        command.arg("--config").arg(file);
    }
    command.args(flags);

    // An agent that has joined removes the token from its settings, and cannot remove a file.
    if let Some(path) = env::var_os(TOKEN_FILE_VARIABLE).filter(|path| !path.is_empty()) {
        let token = svcnet_text::read(Path::new(&path))
            .with_context(|| format!("cannot read {TOKEN_FILE_VARIABLE} ({})", path.display()))?;
        command.env("SVCNET_TOKEN", token.trim());
    }
    command.env_remove(TOKEN_FILE_VARIABLE);

    if !binary.status(&mut command)?.success() {
        bail!("the settings were not accepted, and nothing was changed");
    }

    Ok(())
}

/// Flags for the directories in which the host's runtimes look for their network.
async fn cni_defaults(requested: &Settings, with_kubelet: bool) -> Vec<OsString> {
    let mut conf_dir = CNI_CONF_DIR.into();
    let mut bin_dir = CNI_BIN_DIR.into();

    // The host's own containerd may use other directories, as Debian's package does.
    if with_kubelet
        && !super::runtime::has_managed_containerd()
        && let Some(directories) = host_programs::cni_directories(requested.path("cri-socket")).await
    {
        (conf_dir, bin_dir) = directories;
    }

    let mut flags = Vec::new();
    for (key, default_dir, dir) in [
        ("cni-conf-dir", CNI_CONF_DIR, conf_dir),
        ("cni-bin-dir", CNI_BIN_DIR, bin_dir),
    ] {
        let is_default = requested.get(key).is_none_or(|value| value == default_dir);
        if is_default && requested.path(key) != Some(&dir) {
            flags.push(format!("--{key}={}", dir.display()).into());
        }
    }

    flags
}

/// Whether to add the default schedule. Only a new server gets it: an upgrade must not start to fill a disk.
fn needs_snapshot_schedule(role: Role, requested: &Settings) -> bool {
    let has_run = requested.data_dir().join("pki").exists();
    role == Role::Server && !has_run && requested.get("snapshot-schedule").is_none()
}

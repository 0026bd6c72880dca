//! Runs the commands of a svcnet binary, which may be of another version than this one.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};

use super::Build;

/// The variable that names the configuration file.
const CONFIG_VARIABLE: &str = "SVCNET_CONFIG";

#[derive(Debug, Clone)]
pub(crate) struct Binary {
    path: PathBuf,
    config: PathBuf,
}

/// The output of `svcnet version`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Version {
    /// As in `svcnet 0.2.0`.
    pub(crate) name: String,
    pub(crate) build: Build,
}

impl Binary {
    pub(super) fn new(path: &Path, config: &Path) -> Self {
        Self {
            path: path.to_path_buf(),
            config: config.to_path_buf(),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn command<S: AsRef<OsStr>>(&self, arguments: &[S]) -> Command {
        let mut command = Command::new(&self.path);
        command.arg0("svcnet").args(arguments).stdin(Stdio::null());

        // svcnet fails if the variable refers to a missing file.
        if self.config.exists() {
            command.env(CONFIG_VARIABLE, &self.config);
        } else {
            command.env_remove(CONFIG_VARIABLE);
        }

        command
    }

    /// Runs a command whose output goes to the user.
    pub(crate) fn status(&self, command: &mut Command) -> anyhow::Result<ExitStatus> {
        command
            .status()
            .with_context(|| format!("run {}", self.path.display()))
    }

    /// Runs a command, and returns its standard output. Its standard error becomes the error.
    pub(crate) fn output(&self, command: &mut Command) -> anyhow::Result<String> {
        let output = command
            .output()
            .with_context(|| format!("run {}", self.path.display()))?;
        if !output.status.success() {
            let text = String::from_utf8_lossy(&output.stderr);
            let text = text.trim();
            if text.is_empty() {
                bail!("{} failed ({})", self.path.display(), output.status);
            }
            bail!("{}", text.strip_prefix("svcnet: ").unwrap_or(text));
        }

        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    pub(crate) fn version(&self) -> anyhow::Result<Version> {
        let text = self.output(&mut self.command(&["version"])).with_context(|| {
            format!(
                "{} does not run on this machine ({})",
                self.path.display(),
                std::env::consts::ARCH
            )
        })?;

        let name = text.lines().next().unwrap_or_default();
        if !name.starts_with("svcnet ") {
            bail!("{} is not a svcnet binary", self.path.display());
        }

        // Releases that do not report their build are full builds.
        let is_core = text.lines().any(|line| line == "build: core");
        Ok(Version {
            name: name.to_string(),
            build: if is_core { Build::Core } else { Build::Full },
        })
    }

    pub(crate) fn has_command(&self, name: &str) -> bool {
        self.output(&mut self.command(&[name, "--help"])).is_ok()
    }

    /// Waits until svcnet on this host is ready. The error lists the components that are not.
    pub(crate) fn wait(&self, timeout: Duration, with_kubelet: bool) -> anyhow::Result<()> {
        let mut command = self.command(&["wait", &format!("--timeout={}s", timeout.as_secs())]);
        if with_kubelet {
            command.arg("--with-kubelet");
        }
        self.output(&mut command)?;
        Ok(())
    }
}

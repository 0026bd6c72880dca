//! Saves the proxy and the CAs of the installer's environment for the services.

use std::env;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::ensure;
use svcnet_files::PRIVATE;
use svcnet_http_client::internet::{SETTINGS_FILE, Settings, Variable};

use super::InstallRequest;
use crate::host::disk::{self, DesiredFile};
use crate::host::{Host, warn};

/// Set by `svcnet upgrade`. The installer of an earlier release would reject a flag.
pub(crate) const UPGRADE_VARIABLE: &str = "_SVCNET_UPGRADE";
const TEMPORARY_DIRECTORIES: [&str; 4] = ["/tmp", "/var/tmp", "/run", "/dev"];

pub(super) struct Draft {
    saved: Settings,
    desired: Settings,
    /// Whether other users have access to the file.
    is_exposed: bool,
}

#[derive(Debug, Clone)]
pub(super) struct Update {
    pub(super) file: DesiredFile,
    /// What differs, without the values.
    pub(super) changes: Vec<String>,
}

impl Draft {
    pub(super) fn new(host: &Host, request: &InstallRequest) -> anyhow::Result<Self> {
        let saved = Settings::saved()?;
        let mut desired = merge(&saved, &saved.clone().with_environment());

        // The shell may have a proxy for the downloads, through which the cluster's registries are
        // unreachable.
        if desired != saved && is_upgrade(host, request)? {
            warn(format_args!(
                "an upgrade uses this shell's {} only for its downloads; `svcnet install {}` saves such \
                 variables for the services",
                changes(&saved, &desired).join(", "),
                request.role.name()
            ));
            desired = saved.clone();
        }

        let is_exposed = Path::new(SETTINGS_FILE)
            .metadata()
            .is_ok_and(|file| file.mode() & 0o077 != 0);
        Ok(Self {
            saved,
            desired,
            is_exposed,
        })
    }

    pub(super) fn update(&self) -> Option<Update> {
        let mut changes = changes(&self.saved, &self.desired);
        if self.is_exposed {
            changes.push("mode".to_string());
        }

        let file = DesiredFile::new(SETTINGS_FILE, self.desired.render(), PRIVATE);
        (!changes.is_empty()).then_some(Update { file, changes })
    }

    pub(super) fn warn_about_own_runtime(&self) {
        if self.desired.has_proxy() {
            warn(
                "this host's own container runtime needs the proxy too, and svcnet does not change it: set \
                 HTTPS_PROXY, HTTP_PROXY and NO_PROXY for its service (docs/proxy.md)",
            );
        }
    }
}

fn is_upgrade(host: &Host, request: &InstallRequest) -> anyhow::Result<bool> {
    let installed = host.paths.binary();
    let replaces_binary = host.installed_role().is_some()
        && installed.exists()
        && !disk::have_same_content(&request.binary, &installed)?;
    Ok(replaces_binary || env::var_os(UPGRADE_VARIABLE).is_some())
}

fn differences(old: &Settings, new: &Settings) -> impl Iterator<Item = Variable> {
    Variable::ALL
        .into_iter()
        .filter(|variable| old.get(*variable) != new.get(*variable))
}

fn changes(old: &Settings, new: &Settings) -> Vec<String> {
    differences(old, new)
        .map(|variable| variable.name().to_string())
        .collect()
}

/// An unusable variable causes only a warning, because the installation may need no internet.
fn merge(saved: &Settings, given: &Settings) -> Settings {
    let mut merged = saved.clone();
    for variable in differences(saved, given) {
        if let Err(error) = adopt(&mut merged, given, variable) {
            warn(format_args!("{error:#}; it is not saved for the services"));
        }
    }
    merged
}

fn adopt(merged: &mut Settings, given: &Settings, variable: Variable) -> anyhow::Result<()> {
    let name = variable.name();
    let Some(value) = given.get(variable) else {
        return merged.set(variable, "");
    };

    match variable {
        Variable::NoProxy if !given.has_proxy() => Ok(()),
        Variable::CertFile | Variable::CertDir => {
            let mut paths = Vec::new();
            for path in value.split(':').filter(|path| !path.is_empty()) {
                let path = std::path::absolute(path)?;
                // After a reboot, the path is gone, or any user can put a CA there.
                ensure!(
                    !TEMPORARY_DIRECTORIES
                        .iter()
                        .any(|directory| path.starts_with(directory)),
                    "{name} is in a temporary directory instead of one such as /etc/svcnet"
                );
                paths.push(path.display().to_string());
            }
            ensure!(
                variable == Variable::CertDir || !given.has_unusable_cert_file(),
                "{name} ({value}) is not a readable file with certificates in PEM format"
            );
            merged.set(variable, &paths.join(":"))
        }
        _ => merged.set(variable, value),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_useful_and_lasting_variables_are_saved() {
        for (saved, given, expected) in [
            ("", "HTTPS_PROXY=a.test\nNO_PROXY=lan", "HTTPS_PROXY, NO_PROXY"),
            ("HTTPS_PROXY=a.test", "https_proxy=http://a.test:80/", ""),
            ("HTTPS_PROXY=a.test", "", "HTTPS_PROXY"),
            ("", "NO_PROXY=lan", ""),
            ("", "SSL_CERT_DIR=/etc/a:/etc/b", "SSL_CERT_DIR"),
            ("", "SSL_CERT_DIR=/etc/a:/tmp/b", ""),
            ("", "SSL_CERT_FILE=/nonexistent", ""),
        ] {
            let saved = Settings::parse(saved).unwrap();
            let merged = merge(&saved, &Settings::parse(given).unwrap());
            assert_eq!(changes(&saved, &merged).join(", "), expected, "{given}");
        }
    }
}

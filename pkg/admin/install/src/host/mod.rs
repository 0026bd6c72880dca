//! The host as all commands see it: the locations of svcnet's files, and the service manager.

pub(crate) mod binary;
pub(crate) mod disk;
pub(crate) mod etcd;
pub(crate) mod readiness;
pub(crate) mod record;
pub(crate) mod settings;
pub(crate) mod unit_files;
pub(crate) mod user_files;

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use nix::unistd::{AccessFlags, access, geteuid};
use serde::{Deserialize, Serialize};
pub(crate) use svcnet_check::services;

use self::binary::Binary;
use self::record::Record;
use self::services::{Init, Unit};
use self::settings::Settings;

pub(crate) const CONFIG_DIR: &str = "/etc/svcnet";
pub(crate) const DEFAULT_CONFIG: &str = "/etc/svcnet/config.yaml";
const DEFAULT_BIN_DIR: &str = "/usr/local/bin";
/// For systems with a read-only /usr.
const FALLBACK_BIN_DIR: &str = "/opt/bin";
const LOG_LINES: usize = 20;
const PACKAGE_UNIT: &str = "/usr/lib/systemd/system/svcnet-server.service";

/// The main service of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Role {
    Server,
    Agent,
}

impl Role {
    pub(crate) fn unit(self) -> Unit {
        match self {
            Self::Server => Unit::Server,
            Self::Agent => Unit::Agent,
        }
    }

    pub(crate) fn other(self) -> Self {
        match self {
            Self::Server => Self::Agent,
            Self::Agent => Self::Server,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        self.unit().name()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Build {
    Full,
    /// The network-only build.
    Core,
}

impl Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Full => "full",
            Self::Core => "core",
        })
    }
}

/// Parses a configuration file into the texts that its flags would accept. A missing file is empty.
pub type SettingsReader = fn(&Path) -> anyhow::Result<BTreeMap<String, String>>;

/// The configuration file of this host's services, if `svcnet install` has recorded one. Only root can read
/// the record.
pub fn installed_config_file() -> anyhow::Result<Option<PathBuf>> {
    Ok(Record::load()?.map(|record| record.paths.config))
}

/// The options that all commands share.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Environment {
    pub read_settings: SettingsReader,
    /// The directory of the installed binary, if the user specified it.
    pub bin_dir: Option<PathBuf>,
    /// The configuration file, if the user specified it.
    pub config: Option<PathBuf>,
    /// Only print the plan.
    pub dry_run: bool,
}

impl Environment {
    pub fn new(read_settings: SettingsReader) -> Self {
        Self {
            read_settings,
            bin_dir: None,
            config: None,
            dry_run: false,
        }
    }
}

/// The locations of an installation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Paths {
    pub(crate) bin_dir: PathBuf,
    pub(crate) config: PathBuf,
}

impl Paths {
    pub(crate) fn binary(&self) -> PathBuf {
        self.bin_dir.join("svcnet")
    }

    /// The binary that the last upgrade replaced.
    pub(crate) fn old_binary(&self) -> PathBuf {
        self.bin_dir.join("svcnet.old")
    }

    /// Where `svcnet upgrade` puts a download: unlike /tmp, this directory permits execution.
    pub(crate) fn downloaded_binary(&self) -> PathBuf {
        self.bin_dir.join(".svcnet-download")
    }

    pub(crate) fn kubectl(&self) -> PathBuf {
        self.bin_dir.join("kubectl")
    }
}

#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) paths: Paths,
    pub(crate) init: Init,
    /// `None` if svcnet is not installed, or was installed by a release that kept no record.
    pub(crate) record: Option<Record>,
    read_settings: SettingsReader,
}

impl Host {
    pub(crate) fn observe(environment: &Environment) -> anyhow::Result<Self> {
        let record = Record::load()?;
        let recorded = record.as_ref().map(|record| &record.paths);

        let bin_dir = match (&environment.bin_dir, recorded) {
            (Some(dir), _) => unit_safe_path(dir)?,
            (None, Some(paths)) => paths.bin_dir.clone(),
            (None, None) => default_bin_dir(),
        };
        let config = match (&environment.config, recorded) {
            (Some(file), _) => unit_safe_path(file)?,
            (None, Some(paths)) => paths.config.clone(),
            (None, None) => PathBuf::from(DEFAULT_CONFIG),
        };

        // /dev/null is a common way to run without settings, and must be neither replaced nor removed.
        if config.exists() && !config.is_file() {
            bail!(
                "{} cannot hold the settings, because it is not a regular file: unset SVCNET_CONFIG, or \
                 name another file",
                config.display()
            );
        }

        Ok(Self {
            paths: Paths { bin_dir, config },
            init: Init::detect(),
            record,
            read_settings: environment.read_settings,
        })
    }

    pub(crate) fn settings(&self) -> anyhow::Result<Settings> {
        self.settings_in(&self.paths.config)
    }

    pub(crate) fn settings_in(&self, file: &Path) -> anyhow::Result<Settings> {
        let values = (self.read_settings)(file)?;
        Ok(Settings::from(values))
    }

    /// A binary whose commands use this host's configuration file.
    pub(crate) fn binary_at(&self, path: &Path) -> Binary {
        Binary::new(path, &self.paths.config)
    }

    /// The running program, even if its file has been replaced.
    pub(crate) fn own_binary(&self) -> Binary {
        self.binary_at(Path::new("/proc/self/exe"))
    }

    pub(crate) fn installed_binary(&self) -> Option<Binary> {
        let path = self.paths.binary();
        if path.is_file() {
            Some(self.binary_at(&path))
        } else {
            None
        }
    }

    /// Prints the last lines of a service's log.
    pub(crate) fn show_log(&self, unit: Unit) {
        if let Some(log) = self.init.log(unit, LOG_LINES) {
            print_line(format_args!("\nThe log of {unit}:\n{log}"));
        }
    }

    /// Whether an upgrade has begun, and has neither succeeded nor been rolled back.
    pub(crate) fn has_checkpoint(&self) -> bool {
        self.record
            .as_ref()
            .is_some_and(|record| record.checkpoint.is_some())
    }

    pub(crate) fn installed_role(&self) -> Option<Role> {
        for role in [Role::Server, Role::Agent] {
            if self.init.is_installed(role.unit()) {
                return Some(role);
            }
        }
        self.record.as_ref().map(|record| record.role)
    }
}

pub(crate) fn require_root() -> anyhow::Result<()> {
    if !geteuid().is_root() {
        bail!("this command changes services and files of the host: run it as root");
    }

    Ok(())
}

pub(crate) fn is_packaged() -> bool {
    Path::new(PACKAGE_UNIT).exists()
}

fn default_bin_dir() -> PathBuf {
    let default_dir = Path::new(DEFAULT_BIN_DIR);
    if default_dir.is_dir() && access(default_dir, AccessFlags::W_OK).is_err() {
        return PathBuf::from(FALLBACK_BIN_DIR);
    }
    default_dir.to_path_buf()
}

/// Makes a path absolute, and rejects characters that systemd or a shell would interpret in a unit.
fn unit_safe_path(path: &Path) -> anyhow::Result<PathBuf> {
    let path = std::path::absolute(path).with_context(|| path.display().to_string())?;
    let is_safe = path.to_str().is_some_and(|text| {
        text.chars()
            .all(|c| c.is_alphanumeric() || "/._-+@:,=".contains(c))
    });
    if !is_safe {
        bail!(
            "{path:?} cannot be used in a service: choose a path without spaces, quotes or other \
             special characters"
        );
    }

    Ok(path)
}

/// Prints a line. Errors are ignored, so that a closed terminal does not stop a command half-way.
pub(crate) fn print_line(line: impl Display) {
    _ = writeln!(io::stdout(), "{line}");
}

pub(crate) fn warn(line: impl Display) {
    _ = writeln!(io::stderr(), "svcnet: warning: {line}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_that_a_unit_would_interpret_are_rejected() {
        assert!(unit_safe_path(Path::new("/opt/bin-1.2")).is_ok());
        for path in [
            "/opt/my bin",
            "/opt/%h",
            "/opt/$(id)",
            "/opt/a\nExecStart=b",
            "/opt/'",
        ] {
            assert!(unit_safe_path(Path::new(path)).is_err(), "{path}");
        }
    }
}

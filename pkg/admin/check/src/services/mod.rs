//! Queries and controls svcnet's services through systemd or OpenRC. All calls block, and have a timeout.

mod log;
mod program;
mod state;

use std::fmt::{self, Display};
use std::path::{Path, PathBuf};

use anyhow::bail;
use serde::{Deserialize, Serialize};
use svcnet_files::search_path;

use self::program::{query, run};
pub use self::state::{Service, State};

/// Where OpenRC keeps the state of services.
const OPENRC_DIR: &str = "/run/openrc";

/// A service. The variants are in start order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Unit {
    Containerd,
    Etcd,
    Server,
    Agent,
    Kubelet,
}

impl Unit {
    pub const ALL: [Self; 5] = [
        Self::Containerd,
        Self::Etcd,
        Self::Server,
        Self::Agent,
        Self::Kubelet,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Containerd => "containerd",
            Self::Etcd => "etcd",
            Self::Server => "server",
            Self::Agent => "agent",
            Self::Kubelet => "kubelet",
        }
    }

    /// The subcommand that the service runs.
    pub fn command(self) -> &'static str {
        if self == Self::Etcd {
            "etcd run"
        } else {
            self.name()
        }
    }

    pub fn is_main(self) -> bool {
        matches!(self, Self::Server | Self::Agent)
    }

    /// The service's log file under OpenRC.
    pub fn log_file(self) -> String {
        log::file(self)
    }

    /// The logrotate configuration for [`Self::log_file`].
    pub fn logrotate_file(self) -> PathBuf {
        PathBuf::from(format!("/etc/logrotate.d/{self}"))
    }
}

impl Display for Unit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "svcnet-{}", self.name())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verb {
    Start,
    Restart,
    Stop,
}

impl Verb {
    fn name(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Restart => "restart",
            Self::Stop => "stop",
        }
    }
}

/// The host's service manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Init {
    Systemd,
    OpenRc,
    /// The user starts svcnet by hand.
    None,
}

impl Init {
    pub fn detect() -> Self {
        if Path::new("/run/systemd/system").is_dir() {
            return Self::Systemd;
        }
        // The PATH of other users than root may lack the program.
        let has_openrc = Path::new(OPENRC_DIR).join("softlevel").exists()
            || search_path::candidates("rc-service")
                .iter()
                .any(|file| file.is_file());
        if has_openrc && Path::new("/etc/init.d").is_dir() {
            return Self::OpenRc;
        }
        Self::None
    }

    pub fn unit_file(self, unit: Unit) -> Option<PathBuf> {
        match self {
            Self::Systemd => Some(format!("/etc/systemd/system/{unit}.service").into()),
            Self::OpenRc => Some(format!("/etc/init.d/{unit}").into()),
            Self::None => None,
        }
    }

    pub fn is_installed(self, unit: Unit) -> bool {
        self.unit_file(unit).is_some_and(|file| file.exists())
    }

    fn is_packaged(self, unit: Unit) -> bool {
        self == Self::Systemd && Path::new(&format!("/usr/lib/systemd/system/{unit}.service")).exists()
    }

    /// An enabled etcd starts whenever the server does, not at boot.
    pub fn is_enabled(self, unit: Unit) -> bool {
        let link = match self {
            Self::Systemd if unit == Unit::Etcd => {
                format!(
                    "/etc/systemd/system/{}.service.wants/{unit}.service",
                    Unit::Server
                )
            }
            // The server's script wants it.
            Self::OpenRc if unit == Unit::Etcd => return self.is_installed(unit),
            Self::Systemd => format!("/etc/systemd/system/multi-user.target.wants/{unit}.service"),
            Self::OpenRc => format!("/etc/runlevels/default/{unit}"),
            Self::None => return false,
        };
        Path::new(&link).is_symlink()
    }

    /// Restarts a service unless it is stopped or the host is shutting down, and returns whether it did. The
    /// restart may complete later. Pods keep running.
    pub fn try_restart(self, unit: Unit) -> anyhow::Result<bool> {
        match self.state(unit) {
            State::Stopped => return Ok(false),
            State::Unknown(reason) => bail!(reason),
            State::Running | State::Crashing => {}
        }
        if self.is_shutting_down()? {
            return Ok(false);
        }

        let name = unit.to_string();
        match self {
            // The job must not replace one that stops the service. It may be ordered after a restart of the
            // caller, which therefore cannot wait for it.
            Self::Systemd => {
                _ = query(
                    "systemctl",
                    &["try-restart", "--job-mode=fail", "--no-block", &name],
                )?
            }
            Self::OpenRc => run("rc-service", &["--ifstarted", &name, "restart"])?,
            Self::None => {}
        }
        Ok(true)
    }

    fn is_shutting_down(self) -> anyhow::Result<bool> {
        Ok(match self {
            Self::Systemd => {
                query("systemctl", &["show", "--value", "--property=SystemState"])?.trim() == "stopping"
            }
            Self::OpenRc => Path::new(OPENRC_DIR).join("rc.stopping").exists(),
            Self::None => false,
        })
    }

    /// The command with which the user controls a [`Unit`] or any other service.
    pub fn command_line(self, verb: Verb, service: impl Display) -> String {
        let verb = verb.name();
        match self {
            Self::OpenRc => format!("rc-service {service} {verb}"),
            Self::Systemd | Self::None => format!("systemctl {verb} {service}"),
        }
    }

    pub fn control(self, verb: Verb, unit: Unit) -> anyhow::Result<()> {
        let verb = verb.name();
        let name = unit.to_string();
        match self {
            Self::Systemd => run("systemctl", &[verb, &name]),
            Self::OpenRc => run("rc-service", &[&name, verb]),
            Self::None => Ok(()),
        }
    }

    pub fn enable(self, unit: Unit) -> anyhow::Result<()> {
        let name = unit.to_string();
        match self {
            Self::Systemd => run("systemctl", &["enable", "--quiet", &name]),
            Self::OpenRc if unit != Unit::Etcd => run("rc-update", &["add", &name, "default"]),
            Self::OpenRc | Self::None => Ok(()),
        }
    }

    /// Disables a stopped service, and clears its failed state, which would keep it in systemd's list.
    pub fn disable(self, unit: Unit) -> anyhow::Result<()> {
        let name = unit.to_string();
        match self {
            Self::Systemd => {
                // This fails if systemd has unloaded the unit.
                _ = run("systemctl", &["reset-failed", &name]);
                run("systemctl", &["disable", "--quiet", &name])
            }
            Self::OpenRc if unit != Unit::Etcd && self.is_enabled(unit) => {
                run("rc-update", &["del", &name, "default"])
            }
            Self::OpenRc | Self::None => Ok(()),
        }
    }

    /// Makes the service manager read changed unit files.
    pub fn reload(self) -> anyhow::Result<()> {
        match self {
            Self::Systemd => run("systemctl", &["daemon-reload"]),
            // OpenRC notices a script only if it is newer than its cache, which fails with a wrong clock. It
            // would then not stop the service at shutdown.
            Self::OpenRc => run("rc-update", &["--update"]),
            Self::None => Ok(()),
        }
    }
}

//! Controls svcnet's services through systemd or OpenRC.

use std::fmt::{self, Display};
use std::io::{Read as _, Seek as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};

use super::{disk, print_line, user_files};

const LOG_LINES: &str = "20";

/// A service. The variants are in start order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Unit {
    Containerd,
    Etcd,
    Server,
    Agent,
    Kubelet,
}

impl Unit {
    pub(crate) const ALL: [Self; 5] = [
        Self::Containerd,
        Self::Etcd,
        Self::Server,
        Self::Agent,
        Self::Kubelet,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Containerd => "containerd",
            Self::Etcd => "etcd",
            Self::Server => "server",
            Self::Agent => "agent",
            Self::Kubelet => "kubelet",
        }
    }

    /// The subcommand that the service runs.
    pub(crate) fn command(self) -> &'static str {
        if self == Self::Etcd {
            "etcd run"
        } else {
            self.name()
        }
    }

    pub(crate) fn is_main(self) -> bool {
        matches!(self, Self::Server | Self::Agent)
    }

    /// The service's log file under OpenRC.
    pub(crate) fn log_file(self) -> String {
        format!("/var/log/{self}.log")
    }

    /// The logrotate configuration for [`Self::log_file`].
    pub(crate) fn logrotate_file(self) -> PathBuf {
        PathBuf::from(format!("/etc/logrotate.d/{self}"))
    }
}

impl Display for Unit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "svcnet-{}", self.name())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    Start,
    Restart,
    Stop,
}

/// The host's service manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Init {
    Systemd,
    OpenRc,
    /// The user starts svcnet by hand.
    None,
}

impl Init {
    pub(crate) fn detect() -> Self {
        if Path::new("/run/systemd/system").is_dir() {
            return Self::Systemd;
        }
        if user_files::has_program("rc-service") && Path::new("/etc/init.d").is_dir() {
            return Self::OpenRc;
        }
        Self::None
    }

    pub(crate) fn unit_file(self, unit: Unit) -> Option<PathBuf> {
        match self {
            Self::Systemd => Some(format!("/etc/systemd/system/{unit}.service").into()),
            Self::OpenRc => Some(format!("/etc/init.d/{unit}").into()),
            Self::None => None,
        }
    }

    pub(crate) fn is_installed(self, unit: Unit) -> bool {
        self.unit_file(unit).is_some_and(|file| file.exists())
    }

    /// An enabled etcd starts whenever the server does, not at boot.
    pub(crate) fn is_enabled(self, unit: Unit) -> bool {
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
        disk::exists(Path::new(&link))
    }

    /// A service that waits for its next restart counts as running.
    pub(crate) fn is_running(self, unit: Unit) -> bool {
        let name = unit.to_string();
        match self {
            Self::Systemd => Command::new("systemctl")
                .args(["is-active", &name])
                .output()
                .is_ok_and(|output| output.status.success() || output.stdout.trim_ascii() == b"activating"),
            Self::OpenRc => run("rc-service", &["--quiet", &name, "status"]).is_ok(),
            Self::None => false,
        }
    }

    pub(crate) fn control(self, verb: Verb, unit: Unit) -> anyhow::Result<()> {
        let verb = match verb {
            Verb::Start => "start",
            Verb::Restart => "restart",
            Verb::Stop => "stop",
        };

        let name = unit.to_string();
        match self {
            Self::Systemd => run("systemctl", &[verb, &name]),
            Self::OpenRc => run("rc-service", &[&name, verb]),
            Self::None => Ok(()),
        }
    }

    pub(crate) fn enable(self, unit: Unit) -> anyhow::Result<()> {
        let name = unit.to_string();
        match self {
            Self::Systemd => run("systemctl", &["enable", "--quiet", &name]),
            Self::OpenRc if unit != Unit::Etcd => run("rc-update", &["add", &name, "default"]),
            Self::OpenRc | Self::None => Ok(()),
        }
    }

    /// Disables a stopped service, and clears its failed state, which would keep it in systemd's list.
    pub(crate) fn disable(self, unit: Unit) -> anyhow::Result<()> {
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
    pub(crate) fn reload(self) -> anyhow::Result<()> {
        match self {
            Self::Systemd => run("systemctl", &["daemon-reload"]),
            Self::OpenRc | Self::None => Ok(()),
        }
    }

    /// Prints the last lines of a service's log.
    pub(crate) fn show_log(self, unit: Unit) {
        let output = match self {
            Self::Systemd => Command::new("journalctl")
                .args(["--no-pager", "--output=cat", "--lines", LOG_LINES])
                .arg(format!("--unit={unit}"))
                .output(),
            Self::OpenRc => Command::new("tail")
                .args(["-n", LOG_LINES, &unit.log_file()])
                .output(),
            Self::None => return,
        };

        if let Ok(output) = output {
            print_line(format_args!(
                "\nThe log of {unit}:\n{}",
                String::from_utf8_lossy(&output.stdout)
            ));
        }
    }
}

fn run(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    // A service that OpenRC starts may inherit the output, so a pipe might never be closed.
    let mut errors = tempfile::tempfile().ok();
    let stderr = errors.as_ref().and_then(|file| file.try_clone().ok());
    let status = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(stderr.map_or_else(Stdio::inherit, Stdio::from))
        .status()
        .with_context(|| format!("run {program}"))?;
    if status.success() {
        return Ok(());
    }

    let mut text = String::new();
    if let Some(file) = &mut errors {
        _ = file.rewind();
        _ = file.read_to_string(&mut text);
    }

    bail!("`{program} {}` failed: {}", arguments.join(" "), text.trim())
}

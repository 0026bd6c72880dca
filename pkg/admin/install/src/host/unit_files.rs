//! The texts of systemd units and OpenRC scripts.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use svcnet_files::READABLE;

use super::disk::{DesiredFile, EXECUTABLE};
use super::services::{Init, Unit};
use super::{DEFAULT_CONFIG, Paths};

/// Pods get up to 90 seconds at shutdown.
const STOP_SECONDS: u32 = 120;

/// The file that defines a service; `None` without a service manager. `data_paths` lead to the data
/// directory.
pub(crate) fn unit_file(init: Init, unit: Unit, paths: &Paths, data_paths: &[&Path]) -> Option<DesiredFile> {
    let path = init.unit_file(unit)?;
    if init == Init::OpenRc {
        return Some(DesiredFile::new(path, openrc(unit, paths), EXECUTABLE));
    }
    Some(DesiredFile::new(path, systemd(unit, paths, data_paths), READABLE))
}

/// Drop-ins for the scopes of all containers. systemd may stop the pods' slices as soon as a shutdown begins,
/// and would then signal the containers before their preStop hooks have run.
pub(crate) fn scope_files() -> [DesiredFile; 2] {
    // release/build puts the same file into the packages.
    let text = include_str!("scope.conf");
    ["cri-containerd", "crio"].map(|prefix| {
        DesiredFile::new(
            format!("/etc/systemd/system/{prefix}-.scope.d/svcnet.conf"),
            text,
            READABLE,
        )
    })
}

/// Limits the size of the log of an OpenRC service.
pub(crate) fn logrotate_file(unit: Unit) -> DesiredFile {
    let log = unit.log_file();
    let text = format!(
        "{log} {{\n  size 10M\n  rotate 4\n  missingok\n  notifempty\n  compress\n  copytruncate\n}}\n"
    );
    DesiredFile::new(unit.logrotate_file(), text, READABLE)
}

fn config_flag(paths: &Paths) -> String {
    if paths.config == Path::new(DEFAULT_CONFIG) {
        return String::new();
    }
    format!(" --config {}", paths.config.display())
}

/// A server stops its etcd to give it another address, and then waits for the restart.
fn restart_seconds(unit: Unit) -> u32 {
    if unit == Unit::Etcd { 1 } else { 5 }
}

/// The names of all mount units that could contain one of the paths. systemd ignores those that do not exist.
fn mount_units(paths: &[&Path]) -> String {
    const NAME_BYTES_MAX: usize = 255;

    let mut units = BTreeSet::new();
    for path in paths {
        let mut name = String::new();
        for component in path.iter().filter(|component| *component != "/") {
            // See "String Escaping for Inclusion in Unit Names" in systemd.unit(5).
            for &byte in component.as_bytes() {
                if byte.is_ascii_alphanumeric() || b":_".contains(&byte) || (byte == b'.' && !name.is_empty())
                {
                    name.push(byte.into());
                } else {
                    name += &format!("\\x{byte:02x}");
                }
            }
            units.insert(format!("{name}.mount"));
            name.push('-');
        }
    }

    units.retain(|unit| unit.len() <= NAME_BYTES_MAX);
    Vec::from_iter(units).join(" ")
}

fn systemd(unit: Unit, paths: &Paths, data_paths: &[&Path]) -> String {
    let mounts = mount_units(data_paths);
    let binary = paths.binary();
    let binary = binary.display();
    let command = unit.command();
    let name = unit.name();
    let config = config_flag(paths);

    // At shutdown, pods need their runtime and their volumes, and runc may need D-Bus.
    let runtimes = " containerd.service crio.service svcnet-containerd.service dbus.service";
    let after = match unit {
        Unit::Kubelet => format!("{runtimes} remote-fs.target svcnet-server.service svcnet-agent.service"),
        Unit::Server | Unit::Agent => runtimes.to_string(),
        _ => String::new(),
    };
    // systemd stops units in the reverse order, so etcd serves the server until that has stopped.
    let (before, wanted_by) = match unit {
        Unit::Etcd => ("Before=svcnet-server.service\n", "svcnet-server.service"),
        _ => ("", "multi-user.target"),
    };
    let restart_seconds = restart_seconds(unit);
    let kill_mode = match unit {
        Unit::Etcd => "",
        _ => {
            "# Pods survive a restart, and so does the keeper, which serves clients meanwhile.\n\
             KillMode=process\n"
        }
    };
    let at_shutdown = |command: &str| {
        format!(
            "-/bin/sh -c 'if systemctl is-system-running | grep -qx stopping; then {binary} {command}; fi'"
        )
    };
    let prepare = at_shutdown("prepare-shutdown");
    let extra = match unit {
        Unit::Server | Unit::Agent => format!(
            "# When the host shuts down, pods are terminated first, even if the kubelet's service is down.\n\
             ExecStop={prepare}\n\
             TimeoutStopSec={STOP_SECONDS}\n\
             # Then the keeper must send clients to other nodes while the network is still up.\n\
             ExecStopPost={}\n",
            at_shutdown(&format!("stop-keeper{config}"))
        ),
        Unit::Kubelet => format!(
            "# When the host shuts down, pods are terminated.\n\
             ExecStopPost={prepare}\n\
             TimeoutStopSec={STOP_SECONDS}\n"
        ),
        // As in containerd's own unit. OOMScoreAdjust is ignored where it is not permitted.
        Unit::Containerd => "Delegate=yes\nTasksMax=infinity\nOOMScoreAdjust=-999\n".to_string(),
        Unit::Etcd => "OOMScoreAdjust=-999\n".to_string(),
        _ => String::new(),
    };

    format!(
        "[Unit]
Description=svcnet {name}
Wants=network-online.target
After=network-online.target{after}
{before}# Not RequiresMountsFor: svcnet waits for its data directory, even after the mount has timed out.
After={mounts}
# No restart limit: the network may come up late.
StartLimitIntervalSec=0

[Service]
ExecStart={binary} {command}{config}
Restart=always
RestartSec={restart_seconds}
LimitNOFILE=1048576
{kill_mode}{extra}
[Install]
WantedBy={wanted_by}
"
    )
}

fn openrc(unit: Unit, paths: &Paths) -> String {
    let binary = paths.binary();
    let binary = binary.display();
    let command = unit.command();
    let name = unit.name();
    let config = config_flag(paths);
    let log = unit.log_file();
    let restart_seconds = restart_seconds(unit);

    let after = match unit {
        Unit::Kubelet => " cgroups containerd crio svcnet-containerd svcnet-server svcnet-agent",
        Unit::Containerd => " cgroups",
        Unit::Server => " svcnet-etcd containerd crio svcnet-containerd",
        Unit::Agent => " containerd crio svcnet-containerd",
        _ => "",
    };
    // OpenRC ignores a wanted service that does not exist, and does not restart it with the server.
    let wanted = match unit {
        Unit::Server => " svcnet-etcd",
        Unit::Kubelet | Unit::Containerd => " cgroups",
        _ => "",
    };
    let mut text = format!(
        r#"#!/sbin/openrc-run
description="svcnet {name}"
supervisor=supervise-daemon
command={binary}
command_args="{command}{config}"
output_log={log}
error_log={log}
# No restart limit: the network may come up late.
respawn_delay={restart_seconds}
respawn_max=0
# By default, a process that has not exited after 5 seconds is left running.
retry=TERM/60/KILL/5
# Pods survive a restart, and so does the keeper, which serves clients meanwhile.
rc_cgroup_cleanup=no
start_pre() {{
  checkpath --quiet --file --mode 0640 {log} || :
  # The supervisor would not start a process whose log it cannot open.
  [ -w {log} ] || unset output_log error_log
  [ -n "$rc_ulimit" ] || ulimit -n 1048576 2>/dev/null || ulimit -n "$(ulimit -H -n)" || :
}}
depend() {{
  want net{wanted}
  after firewall{after}
  after localmount netmount
}}
"#
    );

    // With sysvinit, Debian stops services by entering the runlevel "off", without RC_GOINGDOWN.
    let at_shutdown = |function: &str, command: &str| {
        format!(
            r#"{function}() {{
  if yesno "$RC_GOINGDOWN" || runlevel 2>/dev/null | grep -q '[06]$'; then
    {binary} {command} || :
  fi
}}
"#
        )
    };
    if unit.is_main() {
        text += &at_shutdown("stop_pre", "prepare-shutdown");
        text += &at_shutdown("stop_post", &format!("stop-keeper{config}"));
    } else if unit == Unit::Kubelet {
        text += &at_shutdown("stop_post", "prepare-shutdown");
    }

    text
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn paths(config: &str) -> Paths {
        Paths {
            bin_dir: "/usr/bin".into(),
            config: config.into(),
        }
    }

    /// Packages of another architecture are built without running their binary, so the script has a copy.
    #[test]
    fn packages_get_the_same_units() {
        for unit in Unit::ALL {
            let output = Command::new("../../../install.sh")
                .args(["unit", unit.name()])
                .env("SVCNET_BIN_DIR", "/usr/bin")
                .output()
                .unwrap();
            assert_eq!(
                String::from_utf8(output.stdout).unwrap(),
                systemd(unit, &paths(DEFAULT_CONFIG), &[Path::new("/var/lib/svcnet")])
            );
        }
    }

    #[test]
    fn services_start_after_the_disk_of_the_data_directory() {
        let data_paths = ["/.data/", "/mnt/usb-1/a.b c"].map(Path::new);
        let expected = r"After=\x2edata.mount mnt-usb\x2d1-a.b\x20c.mount mnt-usb\x2d1.mount mnt.mount";
        for unit in Unit::ALL {
            let text = systemd(unit, &paths(DEFAULT_CONFIG), &data_paths);
            assert!(text.lines().any(|line| line == expected), "{text}");
        }
    }

    #[test]
    fn etcd_starts_with_the_server_and_stops_after_it() {
        let paths = paths(DEFAULT_CONFIG);
        let unit = systemd(Unit::Etcd, &paths, &[]);
        for line in [
            "ExecStart=/usr/bin/svcnet etcd run",
            "Before=svcnet-server.service",
            "WantedBy=svcnet-server.service",
        ] {
            assert!(unit.lines().any(|found| found == line), "{unit}");
        }

        let script = openrc(Unit::Server, &paths);
        assert!(
            script.contains("  want net svcnet-etcd\n  after firewall svcnet-etcd "),
            "{script}"
        );
    }

    #[test]
    fn services_read_the_configuration_file_that_was_installed() {
        let paths = paths("/srv/svcnet.yaml");
        assert!(
            systemd(Unit::Agent, &paths, &[])
                .contains("\nExecStart=/usr/bin/svcnet agent --config /srv/svcnet.yaml\n")
        );

        let script = openrc(Unit::Agent, &paths);
        let shell = format!("{script}\necho \"$command $command_args\"");
        let output = Command::new("sh").args(["-c", &shell]).output().unwrap();
        assert_eq!(
            output.stdout,
            b"/usr/bin/svcnet agent --config /srv/svcnet.yaml\n"
        );
    }
}

//! The logs of services.

use std::fmt::Display;

use super::Init;
use super::program::query;

/// A kubelet logs about a hundred lines at each start.
const LINES_SEARCHED: usize = 300;
const ERROR_CHARS_MAX: usize = 600;
/// systemd's message about a process that has failed.
const EXITED: &str = "Main process exited, ";
/// How svcnet, clap, containerd and Go's runtime begin their last message.
const FATAL_PREFIXES: [&str; 5] = ["svcnet: ", "error: ", "containerd: ", "panic: ", "fatal error: "];
/// Parts of the last messages of the kubelet, containerd and etcd.
const FATAL_PARTS: [&str; 5] = [
    "\"command failed\"",
    "\"Failed to start ",
    "\"Failed to listen and serve\"",
    "level=fatal",
    "\"level\":\"fatal\"",
];

pub(super) fn file(service: impl Display) -> String {
    format!("/var/log/{service}.log")
}

impl Init {
    /// The last lines of a service's log.
    pub fn log(self, service: impl Display, lines: usize) -> Option<String> {
        let lines = lines.to_string();
        match self {
            Self::Systemd => {
                let unit = format!("--unit={service}");
                // The order of different boots depends on the wall clock.
                query(
                    "journalctl",
                    &["--no-pager", "--output=cat", "--boot", "--lines", &lines, &unit],
                )
                .ok()
            }
            Self::OpenRc => query("tail", &["-n", &lines, &file(service)]).ok(),
            Self::None => None,
        }
    }

    /// The command with which the user reads a service's log.
    pub fn log_command(self, service: impl Display) -> String {
        match self {
            Self::OpenRc => format!("tail -n 50 {}", file(service)),
            Self::Systemd | Self::None => format!("journalctl -u {service} -n 50"),
        }
    }

    /// Why a service has last exited, if its log is readable and says so.
    pub fn last_error(self, service: impl Display) -> Option<String> {
        let log = self.log(service, LINES_SEARCHED)?;
        Some(last_error(&log)?.chars().take(ERROR_CHARS_MAX).collect())
    }
}

fn last_error(log: &str) -> Option<&str> {
    let mut exit = None;
    for line in log.lines().rev() {
        // Earlier errors belong to another process.
        if line.starts_with("Stopping ") || (exit.is_some() && line.starts_with("Started ")) {
            break;
        }

        if let Some(start) = line.find(EXITED) {
            exit = Some(&line[start..]);
        } else if is_fatal(line) {
            return Some(line.trim_start_matches("svcnet: "));
        }
    }
    exit
}

fn is_fatal(line: &str) -> bool {
    let has_prefix = FATAL_PREFIXES.iter().any(|prefix| line.starts_with(prefix));
    (has_prefix && !line.starts_with("svcnet: warning")) || FATAL_PARTS.iter().any(|part| line.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_error_is_that_of_the_last_process_that_exited() {
        let failed = "svcnet: unknown key\na.service: Main process exited, code=exited, status=2\nStopped a.\n\
                      Started a.\nsvcnet: warning: slow disk\n";
        assert_eq!(last_error(failed), Some("unknown key"));

        let killed = format!("{failed}a.service: Main process exited, code=killed, status=9/KILL\n");
        assert_eq!(
            last_error(&killed),
            Some("Main process exited, code=killed, status=9/KILL")
        );
        assert_eq!(last_error(&format!("{failed}Stopping a...\nStopped a.\n")), None);
    }
}

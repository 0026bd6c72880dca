//! The state of a service, according to its manager.

use std::fs;
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::Pid;

use super::program::query;
use super::{Init, OPENRC_DIR, Unit};

/// How long a process must run after an automatic restart until its service no longer counts as crashing.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// The unit of times in /proc/PID/stat (`USER_HZ`).
const TICK: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum State {
    /// The service is running or starting. It may still hang.
    Running,
    /// The service is stopped or stopping, and the manager will not restart it.
    Stopped,
    /// The service waits for an automatic restart, or has just had one.
    Crashing,
    /// The manager could not be queried, for this reason.
    Unknown(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Service {
    pub unit: Unit,
    pub state: State,
    /// Whether the service starts at boot.
    pub is_enabled: bool,
    /// The number of automatic restarts.
    pub restarts: u32,
    /// The age of the current process.
    pub uptime: Option<Duration>,
}

struct Observed {
    state: State,
    restarts: u32,
    uptime: Option<Duration>,
}

impl Observed {
    fn new(mut state: State, restarts: u32, uptime: Option<Duration>) -> Self {
        if state == State::Running && restarts > 0 && uptime.is_some_and(|uptime| uptime < STABLE_AFTER) {
            state = State::Crashing;
        }
        Self {
            state,
            restarts,
            uptime,
        }
    }
}

impl Init {
    /// The services that this host uses, in start order. A package has the units of all roles, so those count
    /// only if they are enabled or started.
    pub fn services(self) -> Vec<Service> {
        let mut services = Vec::new();
        let mut failure = None;
        for unit in Unit::ALL {
            let is_installed = self.is_installed(unit);
            if !is_installed && !self.is_packaged(unit) {
                continue;
            }

            // A manager that hangs costs only one timeout.
            let Observed {
                state,
                restarts,
                uptime,
            } = match failure.clone() {
                Some(state) => Observed::new(state, 0, None),
                None => self.observe(&unit.to_string()),
            };
            if matches!(state, State::Unknown(_)) {
                failure = Some(state.clone());
            }

            let is_enabled = self.is_enabled(unit);
            if is_installed || is_enabled || matches!(state, State::Running | State::Crashing) {
                services.push(Service {
                    unit,
                    state,
                    is_enabled,
                    restarts,
                    uptime,
                });
            }
        }
        services
    }

    /// The state of a [`Unit`] or of any other service. One that does not exist is stopped.
    pub fn state(self, service: impl ToString) -> State {
        self.observe(&service.to_string()).state
    }

    /// Whether the service has a process, or may get one by itself. One that is stopping may be restarting.
    pub fn is_running(self, unit: Unit) -> bool {
        let observed = self.observe(&unit.to_string());
        observed.state != State::Stopped || observed.uptime.is_some()
    }

    fn observe(self, name: &str) -> Observed {
        match self {
            Self::Systemd => {
                let properties = "--property=ActiveState,SubState,NRestarts,MainPID";
                match query("systemctl", &["show", properties, name]) {
                    Ok(text) => of_systemd(&text, process_age),
                    Err(error) => Observed::new(State::Unknown(format!("{error:#}")), 0, None),
                }
            }
            Self::OpenRc => of_openrc(name),
            Self::None => Observed::new(State::Stopped, 0, None),
        }
    }
}

fn of_systemd(properties: &str, age: impl Fn(i32) -> Option<Duration>) -> Observed {
    let property = |name: &str| {
        properties
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
            .unwrap_or_default()
    };

    let state = match property("ActiveState") {
        _ if property("SubState").contains("auto-restart") => State::Crashing,
        "active" | "activating" | "reloading" | "refreshing" => State::Running,
        "inactive" | "deactivating" | "failed" => State::Stopped,
        other => State::Unknown(format!("systemd reports the state {other:?}")),
    };
    let restarts = property("NRestarts").parse().unwrap_or(0);
    Observed::new(state, restarts, property("MainPID").parse().ok().and_then(age))
}

/// `rc-service NAME status` reports "started" as long as the supervisor runs, even without a child.
fn of_openrc(name: &str) -> Observed {
    let dir = Path::new(OPENRC_DIR);
    let is_marked = |state: &str| dir.join(state).join(name).is_symlink();
    let value = |key: &str| fs::read_to_string(dir.join("options").join(name).join(key)).unwrap_or_default();

    let pid = value("child_pid").trim().parse().ok();
    let has_exited = pid.is_some_and(|pid| kill(Pid::from_raw(pid), None) == Err(Errno::ESRCH));
    let state = if is_marked("starting") {
        State::Running
    } else if !is_marked("started") || is_marked("stopping") {
        State::Stopped
    } else if has_exited {
        State::Crashing
    } else {
        State::Running
    };
    let restarts = value("start_count").trim().parse().unwrap_or(0);
    Observed::new(state, restarts, pid.and_then(process_age))
}

/// The result does not depend on the wall clock, which may be set after the boot.
fn process_age(pid: i32) -> Option<Duration> {
    // The start time is field 22, and the command's name, which may contain anything, is field 2.
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let ticks: f64 = stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()?;
    let uptime = fs::read_to_string("/proc/uptime").ok()?;
    let seconds = uptime.split(' ').next()?.parse().ok()?;
    Duration::try_from_secs_f64(seconds)
        .ok()?
        .checked_sub(TICK.mul_f64(ticks))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_crashing_until_it_has_run_for_a_while() {
        for (active, sub, restarts, seconds, expected) in [
            ("active", "running", 0, 1, State::Running),
            ("active", "running", 3, 1, State::Crashing),
            ("active", "running", 3, 60, State::Running),
            ("activating", "auto-restart", 0, 0, State::Crashing),
            ("deactivating", "stop-sigterm", 3, 1, State::Stopped),
            ("failed", "failed", 3, 0, State::Stopped),
        ] {
            let text = format!("MainPID=7\nNRestarts={restarts}\nActiveState={active}\nSubState={sub}\n");
            let observed = of_systemd(&text, |_| Some(Duration::from_secs(seconds)));
            assert_eq!(observed.state, expected, "{text}");
        }

        assert!(matches!(of_systemd("", |_| None).state, State::Unknown(_)));
    }
}

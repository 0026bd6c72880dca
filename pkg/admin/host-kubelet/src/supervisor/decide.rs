//! Decides what to do about a program. Time is counted in observations, so neither the clock nor a pause of
//! the agent itself can cause a restart.

use crate::inputs::Inputs;
use crate::process::Process;
use crate::program::Snapshot;

const HEALTHY_UNTIL_WORKING: u32 = 3;
/// A single crash may have any cause.
const CRASHES_UNTIL_REJECTED: u32 = 2;
const SUSPENDED_UNTIL_RESTART: u32 = 7;
/// This doubles with each restart, so a slow host eventually gets the time that it needs.
const SILENT_UNTIL_RESTART: u32 = 24;
/// An hour of health resets that limit.
const HEALTHY_UNTIL_RECOVERED: u32 = 720;
/// The pause between restarts for changed inputs doubles this often, to about 5 minutes.
const DOUBLINGS_MAX: u32 = 6;
/// Each minute without a change halves that pause.
const UNCHANGED_UNTIL_HALVED: u32 = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    Healthy,
    /// The program responds, but is not known to work.
    Starting,
    Silent,
    Suspended,
    /// The program has exited, and its service manager restarts it.
    Crashed,
    Stopped,
}

/// What is known about the settings with which the program started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    Working,
    /// They have worked before, and replace rejected ones.
    Fallback,
    /// They are new, and others have worked before.
    OnTrial,
    /// No settings have worked yet.
    First,
}

pub(super) struct Observation {
    pub(super) process: Process,
    pub(super) condition: Condition,
    pub(super) settings: Snapshot,
    pub(super) standing: Standing,
    /// The current settings and inputs, if they differ from those of the start.
    pub(super) change: Option<(Snapshot, Inputs)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    RecordWorking,
    Reject,
    /// The fallback crashes too, so the rejected settings were not the cause.
    ClearRejection,
    RestartChanged,
    RestartHung,
    /// Reject the settings, and restart.
    RejectHung,
}

#[derive(Default)]
pub(super) struct History {
    process: Option<Process>,
    settings: Snapshot,
    condition: Option<Condition>,
    /// The consecutive observations of this process in this condition.
    streak: u32,
    crashes: u32,
    last_crashed: Option<Process>,
    silent_restarts: u32,
    change: Option<(Snapshot, Inputs)>,
    doublings: u32,
    pause: u32,
    unchanged: u32,
}

impl History {
    pub(super) fn decide(&mut self, observed: Observation) -> Option<Action> {
        if self.process != Some(observed.process) || self.condition != Some(observed.condition) {
            self.streak = 0;
        }
        if self.settings != observed.settings {
            self.crashes = 0;
        }
        self.streak = self.streak.saturating_add(1);
        self.process = Some(observed.process);
        self.condition = Some(observed.condition);
        self.settings = observed.settings;

        // The next start reads the inputs anyway.
        let has_exited = matches!(observed.condition, Condition::Crashed | Condition::Stopped);
        if self.is_change_due(observed.change.filter(|_| !has_exited)) {
            return Some(Action::RestartChanged);
        }

        match observed.condition {
            Condition::Healthy if self.streak >= HEALTHY_UNTIL_WORKING => self.works(observed.standing),
            Condition::Crashed if self.last_crashed != self.process => self.has_crashed(observed.standing),
            Condition::Suspended if self.streak >= SUSPENDED_UNTIL_RESTART => {
                self.streak = 0;
                Some(Action::RestartHung)
            }
            Condition::Silent if self.streak >= SILENT_UNTIL_RESTART << self.silent_restarts => {
                self.streak = 0;
                self.silent_restarts = DOUBLINGS_MAX.min(self.silent_restarts + 1);
                match self.has_crashed(observed.standing) {
                    Some(Action::Reject) => Some(Action::RejectHung),
                    _ => Some(Action::RestartHung),
                }
            }
            _ => None,
        }
    }

    /// Notes that the restart for a change has not happened, so it does not lengthen the pause.
    pub(super) fn postpone(&mut self) {
        self.doublings = self.doublings.saturating_sub(1);
    }

    fn works(&mut self, standing: Standing) -> Option<Action> {
        self.crashes = 0;
        if self.streak >= HEALTHY_UNTIL_RECOVERED {
            self.silent_restarts = 0;
        }
        matches!(standing, Standing::OnTrial | Standing::First).then_some(Action::RecordWorking)
    }

    fn has_crashed(&mut self, standing: Standing) -> Option<Action> {
        self.last_crashed = self.process;
        self.crashes = self.crashes.saturating_add(1);
        match standing {
            _ if self.crashes < CRASHES_UNTIL_REJECTED => None,
            Standing::OnTrial => Some(Action::Reject),
            Standing::Fallback => Some(Action::ClearRejection),
            Standing::Working | Standing::First => None,
        }
    }

    /// A change must be seen twice, because a file may be half written.
    fn is_change_due(&mut self, change: Option<(Snapshot, Inputs)>) -> bool {
        self.pause = self.pause.saturating_sub(1);
        self.unchanged = if change.is_none() { self.unchanged + 1 } else { 0 };
        if self.unchanged == UNCHANGED_UNTIL_HALVED {
            self.unchanged = 0;
            self.doublings = self.doublings.saturating_sub(1);
        }

        if change.is_none() || change != self.change || self.pause > 0 {
            self.change = change;
            return false;
        }
        self.change = None;
        self.pause = 1 << self.doublings;
        self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observation(pid: i32, condition: Condition, standing: Standing) -> Observation {
        Observation {
            process: Process { pid, started: 0 },
            condition,
            settings: Snapshot::default(),
            standing,
            change: None,
        }
    }

    fn changed(condition: Condition, address: i32) -> Observation {
        Observation {
            change: Some((
                Snapshot::default(),
                [("address".to_string(), address.to_string())].into(),
            )),
            ..observation(1, condition, Standing::Working)
        }
    }

    /// The steps at which the action is taken. No other one may be.
    fn steps(count: i32, expected: Action, observe: impl Fn(i32) -> Observation) -> Vec<i32> {
        let mut history = History::default();
        (1..=count)
            .filter(|step| {
                history
                    .decide(observe(*step))
                    .inspect(|action| assert_eq!(*action, expected))
                    .is_some()
            })
            .collect()
    }

    #[test]
    fn only_a_settled_change_restarts_and_ever_more_rarely() {
        let restarts = |observe: fn(i32) -> Observation| steps(200, Action::RestartChanged, observe);
        assert_eq!(
            restarts(|_| changed(Condition::Healthy, 1)),
            [2, 4, 6, 10, 18, 34, 66, 130, 194]
        );
        assert!(restarts(|step| changed(Condition::Healthy, step)).is_empty());
        assert!(restarts(|_| changed(Condition::Stopped, 1)).is_empty());
    }

    #[test]
    fn a_slow_program_gets_more_time_after_each_restart() {
        let restarts = |count, condition: fn(i32) -> Condition| {
            steps(count, Action::RestartHung, |step| {
                observation(1, condition(step), Standing::Working)
            })
        };
        assert_eq!(restarts(400, |_| Condition::Silent), [24, 72, 168, 360]);
        assert_eq!(restarts(10, |_| Condition::Suspended), [7]);
        assert!(
            restarts(400, |step| if step % 20 == 0 {
                Condition::Healthy
            } else {
                Condition::Silent
            })
            .is_empty()
        );
    }

    #[test]
    fn new_settings_that_hang_twice_are_rejected() {
        let mut history = History::default();
        let actions: Vec<Action> = (0..72)
            .filter_map(|_| history.decide(observation(1, Condition::Silent, Standing::OnTrial)))
            .collect();
        assert_eq!(actions, [Action::RestartHung, Action::RejectHung]);
    }

    #[test]
    fn settings_are_judged_by_health_and_by_repeated_crashes() {
        use Condition::{Crashed, Healthy, Starting, Stopped};
        use Standing::{Fallback, First, OnTrial};

        assert_eq!(
            steps(3, Action::RecordWorking, |_| observation(1, Healthy, OnTrial)),
            [3]
        );
        assert_eq!(
            steps(2, Action::Reject, |pid| observation(pid, Crashed, OnTrial)),
            [2]
        );
        assert_eq!(
            steps(2, Action::ClearRejection, |pid| observation(
                pid, Crashed, Fallback
            )),
            [2]
        );

        for (condition, standing) in [(Healthy, OnTrial), (Stopped, OnTrial), (Crashed, First)] {
            assert!(steps(9, Action::Reject, |pid| observation(pid, condition, standing)).is_empty());
        }
        for condition in [Starting, Crashed] {
            assert!(steps(9, Action::Reject, |_| observation(1, condition, OnTrial)).is_empty());
        }
    }
}

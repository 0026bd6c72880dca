//! The agent's task that supervises the kubelet and svcnet's containerd.
//!
//! The service manager restarts a program that exits. This task requests a restart when the program's inputs
//! change or it hangs, and records which settings work. It needs no API. It knows a program only from the
//! record of its launcher, so it never touches a host's own containerd.

mod decide;

use std::convert::Infallible;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use svcnet_check::services::{Init, State, Unit};
use svcnet_runtime::{Context, Health, task, ticks};

use self::decide::{Action, Condition, History, Observation, Standing};
use crate::containerd::{SOCKET, STATE_DIR, recovery};
use crate::inputs::Inputs;
use crate::probe::{self, Probe};
use crate::process::ProcessState;
use crate::program::{Program, Snapshot, Start};
use crate::{Files, fallback, files, proxy};

const PERIOD: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// Fails while a restart would do harm, such as with a config.yaml that stops the launchers.
pub type RestartGuard = Arc<dyn Fn() -> anyhow::Result<()> + Send + Sync>;

/// Supervises both programs until shutdown. `addresses` returns the node's current addresses.
pub fn run(
    ctx: &Context,
    addresses: fn(&Health) -> Vec<IpAddr>,
    guard: RestartGuard,
) -> impl Future<Output = Result<(), Infallible>> + use<> {
    let kubelet = Program::new(Unit::Kubelet, &ctx.data_dir, &ctx.run_dir);
    let containerd = Program::new(Unit::Containerd, &ctx.data_dir, Path::new(STATE_DIR));
    let health = ctx.health.clone();
    let shutdown = ctx.shutdown.clone();

    async move {
        let both = async {
            tokio::join!(
                supervise(kubelet, &health, addresses, guard.clone()),
                supervise(containerd, &health, |_| Vec::new(), guard.clone())
            )
        };
        shutdown.run_until_cancelled(both).await;
        Ok(())
    }
}

async fn supervise(
    program: Program,
    health: &Health,
    addresses: fn(&Health) -> Vec<IpAddr>,
    guard: RestartGuard,
) {
    let mut supervisor = Supervisor::new(program.clone(), guard.clone());
    let mut ticks = ticks::every(PERIOD);
    loop {
        ticks.tick().await;
        let Some(start) = program.last_start() else {
            continue;
        };

        let addresses = addresses(health);
        let step = task::spawn_blocking(move || {
            supervisor.step(&start, &addresses);
            supervisor
        });
        supervisor = step
            .await
            .unwrap_or_else(|_| Supervisor::new(program.clone(), guard.clone()));
    }
}

struct Supervisor {
    program: Program,
    guard: RestartGuard,
    history: History,
    /// The last messages, which are not logged again.
    input_error: Option<String>,
    action_error: Option<String>,
}

impl Supervisor {
    fn new(program: Program, guard: RestartGuard) -> Self {
        Self {
            program,
            guard,
            history: History::default(),
            input_error: None,
            action_error: None,
        }
    }

    fn step(&mut self, start: &Start, addresses: &[IpAddr]) {
        let standing = match self.program.working() {
            None => Standing::First,
            Some(working) if working != start.settings => Standing::OnTrial,
            Some(_) if self.program.rejection().is_some() => Standing::Fallback,
            Some(_) => Standing::Working,
        };
        let (settings, inputs) = self.desired(start, addresses);
        let changed = changed_names(&self.program, start, &settings, &inputs);
        let observed = Observation {
            process: start.process,
            condition: self.condition(start, standing),
            settings: start.settings.clone(),
            standing,
            change: (!changed.is_empty()).then_some((settings, inputs)),
        };

        if self.program.unit == Unit::Containerd
            && observed.condition == Condition::Healthy
            && let Err(error) = recovery::keep_reserve(&self.program.data_dir)
        {
            tracing::debug!(%error, "cannot reserve disk space for containerd");
        }

        let Some(action) = self.history.decide(observed) else {
            return;
        };
        let error = self
            .apply(action, start, &changed)
            .err()
            .map(|error| format!("{error:#}"));
        if let Some(reason) = &error
            && error != self.action_error
        {
            tracing::warn!(service = %self.program.unit, reason, "cannot supervise a service");
        }
        self.action_error = error;
    }

    /// What the program would start with now. Whatever cannot be read counts as unchanged.
    fn desired(&mut self, start: &Start, addresses: &[IpAddr]) -> (Snapshot, Inputs) {
        let selection = fallback::select(&self.program, &start.settings_file);
        let settings = selection.settings.unwrap_or_else(|| start.settings.clone());
        let inputs = start
            .sources
            .read(&self.program.data_dir, &settings.text, addresses);

        let error = selection
            .error
            .map(|error| format!("{}: {error}", start.settings_file.display()))
            .or_else(|| inputs.as_ref().err().map(|error| format!("{error:#}")));
        if error != self.input_error {
            let service = self.program.unit;
            match &error {
                Some(reason) => tracing::warn!(%service, reason, "the last working settings stay in effect"),
                None => tracing::info!(%service, "the settings are no longer ignored"),
            }
            self.input_error = error;
        }
        (settings, inputs.unwrap_or_else(|_| start.inputs.clone()))
    }

    fn condition(&self, start: &Start, standing: Standing) -> Condition {
        let unit = self.program.unit;
        // Otherwise the reason for an exit does not matter, which saves the query.
        let is_judged = matches!(standing, Standing::OnTrial | Standing::Fallback);
        match start.process.state() {
            ProcessState::Exited if is_judged && Init::detect().state(unit) == State::Crashing => {
                return Condition::Crashed;
            }
            ProcessState::Exited => return Condition::Stopped,
            ProcessState::Suspended => return Condition::Suspended,
            ProcessState::Alive => {}
        }

        if unit == Unit::Containerd {
            return match probe::runtime(Path::new(SOCKET), PROBE_TIMEOUT) {
                Probe::Healthy => Condition::Healthy,
                Probe::Refused | Probe::TimedOut | Probe::Unhealthy(_) => Condition::Silent,
                Probe::Unknown(_) => Condition::Starting,
            };
        }

        // The health port may be disabled, or belong to another program.
        match probe::kubelet(&Files::below(&self.program.data_dir), PROBE_TIMEOUT) {
            Probe::Refused | Probe::TimedOut => Condition::Silent,
            _ if standing == Standing::Working || probe::has_kubelet_started() => Condition::Healthy,
            _ => Condition::Starting,
        }
    }

    fn apply(&mut self, action: Action, start: &Start, changed: &str) -> anyhow::Result<()> {
        let program = &self.program;
        match action {
            Action::RecordWorking => {
                // A missing data disk must not be replaced by a new directory.
                svcnet_check::data_dir::require_present(&program.data_dir)?;
                program.record_working(&start.settings)?;
                program.clear_rejection()
            }
            Action::Reject => {
                let init = Init::detect();
                let reason = init
                    .last_error(program.unit)
                    .unwrap_or_else(|| format!("see `{}`", init.log_command(program.unit)));
                program.reject(&start.settings_file, start.settings.clone(), reason)
            }
            Action::ClearRejection => program.clear_rejection(),
            Action::RestartChanged => {
                let reason = format!("changed: {changed}");
                self.require_startable()
                    .inspect_err(|_| self.history.postpone())
                    .with_context(|| format!("its restart ({reason}) is postponed"))?;
                self.restart(start, &reason)
            }
            Action::RestartHung | Action::RejectHung => {
                const REASON: &str = "it does not respond";
                if action == Action::RejectHung {
                    program.reject(&start.settings_file, start.settings.clone(), REASON.to_string())?;
                }
                (self.guard)()
                    .inspect_err(|_| start.process.resume())
                    .with_context(|| format!("its restart ({REASON}) is postponed"))?;
                self.restart(start, REASON)
            }
        }
    }

    /// An outdated program is better than one that cannot start.
    fn require_startable(&self) -> anyhow::Result<()> {
        (self.guard)()?;
        svcnet_check::data_dir::require_present(&self.program.data_dir)?;
        if self.program.unit == Unit::Containerd {
            recovery::require_space(&self.program.data_dir, Path::new(STATE_DIR))?;
        }
        let path = self.program.configuration_path();
        files::require_writable(&path).with_context(|| format!("write {}", path.display()))
    }

    fn restart(&self, start: &Start, reason: &str) -> anyhow::Result<()> {
        let service = self.program.unit;
        // A suspended process would not handle SIGTERM.
        start.process.resume();
        ensure!(
            Init::detect().try_restart(service)?,
            "it needs a restart ({reason}), but does not run as a service"
        );
        tracing::info!(%service, reason, "restarting a service; pods keep running");
        Ok(())
    }
}

fn changed_names(program: &Program, start: &Start, settings: &Snapshot, inputs: &Inputs) -> String {
    let mut names = Vec::new();
    if *settings != start.settings {
        names.push(start.settings_file.display().to_string());
    }
    for (name, digest) in inputs {
        // The launcher of another version may know other inputs.
        if start.inputs.get(name).is_some_and(|old| old != digest) {
            names.push(name.clone());
        }
    }
    if program.unit == Unit::Containerd && proxy::is_outdated(&program.data_dir) {
        names.push("HTTP proxy".to_string());
    }
    names.join(", ")
}

//! The process of a pod: starts, observes and restarts it.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use jiff::Timestamp;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::object::{ProcessState, Readiness, Status};
use super::output::PodLogs;
use super::readiness;
use super::spec::{ContainerPort, PodSpec};
use crate::exec::Sandbox;

/// The kubelet's back-off: first restart at once, then after 10 s, doubled up to 5 min, and reset after running for 10 min.
const BACKOFF_FIRST: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(300);
const BACKOFF_RESET: Duration = Duration::from_secs(600);

pub(super) struct Program {
    sandbox: Sandbox,
    program: String,
    args: Vec<String>,
    env: Vec<(String, String)>,
    ports: Vec<ContainerPort>,
    logs: PodLogs,
    running: Running,
    pause: Duration,
    status: Status,
}

enum Running {
    Yes {
        pid: u32,
        since: Instant,
        end: JoinHandle<std::io::Result<ExitStatus>>,
    },
    Again(Instant),
}

impl Program {
    pub(super) fn start(spec: &PodSpec, logs: PodLogs) -> anyhow::Result<Self> {
        let now = Timestamp::now();
        let (name, args) = match spec.command.split_first() {
            Some((name, args)) => (name.clone(), args.to_vec()),
            None => ("/proc/self/exe".to_string(), responder_args(spec)),
        };
        let mut program = Self {
            sandbox: Sandbox::open(&spec.netns, &spec.name)?,
            program: name,
            args,
            env: vec![
                ("POD_NAME".to_string(), spec.name.clone()),
                ("POD_NAMESPACE".to_string(), spec.namespace.clone()),
                ("NODE_NAME".to_string(), spec.node.clone()),
            ],
            ports: spec.ports.clone(),
            logs,
            running: Running::Again(Instant::now()),
            pause: Duration::ZERO,
            status: Status {
                readiness: Readiness::NotRunning,
                since: now,
                process: ProcessState::Running(now),
                restarts: 0,
                begun: now,
            },
        };
        program.spawn()?;
        Ok(program)
    }

    pub(super) fn status(&self) -> Status {
        self.status.clone()
    }

    /// Waits until the process exits, or until it is time to restart it.
    pub(super) async fn event(&mut self) {
        match &mut self.running {
            Running::Again(at) => tokio::time::sleep_until(*at).await,
            Running::Yes { since, end, .. } => {
                let ended = end.await;
                let code = match ended {
                    Ok(Ok(status)) => status
                        .code()
                        .unwrap_or_else(|| 128 + status.signal().unwrap_or_default()),
                    _ => -1,
                };
                if since.elapsed() > BACKOFF_RESET {
                    self.pause = Duration::ZERO;
                }
                tracing::info!(
                    code,
                    again_in_s = self.pause.as_secs(),
                    "the pod's process exited"
                );
                self.running = Running::Again(Instant::now() + self.pause);
                self.pause = (self.pause * 2).clamp(BACKOFF_FIRST, BACKOFF_MAX);
                self.status.process = ProcessState::Waiting { code };
                self.set_readiness(Readiness::NotRunning);
            }
        }
    }

    /// Restarts the process if it is time to, and updates its readiness.
    pub(super) fn update(&mut self) {
        match &self.running {
            Running::Again(at) if *at <= Instant::now() => {
                // This only fails if the program was removed since the first start. Keep trying, as the kubelet does for
                // a missing image.
                match self.spawn() {
                    Ok(()) => self.status.restarts += 1,
                    Err(error) => {
                        tracing::warn!(%error, "cannot restart the pod's process");
                        self.running = Running::Again(Instant::now() + BACKOFF_FIRST);
                    }
                }
            }
            Running::Again(_) => {}
            Running::Yes { pid, .. } => {
                let readiness = match readiness::first_silent(*pid, &self.ports) {
                    Ok(None) => Readiness::Ready,
                    Ok(Some(port)) => Readiness::NotListening(port.to_string()),
                    Err(_) => Readiness::NotRunning,
                };
                self.set_readiness(readiness);
            }
        }
    }

    fn set_readiness(&mut self, readiness: Readiness) {
        if self.status.readiness != readiness {
            self.status.readiness = readiness;
            self.status.since = Timestamp::now();
        }
    }

    fn spawn(&mut self) -> anyhow::Result<()> {
        let mut command = Command::new(&self.program);
        command
            .args(&self.args)
            .envs(self.env.iter().map(|(key, value)| (key, value)))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Ctrl-C in a terminal must only reach the supervisor, which shuts down in order.
            .process_group(0);
        let mut child = self.sandbox.spawn(&mut command)?;
        self.logs.capture(&mut child);
        self.running = Running::Yes {
            pid: child.id(),
            since: Instant::now(),
            end: tokio::task::spawn_blocking(move || child.wait()),
        };
        self.status.process = ProcessState::Running(Timestamp::now());
        Ok(())
    }
}

/// Arguments that run this binary as the built-in responder.
fn responder_args(spec: &PodSpec) -> Vec<String> {
    let mut args = ["pod", "respond", "--name", &spec.name]
        .map(str::to_string)
        .to_vec();
    for port in &spec.ports {
        args.extend(["--container-port".to_string(), port.to_string()]);
    }
    args
}

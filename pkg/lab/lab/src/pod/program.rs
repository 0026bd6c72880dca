//! One run of a pod's process, presented to the pod worker as a container.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::bail;
use async_trait::async_trait;
use nix::sys::signal::Signal;
use svcnet_lab_kubelet::container::{Container, Exit, Io, Session};
use svcnet_sync::Mutex;
use tokio::sync::watch;

use super::output::PodLogs;
use super::spec::PodSpec;
use super::teardown;
use crate::exec::Sandbox;
use crate::process::ProcessId;

/// The exit code of a process that could not be waited for.
const CODE_UNKNOWN: i32 = -1;
/// How often to check for signalled processes that outlive the main one. They are not children of this
/// process.
const EXIT_POLL: Duration = Duration::from_millis(20);

pub(super) struct Program {
    pub(super) pid: u32,
    netns: String,
    code: watch::Receiver<Option<i32>>,
    /// The processes that were last sent a signal.
    signalled: Mutex<Vec<ProcessId>>,
}

impl Program {
    pub(super) fn start(spec: &PodSpec, logs: &PodLogs) -> anyhow::Result<Self> {
        let (program, args) = match spec.command.split_first() {
            Some((program, args)) => (program.as_str(), args.to_vec()),
            None => ("/proc/self/exe", responder_args(spec)),
        };

        let mut command = Command::new(program);
        command
            .args(args)
            .env("POD_NAME", &spec.name)
            .env("POD_NAMESPACE", &spec.namespace)
            .env("NODE_NAME", &spec.node)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Ctrl-C in a terminal must only reach the supervisor, which shuts down in order.
            .process_group(0);

        let mut child = Sandbox::open(&spec.netns, &spec.name)?.spawn(&mut command)?;
        logs.capture(&mut child);

        let pid = child.id();
        let (sender, code) = watch::channel(None);
        svcnet_runtime::task::spawn_blocking(move || {
            if let Ok(status) = child.wait() {
                let signal_code = status.signal().map(|signal| 128 + signal);
                sender.send_replace(status.code().or(signal_code));
            }
        });

        Ok(Self {
            pid,
            netns: spec.netns.clone(),
            code,
            signalled: Mutex::default(),
        })
    }

    fn is_terminating(&self) -> bool {
        self.signalled.lock().iter().any(|process| process.is_alive())
    }
}

#[async_trait]
impl Container for Program {
    /// No container runtime knows this process.
    fn id(&self) -> String {
        String::new()
    }

    /// Also waits for the other signalled processes, so that the children of a shell get the whole grace
    /// period.
    async fn wait(&self) -> Exit {
        let mut code = self.code.clone();
        let code = code.wait_for(Option::is_some).await.ok().and_then(|code| *code);
        while self.is_terminating() {
            tokio::time::sleep(EXIT_POLL).await;
        }

        Exit {
            code: code.unwrap_or(CODE_UNKNOWN),
            out_of_memory: false,
        }
    }

    /// Signals every process of the pod: without a PID namespace, the others do not exit with the main one.
    async fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let mut processes = teardown::processes(&self.netns)?;
        // The main process may have left the namespace, or the namespace may have lost its name.
        if self.code.borrow().is_none()
            && let Some(main) = ProcessId::of(i32::try_from(self.pid)?)
            && !processes.contains(&main)
        {
            processes.push(main);
        }

        self.signalled.lock().clone_from(&processes);
        for process in processes {
            process.signal(signal);
        }
        Ok(())
    }

    async fn exec(&self, _: &[String], _: Io) -> anyhow::Result<Session> {
        bail!("pods of `svcnet pod run` do not support exec")
    }

    async fn attach(&self, _: Io) -> anyhow::Result<Session> {
        bail!("pods of `svcnet pod run` do not support attach")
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

//! A process as a pod: `svcnet pod run`.
//!
//! The command creates the network namespace and the Pod object, and then runs the pod worker of the lab's
//! kubelet ([`svcnet_lab_kubelet::pod::standalone`]) for this one pod. The worker handles restarts,
//! readiness, status and termination. It runs in the command's process and not in the agent: hosts outside a
//! lab have no such kubelet, and the process needs the caller's files, environment and terminal.
//!
//! Everything that was created is recorded in the run directory, so that the next command can clean up if
//! this one is killed. The agent removes the Pod object then ([`AbandonedPods`]).

mod abandoned;
pub mod cleanup_record;
mod host;
mod legacy_status;
pub mod object;
mod output;
mod program;
pub mod readiness;
pub mod responder;
pub mod spec;
pub mod supervisor;
mod teardown;

pub use crate::compat::pod::*;
pub use abandoned::AbandonedPods;
pub use output::PodLogs;
pub use responder::Responder;
pub use spec::{ContainerPort, PodSpec};
pub use supervisor::{remove, run};

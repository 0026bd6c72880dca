//! A process as a pod: `svcnet pod run`.
//!
//! The supervisor does for one process what a kubelet and a container runtime do for a container: it creates the network
//! namespace, calls the CNI plugin, maintains the Pod object, restarts the process when it exits, reports readiness, and
//! removes everything at the end. It records what it created in a file under the run directory, so that the next supervisor
//! of that name can clean up if this one is killed.

pub mod cleanup_record;
pub mod object;
mod output;
mod program;
pub mod readiness;
pub mod responder;
pub mod spec;
pub mod supervisor;
mod teardown;

pub use crate::compat::pod::*;
pub use output::PodLogs;
pub use responder::Responder;
pub use spec::{ContainerPort, PodSpec};
pub use supervisor::{remove, run};

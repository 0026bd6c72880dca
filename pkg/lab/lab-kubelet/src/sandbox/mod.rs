//! Containers as processes with their own file system, PID namespace and resource limits.
//!
//! | module | content |
//! |---|---|
//! | [`runtime`] | starts containers, and adopts those of a previous agent; runs in the agent |
//! | [`supervisor`] | one small process per container, which outlives the agent |
//! | [`program`] | turns a child of the supervisor into a program in the container |
//! | [`root`], [`etc`] | the container's file system |
//! | [`cgroup`] | resource limits |
//! | [`output`], [`log`] | copies output to the log and to `kubectl attach` |
//! | [`directory`] | the files that agent and supervisor share |
//! | [`protocol`], [`streams`] | the agent's requests to a supervisor, and the resulting streams |
//!
//! As in Kubernetes, the container's command is PID 1. Its parent is the supervisor, which has the agent's
//! view of the host. The supervisor writes the log, runs the programs of `kubectl exec`, and stores the exit
//! code in a file. It has one thread, which sleeps until something happens, and uses a few pages of the
//! svcnet binary.
//!
//! A container is isolated from the host as follows:
//!
//! - Its root is an overlay of a real image or of the host's programs, and has no other files of the host.
//!   Its writes are private, and are deleted when it exits.
//! - It has the default capabilities of container engines, except those for device nodes and the audit log.
//!   It cannot mount, so it cannot undo read-only mounts.
//! - Programs cannot gain privileges (`no_new_privs`).
//! - A seccomp filter denies the system calls that reach resources without a namespace: key rings, the kernel
//!   log, the hypervisor.

mod cgroup;
mod directory;
mod etc;
pub mod log;
mod output;
mod program;
mod protocol;
mod root;
mod runtime;
mod streams;
mod supervisor;

/// The subdirectory of the agent's run directory that holds the containers.
pub const DIRECTORY: &str = "containers";

pub(crate) use program::is_program_not_found;
pub use runtime::SandboxRuntime;
pub use supervisor::supervise;

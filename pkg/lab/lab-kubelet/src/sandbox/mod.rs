//! Containers as processes with files, processes and limits of their own.
//!
//! | module | what |
//! |---|---|
//! | [`runtime`] | starts containers, and finds those of an earlier process; runs in the agent |
//! | [`supervisor`] | one small process for each container, which outlives the agent |
//! | [`program`] | how a child of the supervisor becomes a program in the container |
//! | [`root`], [`etc`] | what the container sees as its files |
//! | [`cgroup`] | its limits |
//! | [`output`], [`log`] | what it writes, on its way to the log and to `kubectl attach` |
//! | [`directory`] | the files that agent and supervisor share |
//! | [`protocol`], [`streams`] | what the agent asks of a supervisor, and the streams that it gets |
//!
//! A container's first process is the command itself, as in Kubernetes: `ps` shows it as process 1. Its parent is the supervisor, which sees
//! the host as the agent does. It writes the log, runs the programs of `kubectl exec`, and leaves the exit code in a file. It has one thread,
//! which sleeps until something happens, and uses a few pages of the svcnet binary.
//!
//! What keeps a container away from the host:
//!
//! - Its root has a real image or the host's programs, read through an overlay, and nothing else of the host's files. Whatever it writes is
//!   its own, and is deleted when it ends.
//! - It has the capabilities that container engines give, without those for device nodes and the audit log. It cannot mount, so it cannot
//!   undo what is mounted read-only.
//! - Programs never get more rights than the process that starts them (`no_new_privs`).
//! - A filter refuses the system calls that reach what belongs to no namespace: key rings, the kernel's log, the hypervisor.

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

/// Where the containers of a node are, in its agent's run directory.
pub const DIRECTORY: &str = "containers";

pub use runtime::SandboxRuntime;
pub use supervisor::supervise;

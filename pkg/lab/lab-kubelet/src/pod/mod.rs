//! The life of a pod: init containers, probes, restarts, volumes, status.
//!
//! [`tasks`] follows the pods of this node. Each has a task ([`worker`]), which sleeps until something happens. What it does next follows from the pod's object ([`view`]) and
//! from what has happened so far ([`state`]): [`plan`] says so without any input or output, and [`executor`] carries it out. The state is
//! stored, so that containers go on when the agent restarts.
//!
//! | module | what |
//! |---|---|
//! | [`view`] | the fields of a pod that a kubelet carries out |
//! | [`state`], [`transition`] | what has happened, and how results change it |
//! | [`plan`] | what is due |
//! | [`status`] | what the API gets to know |
//! | [`executor`], [`start`], [`handler`] | network, volumes and removal; containers; probes and hooks |
//! | [`environment`], [`services`], [`resolver`] | what a container finds in its variables and in /etc |
//! | [`sources`], [`volumes`], [`payload`] | ConfigMaps and Secrets, and their files |
//! | [`access`] | what `kubectl exec`, `logs` and `port-forward` reach |

mod access;
mod entry;
mod environment;
mod executor;
mod files;
mod first_list;
pub(crate) mod handler;
mod payload;
mod plan;
mod resolver;
mod services;
mod shared;
mod sources;
mod start;
mod started_elsewhere;
mod state;
mod status;
mod tasks;
mod termination_message;
#[cfg(test)]
mod tests;
mod transition;
mod view;
mod volumes;
mod worker;
#[cfg(test)]
mod worker_tests;

pub use access::Pods;
pub use environment::Capacity;
pub use resolver::ClusterDns;
pub use shared::{Config, Lab};
pub use tasks::PodTasks;

//! The lifecycle of a pod: init containers, probes, restarts, volumes, status.
//!
//! Each pod has a [`worker`], which sleeps until something happens. [`plan`] computes its next operations,
//! without I/O, from the pod's object ([`view`]) and its history ([`state`]). A [`driver`] executes them.
//!
//! On the node of a lab, [`tasks`] watches the pods and starts a worker for each. Their state is stored, so
//! that containers keep running when the agent restarts. [`standalone`] runs one worker for `svcnet pod run`.
//!
//! | module | content |
//! |---|---|
//! | [`view`] | the fields of a pod that a kubelet implements |
//! | [`state`], [`transition`] | the pod's state, and how results change it |
//! | [`plan`] | the operations that are due |
//! | [`status`], [`status_types`], [`api`] | the pod's status, and writes to its object |
//! | [`node_driver`], [`executor`], [`start`] | network, volumes and containers on a node |
//! | [`handler`] | probes and hooks |
//! | [`environment`], [`services`], [`resolver`] | a container's environment variables and files in /etc |
//! | [`sources`], [`volumes`], [`payload`] | ConfigMaps and Secrets, and their files |
//! | [`access`] | the backend of `kubectl exec`, `logs` and `port-forward` |

mod access;
mod api;
mod clock;
mod driver;
mod entry;
mod environment;
mod error;
mod executor;
mod files;
pub(crate) mod handler;
mod initial_list;
mod node_driver;
mod payload;
mod plan;
mod resolver;
mod services;
mod shared;
mod sources;
pub mod standalone;
mod start;
mod started_elsewhere;
mod state;
mod status;
mod status_types;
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
pub use api::delete_pod;
pub use environment::Capacity;
pub use resolver::ClusterDns;
pub use shared::{Config, Lab};
pub use tasks::PodTasks;

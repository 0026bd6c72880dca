//! Deployments: ReplicaSets of successive templates, one of which is scaled up while the others are scaled
//! down.
//!
//! [`desired`] computes the replica counts, [`plan`] turns them into writes, and `status` reports the
//! rollout's progress.

mod annotations;
mod desired;
mod plan;
mod status;
#[cfg(test)]
mod tests;
pub(crate) use plan::plan;

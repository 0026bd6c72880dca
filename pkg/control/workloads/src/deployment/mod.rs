//! Deployments: ReplicaSets of successive templates, one of which grows while the others shrink.
//!
//! [`desired`] decides about numbers alone. [`plan`] turns them into writes, and `status` says how far the rollout is.

mod annotations;
mod desired;
mod plan;
mod status;
#[cfg(test)]
mod tests;
pub(crate) use plan::plan;

//! Jobs: pods that run until enough of them have succeeded.
//!
//! A finalizer keeps every pod until the Job has counted it: its uid is written to
//! `status.uncountedTerminatedPods`, then the finalizer is removed, and then the uid becomes part of the
//! count. So no pod is lost or counted twice, whenever the controller stops.

mod backoff;
mod plan;
mod pod_counts;
mod pods;
#[cfg(test)]
mod tests;
pub(crate) use backoff::remember_failure;
pub(crate) use plan::{is_orphaned, plan, release_orphans};

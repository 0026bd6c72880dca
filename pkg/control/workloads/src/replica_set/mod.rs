//! ReplicaSets and ReplicationControllers: a number of identical pods.

mod plan;
mod ranking;
#[cfg(test)]
mod tests;
pub(crate) use plan::plan;

//! DaemonSets: one pod on each eligible node.

mod nodes;
mod plan;
#[cfg(test)]
mod tests;
pub(crate) use plan::plan;

//! DaemonSets: one pod on each node that suits.

mod nodes;
mod plan;
#[cfg(test)]
mod tests;
pub(crate) use plan::plan;

//! StatefulSets: numbered pods with their own names and claims, which start and terminate in order.

mod plan;
mod pods;
mod retention;
#[cfg(test)]
mod tests;
pub(crate) use plan::plan;

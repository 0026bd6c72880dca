//! StatefulSets: numbered pods with their own names and claims, which start and end in order.

mod plan;
mod pods;
#[cfg(test)]
mod tests;
pub(crate) use plan::plan;

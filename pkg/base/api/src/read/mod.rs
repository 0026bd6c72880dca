//! What the fields of Services, EndpointSlices, Nodes and Pods mean. Nothing else reads their `spec` and `status`: each role
//! builds its compact view from these functions.
//!
//! Text that does not parse is left out, because the API server has refused it or warned its author.

pub mod endpoint_slice;
pub mod node;
pub mod pod;
pub mod pod_template;
pub mod service;
pub mod volume;

#[cfg(test)]
mod tests;

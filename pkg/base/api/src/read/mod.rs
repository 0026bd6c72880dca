//! Interprets the fields of Services, EndpointSlices, Nodes and Pods. No other code reads their `spec` and
//! `status`: each role builds its compact view from these functions.
//!
//! Values that do not parse are skipped, because the API server has rejected them or warned their author.

pub mod endpoint_slice;
pub mod node;
pub mod pod;
pub mod pod_template;
pub mod service;
pub mod volume;

#[cfg(test)]
mod tests;

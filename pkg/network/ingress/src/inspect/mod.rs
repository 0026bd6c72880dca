//! Offline analysis for `svcnet why` and `svcnet ingress report`.

mod api_objects;
pub mod explain;
pub mod report;

//! The object model that roles share: readers of objects, value types, selectors, well-known names and the
//! manifest parser. No I/O, no clock.
//!
//! Nearly every crate depends on this one. The kinds with their validation, schemas and columns are in
//! `svcnet-api`, so that a change to them does not recompile the roles.

pub mod acme;
pub mod address_annotations;
pub mod cluster_policy;
mod compat;
pub mod connection_policy;
pub mod domain_policy;
pub mod field;
mod fields;
pub mod flannel;
pub mod forwarded_port;
pub mod gateway;
pub mod ingress_class;
pub mod ingress_names;
pub mod ingress_node;
pub mod json;
pub mod manifest;
pub mod meta;
pub mod metallb;
pub mod names;
pub mod node_addresses;
pub mod node_features;
pub mod proxy_mode;
pub mod read;
pub mod reserved_addresses;
pub mod selector;
pub mod types;
pub mod wellknown;
pub mod wireguard;
mod wireguard_key;

pub use field::{FieldError, FieldPath};
pub use fields::{Field, Fields};

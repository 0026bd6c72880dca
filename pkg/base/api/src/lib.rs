//! The kinds that the API server serves, with their defaults, validation, schemas and columns. No I/O, no
//! clock.
//!
//! This crate re-exports `svcnet-model`. Crates that need only the model should depend on it directly,
//! because it changes less often.

pub mod admission;
pub mod columns;
mod compat;
pub mod error;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod kind;
mod kinds;
pub mod manifest;
mod metadata;
pub mod quota;
pub mod registry;
mod rules;
pub mod schema;
pub mod selector;
pub mod types;

pub use admission::{Admission, Claims, Operation, Request, Reservation};
pub use error::{ApiError, Reason};
pub use kind::Kind;
pub use kinds::unstored;
pub use svcnet_model::{
    FieldError, FieldPath, Fields, acme, cluster_policy, connection_policy, field, flannel, forwarded_port,
    gateway, ingress_class, ingress_names, ingress_node, kubernetes_version, meta, metallb, names,
    node_addresses, node_features, proxy_mode, read, reserved_addresses, wellknown, wireguard,
};

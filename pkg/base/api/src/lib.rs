//! The object model: kinds, validation, selectors and columns, and the types that the other crates share. No
//! I/O, no clock.

pub mod acme;
pub mod admission;
pub mod columns;
mod compat;
pub mod connection_policy;
pub mod error;
pub mod field;
pub mod flannel;
pub mod forwarded_port;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod gateway;
pub mod ingress_class;
pub mod ingress_names;
pub mod ingress_node;
pub mod kind;
mod kinds;
pub mod manifest;
pub mod meta;
mod metadata;
pub mod metallb;
pub mod names;
pub mod node_addresses;
pub mod node_features;
pub mod proxy_mode;
pub mod quota;
pub mod read;
pub mod registry;
pub mod reserved_addresses;
mod rules;
pub mod schema;
pub mod selector;
pub mod types;
pub mod wellknown;
pub mod wireguard;
mod wireguard_key;

pub use admission::{Admission, Claims, Operation, Request, Reservation};
pub use error::{ApiError, Reason};
pub use field::{FieldError, FieldPath};
pub use kind::Kind;
pub use kinds::unstored;
pub use rules::Fields;

//! The Gateway API as a second source for the [`Table`](crate::routing::table::Table), in addition to
//! Ingresses.
//!
//! [`attach`] determines which routes attach to which listeners, and why others do not. From the result,
//! [`desired`] builds the [table entries](crate::routing::table::routes), and [`status`] builds the
//! conditions of the objects.
//!
//! Listeners are evaluated with each change, and routes only if it affects them: `index` has what the
//! listeners need to know about the other routes, and `layout` detects the changes that affect all routes.

mod addresses;
pub mod attach;
pub(crate) mod challenge_port;
mod claims;
pub mod desired;
pub(crate) mod feed;
pub mod forwards;

pub(crate) mod index;
pub(crate) mod layout;
mod mutual_tls;
pub(crate) mod object_writer;
pub mod ports;
pub(crate) mod publisher;
pub(crate) mod refusals;
pub(crate) mod retry_support;
pub mod services;
mod set_claims;
mod shadowing;
pub mod status;
pub mod tls_policies;

pub use svcnet_model::gateway::CONTROLLER;

pub use crate::routing::entry_point::{EntryPoint, EntryPoint as Entrance};

#[deprecated = "renamed to `ports`"]
pub mod entrances {
    pub use super::ports::{GatewayPorts as Entrances, gateway_ports as entrances, *};
}

/// The GatewayClass that a server creates.
pub const CLASS: &str = "svcnet";

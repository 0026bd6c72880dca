//! The loops of controllers and roles, leader election, and the Events and Node fields that they write.

pub mod controller;
pub(crate) mod event_limit;
pub mod events;
pub mod leader;
pub(crate) mod node_fields;
pub(crate) mod reconciler;

//! How an agent joins a cluster: with a token once, and with its own certificate from then on.
//!
//! [`establish`] finds out whether the node is a member already, and joins otherwise. [`remove_token`] then
//! removes the token from the node's settings, because it may admit others. The protocol is in
//! `svcnet_runtime::join`.
//!
//! [`extensions`] has the names that the server and `svcnet status` share for failing webhooks.

pub mod extensions;
pub mod install;
mod join_token_removal;
mod membership;
mod refused_access;
pub mod tokens;

pub use join_token_removal::{LeftoverToken, TokenSettings, remove_token};
pub use membership::{Member, Membership, establish, facts_path, joined};
pub use refused_access::AccessRefused;

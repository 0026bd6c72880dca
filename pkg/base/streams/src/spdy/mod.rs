//! SPDY/3.1, as kubectl up to 1.29 speaks it for commands, and every kubectl for port-forward.
//!
//! The other side is always moby/spdystream. It sends no WINDOW_UPDATE and expects none. Clients open all
//! streams, and wait for the reply to each.

#[doc(hidden)]
pub mod client;
mod connection;
pub(crate) mod frames;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod headers;

pub use connection::{Stream, serve};
pub use headers::Headers;

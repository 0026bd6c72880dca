//! The server side of the multiplexed streams of `kubectl exec`, `attach` and `port-forward`, over SPDY or a
//! WebSocket, and the translation from one to the other.

mod negotiate;
pub mod port_forward;
pub mod spdy;
pub mod stream;
pub mod translate;
pub mod websocket;

pub use negotiate::{Negotiated, NegotiationError, Protocols, negotiate};

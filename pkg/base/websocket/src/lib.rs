//! WebSockets (RFC 6455) for servers and clients: the handshake and the frames, and the messages of
//! port-forwarding.

mod frames;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod handshake;
pub mod port_forward;

pub use frames::{CHUNK_MAX, Frame, Input, Reader, head, write};
pub use handshake::{Handshake, HandshakeError, handshake, request_headers};

/// Status of a normal closure (section 7.4.1).
pub const NORMAL: [u8; 2] = 1000_u16.to_be_bytes();

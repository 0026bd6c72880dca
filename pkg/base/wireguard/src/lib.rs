//! WireGuard devices and their keys. A device uses the kernel module if there is one, and otherwise a
//! separate process on a tun device ([`userspace`]). Both outlive the agent, accept the same changes, and
//! stop when their link is deleted.

mod devices;
mod key;
pub mod userspace;

pub use devices::{Devices, Handle, Implementation, control_socket};
pub use key::PrivateKey;

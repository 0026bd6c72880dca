//! WireGuard devices and their keys. A device is the kernel's where the kernel has WireGuard, and otherwise a process of its own on a
//! tun device ([`userspace`]). Both outlive the agent, take the same changes, and end when their link is deleted.

mod devices;
mod key;
pub mod userspace;

pub use devices::{Devices, Handle, Implementation, control_socket};
pub use key::PrivateKey;

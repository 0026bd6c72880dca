//! WireGuard for kernels without it: boringtun's protocol between a tun device and a UDP socket.
//!
//! Each device is a process, so that packets flow while the agent restarts. One thread encrypts, one
//! decrypts, one runs the protocol's timers and one serves the agent. TCP crosses the tun device in packets
//! of up to 64 KiB, and their segments cross the socket in one system call.

pub mod control;
mod device;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod offload;
mod peer;
pub(crate) mod process;
mod socket;
mod table;
mod upgrade;

pub use device::Server;
pub use process::{COMMAND, main};

//! Restarts without losing a request: a stopped process keeps serving until the next one takes over its
//! sockets.
//!
//! Service managers start the next process only after the previous one has exited. So a process that stops
//! shuts down its roles, forks, and exits. The child is the *keeper*. It has no watches and does not program
//! the kernel. It only runs the [`Part`]s that clients and other nodes would miss, with their last state and
//! their open connections.
//!
//! Each part is handed over separately, through a [`Handover`]:
//!
//! 1. Its role runs it on threads that survive the fork ([`Handover::spawn`]).
//! 2. At shutdown, the role offers its sockets ([`Handover::offer`]), and the part continues to serve.
//! 3. The same role of the next process takes the sockets once it can serve ([`Handover::take`]). The sockets
//!    stay open throughout, so the kernel refuses no client.
//! 4. The part stops reading from them ([`Handover::released`]) and drains its connections. The same happens
//!    if the grace period expires first.
//!
//! The keeper exits with its last thread. A child cannot outlive a container, so there the next process
//! starts first and replaces the running one, which becomes the keeper without a fork ([`replace`]).

mod address;
mod handover;
mod keeper;
mod part;
pub mod replace;
mod shared;
mod terminate;
mod threads;
mod transfer;

pub use address::directory;
pub use handover::{Handover, Inherited};
pub use keeper::{Forked, Keeper};
pub use part::{Part, Release};
pub use shared::Timeouts;
pub use terminate::{kill_keepers, terminate_keepers};

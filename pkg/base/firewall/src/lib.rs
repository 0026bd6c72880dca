//! Other software on the host that blocks svcnet's traffic: firewalls, other container networks, and their
//! leftovers.
//!
//! [`dropped_by`] traces packets through nf_tables and reports the rule or policy that drops them, with its
//! [`Owner`] and a command that allows them. [`leftovers`] finds problems without any traffic. Neither
//! changes anything.

mod closed_ports;
mod filter_table;
mod flow;
mod leftovers;
mod obstacle;
mod owner;
mod remedy;
mod trace;

pub use closed_ports::closed_ports;
pub use flow::Flow;
pub use leftovers::{Leftover, Settings, leftovers};
pub use obstacle::Obstacle;
pub use owner::Owner;
pub use trace::{DroppedAt, Trace, dropped_by};

/// The kernel refused to report its rules or links.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub enum Error {
    Rtnl(#[from] svcnet_netlink::rt::Error),
    Nft(#[from] svcnet_netlink::nft::Error),
}

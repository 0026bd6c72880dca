//! A node's membership in a cluster: joining, certificate renewal, server discovery, and duplicate names and
//! addresses.

pub(crate) mod discover_servers;
pub(crate) mod follow_servers;
pub(crate) mod host_id;
pub mod join;
pub mod renew;
pub mod shared_address;

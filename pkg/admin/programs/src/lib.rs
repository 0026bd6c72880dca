//! Obtains, verifies and keeps the upstream programs that a host runs, and passes them and svcnet itself from
//! a server to the hosts that join it.
//!
//! [`Sources::choose`] decides what to fetch without changing the host. [`Offer::stage`] adds the programs to
//! the [`Directory`] as a new set, and [`Directory::activate`] switches to it, or back. No file is executable
//! before all files of its set match their checksums. A [`Publisher`] serves the files that a [`Server`]
//! client requests.

mod archive;
mod bundle;
mod checksum;
mod component;
mod directory;
mod download;
mod etcd_version;
mod manifest;
mod offer;
mod probe;
mod protocol;
mod publish;
mod server;
mod shell;
mod sink;
mod sources;
mod staging;
#[cfg(test)]
mod tests;
mod transfer;
mod upstream;

pub use component::{Architecture, Component};
pub use directory::{Directory, Set, SetId};
pub use etcd_version::EtcdVersion;
pub use offer::Offer;
pub use protocol::{BinaryOffer, ServerOffer};
pub use publish::{ManagedEtcd, Publisher};
pub use server::Server;
pub use shell::quote;
pub use sources::{Choice, Sources, release_urls, write_bundle};

//! Where probes open their sockets: on this host, or in a namespace that is attached to its pod network.

use std::net::IpAddr;
use std::sync::Arc;

use crate::netns::{Error, NetNs};

/// The origin of probe packets. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct ProbeSource {
    attached: Option<Arc<Attached>>,
}

#[derive(Debug)]
struct Attached {
    netns: NetNs,
    link: String,
    addresses: Vec<IpAddr>,
}

impl ProbeSource {
    /// The namespace of the calling thread.
    pub fn host() -> Self {
        Self::default()
    }

    /// A namespace with these addresses, attached through this link of the host.
    pub fn attached(netns: NetNs, link: impl Into<String>, addresses: Vec<IpAddr>) -> Self {
        Self {
            attached: Some(Arc::new(Attached {
                netns,
                link: link.into(),
                addresses,
            })),
        }
    }

    /// The host's end of the link; none for the host itself.
    pub fn link(&self) -> Option<&str> {
        self.attached.as_ref().map(|attached| attached.link.as_str())
    }

    /// The source addresses of packets; empty for the host itself, which has many.
    pub fn addresses(&self) -> &[IpAddr] {
        self.attached
            .as_ref()
            .map_or(&[], |attached| attached.addresses.as_slice())
    }

    /// Runs a closure in the source's namespace, where its sockets stay. On an error, the closure has not
    /// run.
    pub fn run<T: Send>(&self, body: impl FnOnce() -> T + Send) -> Result<T, Error> {
        match &self.attached {
            Some(attached) => attached.netns.run(body),
            None => Ok(body()),
        }
    }
}

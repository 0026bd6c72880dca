//! Deprecated items of earlier releases. Each `pub(crate)` module is re-exported by the module it is named
//! after.

#![allow(deprecated)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use ipnet::IpNet;
use svcnet_netlink::probe_source::ProbeSource;
use tokio::sync::watch;

#[deprecated = "replaced by `anyhow::Error`"]
pub type Error = anyhow::Error;

#[deprecated = "renamed to `NetworkLoss`"]
pub type Loss = crate::NetworkLoss;

#[deprecated = "renamed to `pods_without_network`"]
pub fn stranded(data_dir: &Path, links: &BTreeSet<String>, networks: &[IpNet]) -> BTreeMap<String, Loss> {
    crate::pods_without_network(data_dir, links, networks)
}

impl crate::CniDaemon {
    #[deprecated = "renamed to `probe_source`"]
    pub fn vantage(&self) -> watch::Receiver<Option<ProbeSource>> {
        self.probe_source()
    }
}

pub(crate) mod bridge {
    #[deprecated = "renamed to `Operation`"]
    pub type Op = crate::bridge::Operation;
}

pub(crate) mod conflist {
    #[deprecated = "replaced by `anyhow::Error`"]
    pub type Error = anyhow::Error;
}

pub(crate) mod hostport {
    #[deprecated = "renamed to `Operation`"]
    pub type Op = crate::hostport::Operation;
}

pub(crate) mod ipam {
    #[deprecated = "replaced by `anyhow::Error`"]
    pub type RangeError = anyhow::Error;
}

pub(crate) mod isolation {
    #[deprecated = "renamed to `IsolatedContainer`"]
    pub type Subject<'a> = crate::isolation::IsolatedContainer<'a>;
}

pub(crate) mod link {
    #[deprecated = "renamed to `CreatedLink`"]
    pub type Made = crate::link::CreatedLink;

    #[deprecated = "renamed to `LinkMismatch`"]
    pub type Wrong = crate::link::LinkMismatch;
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{
        Error as _, Loss as _, bridge::Op as _, conflist::Error as _, hostport::Op as _,
        ipam::RangeError as _, isolation::Subject as _, link::Made as _, link::Wrong as _, stranded as _,
    };
}

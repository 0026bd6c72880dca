//! Deprecated items of earlier releases. Each `pub(crate)` module is re-exported by the module it is named
//! after.

#![allow(deprecated)]

use std::os::fd::{AsFd, BorrowedFd};

impl AsFd for crate::nft::Tracer {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[deprecated = "renamed to `listening_process`"]
pub mod holder {
    use std::net::SocketAddr;

    #[deprecated = "replaced by `listening_process::ListeningProcess`"]
    pub type Holder = crate::listening_process::ListeningProcess;

    #[deprecated = "replaced by `listening_process::listening_processes`"]
    pub fn holders(wanted: SocketAddr) -> Vec<Holder> {
        crate::listening_process::listening_processes(wanted)
    }
}

#[deprecated = "renamed to `probe_source`"]
pub mod vantage {
    #[deprecated = "replaced by `probe_source::ProbeSource`"]
    pub type Vantage = crate::probe_source::ProbeSource;
}

pub(crate) mod ipvs {
    #[deprecated = "renamed to `Operation`"]
    pub type Op = crate::ipvs::Operation;
}

pub(crate) mod memory {
    #[deprecated = "renamed to `trim_heap`"]
    pub fn give_back() {
        crate::memory::trim_heap();
    }

    #[deprecated = "renamed to `drop_code_pages`"]
    pub fn let_go_of_text() {
        crate::memory::drop_code_pages();
    }
}

pub(crate) mod monitor {
    #[deprecated = "renamed to `ChangeKind`"]
    pub type Happened = crate::monitor::ChangeKind;
}

pub(crate) mod nft {
    #[deprecated = "renamed to `ElementKey`"]
    pub type Slot = crate::nft::ElementKey;

    #[deprecated = "renamed to `TraceEvent`"]
    pub type Step = crate::nft::TraceEvent;
}

pub(crate) mod route {
    #[deprecated = "renamed to `RouteLookup`"]
    pub type Way = crate::route::RouteLookup;
}

pub(crate) mod underlay {
    #[deprecated = "renamed to `LinkSelector`"]
    pub type Which = crate::underlay::LinkSelector;
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{
        holder::Holder as _, holder::holders as _, ipvs::Op as _, memory::give_back as _,
        memory::let_go_of_text as _, monitor::Happened as _, nft::Slot as _, nft::Step as _, route::Way as _,
        underlay::Which as _, vantage::Vantage as _,
    };
}

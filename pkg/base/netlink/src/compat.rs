//! Deprecated items of earlier releases. Each `pub(crate)` module is re-exported by the module it is named
//! after.

#![allow(deprecated)]

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};

use crate::link::{Port, VethEnd};
use crate::nft::GuestChain;
use crate::route::{Packet, RouteLookup};
use crate::rt::{Answer, Socket};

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

impl<S: Socket> crate::Rtnl<S> {
    #[deprecated = "renamed to `lookup_route`"]
    pub fn way_of(&mut self, packet: Packet) -> Answer<'_, S, RouteLookup> {
        self.lookup_route(packet)
    }

    #[deprecated = "renamed to `add_veth_down`"]
    pub fn add_closed_veth(
        &mut self,
        near: VethEnd<'_>,
        far: VethEnd<'_>,
        mtu: Option<u32>,
    ) -> Answer<'_, S, ()> {
        self.add_veth_down(near, far, mtu)
    }

    #[deprecated = "renamed to `set_port_up`"]
    pub fn open_port<'a>(&'a mut self, name: &'a str, port: Port) -> Answer<'a, S, ()> {
        self.set_port_up(name, port)
    }
}

impl crate::sysctls::Sysctls {
    #[deprecated = "renamed to `previous_values`"]
    pub fn former(&self) -> BTreeMap<String, String> {
        self.previous_values()
    }

    #[deprecated = "renamed to `previous_values_in_order`"]
    pub fn former_in_order(&self) -> Vec<(String, String)> {
        self.previous_values_in_order()
    }

    #[deprecated = "renamed to `record`"]
    pub fn note(&self, name: &str, value: &str) -> Result<(), crate::sysctls::Error> {
        self.record(name, value)
    }

    #[deprecated = "renamed to `remove_record`"]
    pub fn strike(&self, name: &str) -> Result<(), crate::sysctls::Error> {
        self.remove_record(name)
    }
}

impl crate::nft::Rule {
    #[deprecated = "renamed to `jumps_to`"]
    pub fn leads_to(&self, chain: &str) -> bool {
        self.jumps_to(chain)
    }
}

impl crate::nft::Socket {
    #[deprecated = "renamed to `is_guest_applied`"]
    pub fn holds_guest(&mut self, guest: &GuestChain) -> Result<bool, crate::nft::Error> {
        self.is_guest_applied(guest)
    }
}

pub(crate) mod bridge_filter {
    use crate::nft::Family;

    #[deprecated = "renamed to `record_key`"]
    pub fn note(bridge: &str, family: Family) -> String {
        crate::bridge_filter::record_key(bridge, family)
    }

    #[deprecated = "renamed to `parse_record_key`"]
    pub fn of_note(note: &str) -> Option<(&str, Family)> {
        crate::bridge_filter::parse_record_key(note)
    }
}

pub(crate) mod echo {
    use std::io;
    use std::net::IpAddr;

    use socket2::Socket;

    #[deprecated = "renamed to `udp_without_fragmentation`"]
    pub fn uncut_udp(from: IpAddr) -> io::Result<Socket> {
        crate::packet::echo::udp_without_fragmentation(from)
    }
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

    #[deprecated = "this frees no memory: the pages stay in the page cache"]
    pub fn let_go_of_text() {
        crate::memory::drop_code_pages();
    }

    #[deprecated = "renamed to `rss_anon_kib`"]
    pub fn held_kib() -> Option<u64> {
        crate::memory::rss_anon_kib()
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

    #[deprecated = "renamed to `truncate_comment`"]
    pub fn comment_kept(text: &str) -> &str {
        crate::nft::truncate_comment(text)
    }
}

pub(crate) mod route {
    #[deprecated = "renamed to `RouteLookup`"]
    pub type Way = crate::route::RouteLookup;
}

pub(crate) mod signal {
    #[deprecated = "renamed to `exit_on_broken_pipe`"]
    pub fn end_on_broken_pipe() {
        crate::signal::exit_on_broken_pipe();
    }
}

pub(crate) mod underlay {
    #[deprecated = "renamed to `LinkSelector`"]
    pub type Which = crate::underlay::LinkSelector;
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{
        bridge_filter::note as _, bridge_filter::of_note as _, holder::Holder as _, holder::holders as _,
        ipvs::Op as _, memory::give_back as _, memory::held_kib as _, memory::let_go_of_text as _,
        monitor::Happened as _, nft::Slot as _, nft::Step as _, nft::comment_kept as _,
        packet::echo::uncut_udp as _, route::Way as _, signal::end_on_broken_pipe as _, underlay::Which as _,
        vantage::Vantage as _,
    };
}

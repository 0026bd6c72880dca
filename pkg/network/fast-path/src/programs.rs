//! Loads and attaches the programs, and accesses their maps.
//!
//! From Linux 6.6 on they attach with tcx, and detach when the process exits. Older kernels need filters of a
//! `clsact` qdisc, which outlive the process. A link drops its outgoing packets while that qdisc is added or
//! deleted (`dev_deactivate` in the kernel's `qdisc_graft`), so restarts keep it.

use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use aya::maps::{self, Array, Map, MapData, MapError, RingBuf};
use aya::programs::tc::{self, NlOptions, SchedClassifierLink, TcAttach};
use aya::programs::{LinkOrder, SchedClassifier, TcAttachType};
use aya::util::KernelVersion;
use aya::{Ebpf, EbpfLoader, VerifierLogLevel};
use svcnet_netlink::conntrack::Tuple;
use svcnet_netlink::link::Link;
use svcnet_netlink::qdisc::QdiscKind;
use svcnet_netlink::{Rtnl, rt};

use crate::abi::{Flow, FlowBytes, Observation, TupleBytes, Usage, encode_tuple, port_slot};
use crate::epoch::Epoch;
use crate::view::FILTER_PRIORITY;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Program {
    /// On ingress.
    Forward,
    /// On egress.
    Observe,
}

pub(crate) struct Programs {
    ebpf: Ebpf,
    has_tcx: bool,
    /// The attachments, by link index and program. Dropping a value detaches its program.
    attached: HashMap<(u32, Program), SchedClassifierLink>,
    flows: maps::HashMap<MapData, TupleBytes, FlowBytes>,
    exits: maps::HashMap<MapData, TupleBytes, TupleBytes>,
    /// The number of flows in each slot.
    ports: Array<MapData, u32>,
}

/// The observations that the programs report.
pub(crate) struct Observations(RingBuf<MapData>);

impl Program {
    fn name(self) -> &'static str {
        match self {
            Self::Forward => "svcnet_forward",
            Self::Observe => "svcnet_observe",
        }
    }

    fn classifier(self, ebpf: &mut Ebpf) -> Result<&mut SchedClassifier> {
        Ok(ebpf
            .program_mut(self.name())
            .with_context(|| format!("no program {}", self.name()))?
            .try_into()?)
    }
}

impl Programs {
    pub(crate) fn load(capacity: u32, threshold: u16) -> Result<(Self, Observations, Arc<Epoch>)> {
        let mut ebpf = EbpfLoader::new()
            .verifier_log_level(VerifierLogLevel::DISABLE)
            .map_max_entries("svcnet_flows", capacity)
            .map_max_entries("svcnet_exits", capacity)
            .load(aya::include_bytes_aligned!("../bpf/flow_cache.o"))
            .context("create the eBPF maps")?;

        for program in [Program::Forward, Program::Observe] {
            program
                .classifier(&mut ebpf)?
                .load()
                .with_context(|| format!("load the eBPF program {}", program.name()))?;
        }

        let state = take_map(&mut ebpf, "svcnet_state")?.try_into()?;
        let epoch = Epoch::new(state, threshold);
        let events = take_map(&mut ebpf, "svcnet_events")?.try_into()?;
        let observations = Observations(events);

        let programs = Self {
            flows: take_map(&mut ebpf, "svcnet_flows")?.try_into()?,
            exits: take_map(&mut ebpf, "svcnet_exits")?.try_into()?,
            ports: take_map(&mut ebpf, "svcnet_ports")?.try_into()?,
            ebpf,
            has_tcx: KernelVersion::current().is_ok_and(|version| version >= KernelVersion::new(6, 6, 0)),
            attached: HashMap::new(),
        };
        Ok((programs, observations, epoch))
    }

    /// Attaches a program, unless it is attached.
    pub(crate) fn attach(&mut self, rt: &mut Rtnl, program: Program, link: u32) -> Result<()> {
        if self.attached.contains_key(&(link, program)) {
            return Ok(());
        }

        let Some(Link { name, .. }) = rt.link_at(link)? else {
            return Ok(());
        };

        match self.attach_to(rt, program, link, &name) {
            // The pod was deleted meanwhile.
            Err(_) if rt.link_at(link)?.is_none() => Ok(()),
            result => result,
        }
    }

    fn attach_to(&mut self, rt: &mut Rtnl, program: Program, link: u32, name: &str) -> Result<()> {
        let direction = match program {
            Program::Forward => TcAttachType::Ingress,
            Program::Observe => TcAttachType::Egress,
        };

        let options = if self.has_tcx {
            TcAttach::Tcx {
                attach_type: direction,
                order: LinkOrder::last(),
            }
        } else {
            let qdiscs = rt.qdiscs(link)?;
            // An `ingress` qdisc takes the place of `clsact` and has no egress hook, so the link's flows
            // take the normal path.
            if qdiscs.iter().any(|qdisc| qdisc.is(QdiscKind::Ingress)) {
                return Ok(());
            }
            if !qdiscs.iter().any(|qdisc| qdisc.is(QdiscKind::Clsact)) {
                tc::qdisc_add_clsact(link).with_context(|| format!("add the qdisc clsact to {name}"))?;
            }
            TcAttach::Netlink {
                parent: direction.into(),
                options: NlOptions {
                    priority: FILTER_PRIORITY,
                    ..NlOptions::default()
                },
            }
        };

        let classifier = program.classifier(&mut self.ebpf)?;
        let id = classifier
            .attach(link, options)
            .with_context(|| format!("attach {} to {name}", program.name()))?;
        self.attached.insert((link, program), classifier.take_link(id)?);
        Ok(())
    }

    /// Detaches the programs that `is_needed` rejects.
    pub(crate) fn retain(&mut self, mut is_needed: impl FnMut(u32, Program) -> bool) {
        self.attached
            .retain(|(link, program), _| is_needed(*link, *program));
    }

    /// Inserts a flow that cannot be verified yet. The programs already record when its connection closes.
    pub(crate) fn insert(&mut self, flow: &Flow) -> Result<(), MapError> {
        self.flows.insert(&encode_tuple(&flow.tuple), &flow.encode(), 0)?;
        self.adjust_port_count(flow, 1)
    }

    /// Lets the next packet on the normal path verify an inserted flow.
    pub(crate) fn enable(&mut self, flow: &Flow) -> Result<(), MapError> {
        let egress_tuple = encode_tuple(&flow.observed.tuple);
        let ingress_tuple = encode_tuple(&flow.tuple);
        self.exits.insert(&egress_tuple, &ingress_tuple, 0)
    }

    pub(crate) fn remove(&mut self, flow: &Flow) {
        // Deleting fails only for a missing key.
        _ = self.flows.remove(&encode_tuple(&flow.tuple));
        _ = self.exits.remove(&encode_tuple(&flow.observed.tuple));
        // A count that is too high only costs speed.
        _ = self.adjust_port_count(flow, -1);
    }

    fn adjust_port_count(&mut self, flow: &Flow, change: i32) -> Result<(), MapError> {
        let slot = port_slot(&flow.tuple);
        let count = self.ports.get(&slot, 0)?;
        self.ports.set(slot, &count.saturating_add_signed(change), 0)
    }

    pub(crate) fn usage(&self, tuple: &Tuple) -> Option<Usage> {
        let bytes = self.flows.get(&encode_tuple(tuple), 0).ok()?;
        Some(Usage::decode(&bytes))
    }
}

fn take_map(ebpf: &mut Ebpf, name: &str) -> Result<Map> {
    ebpf.take_map(name).with_context(|| format!("no map {name}"))
}

impl Drop for Programs {
    fn drop(&mut self) {
        if !self.has_tcx {
            // Without flows the filters have no effect. They identify the qdiscs for `remove_filters`.
            self.attached.drain().for_each(std::mem::forget);
        }
    }
}

impl Iterator for Observations {
    type Item = Observation;

    fn next(&mut self) -> Option<Observation> {
        self.0.next().map(|bytes| Observation::decode(&bytes))
    }
}

impl AsFd for Observations {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// The links that have filters of the fast path.
pub fn links_with_filters(rt: &mut Rtnl) -> Result<Vec<Link>, rt::Error> {
    let mut found = Vec::new();
    for index in rt.links_with_clsact()? {
        let filters = rt.traffic_filters(index)?;
        if filters.iter().any(|filter| filter.priority == FILTER_PRIORITY)
            && let Some(link) = rt.link_at(index)?
        {
            found.push(link);
        }
    }
    Ok(found)
}

/// Removes the filters that an agent left, and their qdiscs unless other programs use them.
pub fn remove_filters(rt: &mut Rtnl) -> Result<(), rt::Error> {
    for Link { index, .. } in links_with_filters(rt)? {
        if detach_filters(rt, index)? == 0 {
            rt.delete_clsact(index)?;
        }
    }
    Ok(())
}

/// Removes svcnet's filters from a link, and keeps the qdisc. Returns the number of other filters.
pub(crate) fn detach_filters(rt: &mut Rtnl, link: u32) -> Result<usize, rt::Error> {
    let (own, others): (Vec<_>, Vec<_>) = rt
        .traffic_filters(link)?
        .into_iter()
        .partition(|filter| filter.priority == FILTER_PRIORITY);
    for filter in own {
        rt.delete_traffic_filter(link, filter)?;
    }
    Ok(others.len())
}

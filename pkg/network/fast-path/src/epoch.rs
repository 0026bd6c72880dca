//! The global state of the eBPF programs. Starting a new epoch invalidates all flows. Other roles do that
//! from their own threads, through [`svcnet_netlink::forwarding`], before they report a change as applied.

use std::sync::Arc;
use std::time::Duration;

use aya::maps::{Array, MapData};
use nix::time::{ClockId, clock_gettime};
use svcnet_netlink::forwarding::{self, Subscriber};
use svcnet_sync::Mutex;

use crate::abi::{State, StateBytes};
use crate::view::Links;

/// The programs stop forwarding this long after the last renewal, in case the agent has hung or was killed.
const LEASE: Duration = Duration::from_secs(3);

pub(crate) struct Epoch(Mutex<Inner>);

struct Inner {
    state: State,
    /// The kernel's copy of `state`.
    map: Array<MapData, StateBytes>,
}

impl Epoch {
    pub(crate) fn new(map: Array<MapData, StateBytes>, threshold: u16) -> Arc<Self> {
        let state = State {
            threshold,
            ..State::default()
        };
        let epoch = Arc::new(Self(Mutex::new(Inner { state, map })));
        // Writes the initial state.
        epoch.advance();
        forwarding::subscribe(Arc::<Self>::downgrade(&epoch));
        epoch
    }

    /// Returns all flows to the normal path until they are verified again.
    pub(crate) fn advance(&self) {
        self.update(|state| state.epoch += 1);
    }

    pub(crate) fn renew(&self) {
        let now = clock_gettime(ClockId::CLOCK_MONOTONIC).map_or(Duration::ZERO, Duration::from);
        self.update(|state| state.expires_ns = (now + LEASE).as_nanos().try_into().unwrap_or(0));
    }

    /// Makes the programs skip their lookups.
    pub(crate) fn expire(&self) {
        self.update(|state| state.expires_ns = 0);
    }

    pub(crate) fn set_links(&self, links: &Links) {
        self.update(|state| {
            state.underlay = links.underlay.map_or(0, |underlay| underlay.index);
            state.bridge = links.bridge.map_or(0, |bridge| bridge.index);
            state.vxlan = links.vxlan.as_ref().map_or(0, |vxlan| vxlan.interface.index);
            state.vni = links.vxlan.as_ref().map_or(0, |vxlan| vxlan.settings.vni);
            state.vxlan_port = links.vxlan.as_ref().map_or(0, |vxlan| vxlan.settings.port);
        });
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let Inner { state, map } = &mut *self.0.lock();
        change(state);
        // Writing an array allocates nothing. If it fails regardless, the lease expires.
        if let Err(error) = map.set(0, &state.encode(), 0) {
            tracing::debug!(%error, "cannot update the state of the fast path");
        }
    }
}

impl Subscriber for Epoch {
    fn changed(&self) {
        self.advance();
    }
}

//! Queries the running proxy for its desired state, and compares that with the kernel.
//!
//! The proxy thread only copies its state. The kernel is read on the caller's thread, so that inspection does
//! not delay changes.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio::sync::mpsc;

use super::{Difference, Facts, Kernel};
use crate::engine::Engine;
use crate::error::Error;
use crate::model::Frontend;
use crate::view::{Name, NodeFacts};

/// The proxy may be applying a change, so the comparison is repeated before a difference is reported.
const COMPARE_ATTEMPTS: usize = 3;
const COMPARE_PAUSE: Duration = Duration::from_millis(300);
/// This timeout exceeds the proxy's backoff after the kernel rejects a change.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(15);
const WAITING_MAX: usize = 16;
const BUSY: &str = "the proxy is busy";

/// A handle to a running proxy. All methods block. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Inspector(mpsc::Sender<Reply>);

/// The channel on which the proxy returns a snapshot.
#[derive(Debug)]
pub(crate) struct Reply {
    sender: SyncSender<Option<Snapshot>>,
    /// This reference stays alive while the inspector is waiting.
    waiter: Weak<()>,
}

/// The desired state of a proxy at one moment.
#[derive(Debug)]
pub struct Snapshot {
    pub facts: Facts,
    /// Sorted by name and key.
    pub frontends: Vec<Frontend>,
    node: NodeFacts,
    pub(super) load_balancers: HashSet<IpAddr>,
    pub(super) targets: HashMap<IpAddr, EndpointNames>,
}

#[derive(Debug, Default)]
pub(super) struct EndpointNames {
    pub(super) pod: Option<Box<str>>,
    pub(super) node: Option<Name>,
}

/// A snapshot, and how the kernel differs from it.
pub struct Comparison {
    pub snapshot: Snapshot,
    pub difference: Result<Box<dyn Difference>, Error>,
}

impl Inspector {
    pub(crate) fn new() -> (Self, mpsc::Receiver<Reply>) {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        (Self(sender), receiver)
    }

    pub fn snapshot(&self) -> anyhow::Result<Snapshot> {
        let (sender, receiver) = sync_channel(1);
        let waiting = Arc::new(());
        let waiter = Arc::downgrade(&waiting);
        if self.0.try_send(Reply { sender, waiter }).is_err() {
            bail!(BUSY);
        }

        let Ok(response) = receiver.recv_timeout(SNAPSHOT_TIMEOUT) else {
            bail!(BUSY);
        };
        let mut snapshot =
            response.context("the proxy has not received the Services from the API server yet")?;

        snapshot
            .frontends
            .sort_by(|a, b| (&a.name, a.key).cmp(&(&b.name, b.key)));
        Ok(snapshot)
    }

    /// Repeats the comparison until `is_settled` accepts the result, up to a few attempts.
    pub fn compare_until(
        &self,
        is_settled: impl Fn(&Snapshot, &dyn Difference) -> bool,
    ) -> anyhow::Result<Comparison> {
        let mut attempts = 1;
        loop {
            let snapshot = self.snapshot()?;
            let Facts { config, mode, .. } = &snapshot.facts;
            let difference = Kernel::of_node(config, snapshot.node.clone(), *mode)
                .and_then(|mut kernel| kernel.diff(snapshot.frontends.iter().cloned()));

            let differs = difference
                .as_ref()
                .is_ok_and(|found| !is_settled(&snapshot, &**found));
            if !differs || attempts == COMPARE_ATTEMPTS {
                return Ok(Comparison { snapshot, difference });
            }

            attempts += 1;
            std::thread::sleep(COMPARE_PAUSE);
        }
    }

    pub fn compare(&self) -> anyhow::Result<Comparison> {
        self.compare_until(|_, difference| difference.is_empty())
    }
}

impl Reply {
    pub(crate) fn send(self, snapshot: impl FnOnce() -> Option<Snapshot>) {
        if self.waiter.strong_count() > 0 {
            _ = self.sender.try_send(snapshot());
        }
    }
}

impl Snapshot {
    /// Returns `None` until the initial lists have been received.
    pub(crate) fn of(engine: &Engine, facts: &Facts) -> Option<Self> {
        if !engine.is_complete() {
            return None;
        }

        let view = engine.view();
        let slices = view.service_names().flat_map(|name| view.slices(name));
        let mut targets: HashMap<IpAddr, EndpointNames> = HashMap::new();
        for endpoint in slices.flat_map(|slice| &slice.endpoints) {
            // Manually managed slices may list the same address without its pod.
            let known = targets.entry(endpoint.ip).or_default();
            if known.pod.is_none() {
                known.pod.clone_from(&endpoint.pod);
            }
            if known.node.is_none() {
                known.node.clone_from(&endpoint.node);
            }
        }

        Some(Self {
            facts: Facts {
                mode: engine.mode().parse().unwrap_or_default(),
                ..facts.clone()
            },
            frontends: engine.desired().collect(),
            node: view.node().clone(),
            load_balancers: view
                .service_names()
                .filter_map(|name| view.service(name))
                .flat_map(|service| &service.load_balancer_ips)
                .copied()
                .collect(),
            targets,
        })
    }
}

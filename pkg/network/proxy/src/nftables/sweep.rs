//! Finds orphans in large maps of endpoints: elements that no frontend refers to. Only a change by another
//! program leaves any, and only a dump shows them. That takes many seconds, so it runs on a thread of its own
//! while the proxy applies changes.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use nix::errno::Errno;
use svcnet_netlink::nft::{Error, Socket};
use svcnet_sync::Mutex;

use super::desired::elements;
use super::elements::{ElementKey, Value};
use super::inventory::Unverified;
use super::layout;
use super::plan::State;
use crate::model::FrontendKey;

pub(super) struct Sweep {
    due: Vec<Unverified>,
    running: Option<JoinHandle<Result<Vec<ElementKey>, Error>>>,
    socket: Arc<Mutex<Socket>>,
    cancelled: Arc<AtomicBool>,
}

impl Drop for Sweep {
    fn drop(&mut self) {
        // The keeper cannot be forked while the thread runs.
        self.cancelled.store(true, Ordering::Relaxed);
    }
}

impl Sweep {
    /// Opens the socket for all dumps, in the caller's network namespace.
    pub(super) fn open() -> Result<Self, Error> {
        let cancelled = Arc::default();
        let socket = Socket::open_cancellable(Arc::clone(&cancelled))?;
        Ok(Self {
            due: Vec::new(),
            running: None,
            socket: Arc::new(Mutex::new(socket)),
            cancelled,
        })
    }

    /// Replaces the maps that wait for their dump.
    pub(super) fn schedule(&mut self, maps: Vec<Unverified>) {
        self.due = maps;
    }

    pub(super) fn is_pending(&self) -> bool {
        self.running.is_some() || !self.due.is_empty()
    }

    /// Returns the orphans if a dump has finished, or starts the next dump. Does not wait.
    pub(super) fn poll(
        &mut self,
        socket: &mut Socket,
        state: &State,
    ) -> Result<Vec<(ElementKey, Value)>, Error> {
        if let Some(thread) = self.running.take_if(|thread| thread.is_finished()) {
            let keys = thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            return orphans_among(keys, socket, state);
        }

        if self.running.is_none()
            && let Some(map) = self.due.pop()
        {
            let thread = std::thread::Builder::new().name("proxy-sweep".into());
            let socket = Arc::clone(&self.socket);
            self.running = Some(
                thread
                    .spawn(move || unexpected_keys(map, &mut socket.lock()))
                    .map_err(Error::Open)?,
            );
        }
        Ok(Vec::new())
    }
}

/// The keys that were not looked up. A concurrent deletion can make the dump skip one. That orphan stays
/// until the next sweep, or until a frontend needs its key.
fn unexpected_keys(map: Unverified, socket: &mut Socket) -> Result<Vec<ElementKey>, Error> {
    let Unverified {
        family,
        set,
        mut keys,
    } = map;
    keys.sort_unstable();

    let mut unexpected = HashSet::new();
    let result = set.read(socket, family, &layout::table(family), |key, _, _| {
        if keys.binary_search(&key).is_err() {
            unexpected.insert(key);
        }
    });

    match result {
        // ENOENT means that the table was replaced, which removes its orphans too.
        Err(error) if error.errno() != Some(Errno::ENOENT) => Err(error),
        _ => Ok(unexpected.into_iter().collect()),
    }
}

/// The elements of one map that exist and are not desired. The dump also saw elements that the proxy added in
/// the meantime, and may have deleted again.
fn orphans_among(
    mut keys: Vec<ElementKey>,
    socket: &mut Socket,
    state: &State,
) -> Result<Vec<(ElementKey, Value)>, Error> {
    let frontends: HashSet<FrontendKey> = keys.iter().filter_map(|key| key.frontend()).collect();
    let desired: HashSet<ElementKey> = frontends
        .iter()
        .filter_map(|key| state.frontend(key))
        .flat_map(elements)
        .map(|(key, _)| key)
        .collect();
    keys.retain(|key| !desired.contains(key));

    let mut orphans = Vec::new();
    if let Some(first) = keys.first() {
        let table = layout::table(first.family());
        first
            .set()
            .look_up(socket, first.family(), &table, &keys, |key, value, _| {
                orphans.push((key, value))
            })?;
    }
    Ok(orphans)
}

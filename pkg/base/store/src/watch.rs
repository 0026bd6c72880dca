//! Watches of a collection.

use std::sync::Arc;

use tokio::sync::watch;

use crate::history::{Compacted, Event};
use crate::key::Collection;
use crate::memory::Shared;

/// The maximum number of changes returned at a time, so that a long backlog does not block writers.
const BATCH_EVENTS_MAX: usize = 512;
/// No further change is added once they have this size, because a slow reader keeps them in memory.
const BATCH_BYTES_MAX: usize = 256 << 10;

/// A position in the history of a collection.
#[derive(Debug)]
pub struct Watcher {
    pub(crate) shared: Arc<Shared>,
    pub(crate) collection: Collection,
    pub(crate) position: u64,
    pub(crate) changed: watch::Receiver<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pending {
    /// The changes, oldest first.
    pub events: Vec<Arc<Event>>,
    /// The watcher has now seen everything up to this revision.
    pub revision: u64,
    /// Whether more changes are available.
    pub more: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The watcher has fallen behind the history.
    #[error(transparent)]
    Compacted(#[from] Compacted),
    #[error("the store is closed")]
    Closed,
}

impl Watcher {
    /// The last revision that was returned.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns changes since the last call without waiting. Call it again while there are [`Pending::more`].
    pub fn pending(&mut self) -> Result<Pending, Compacted> {
        self.changed.borrow_and_update();
        let state = self.shared.read();
        let mut events = state
            .table(self.collection)
            .history
            .after(self.position)?
            .peekable();

        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < BATCH_EVENTS_MAX
            && bytes < BATCH_BYTES_MAX
            && let Some(event) = events.next()
        {
            bytes += event.cost();
            batch.push(event.clone());
        }

        let last = batch.last().map_or(self.position, |e| e.revision);
        // Changes with the same revision belong together.
        while let Some(event) = events.next_if(|e| e.revision == last) {
            batch.push(event.clone());
        }

        let more = events.peek().is_some();
        self.position = if more {
            last
        } else {
            state.revision.max(self.position)
        };
        Ok(Pending {
            events: batch,
            revision: self.position,
            more,
        })
    }

    /// Waits until there are changes.
    pub async fn changed(&mut self) -> Result<(), WatchError> {
        self.changed.changed().await.map_err(|_| WatchError::Closed)
    }

    /// Waits for changes and returns them.
    pub async fn next(&mut self) -> Result<Pending, WatchError> {
        loop {
            let pending = self.pending()?;
            if !pending.events.is_empty() {
                return Ok(pending);
            }
            self.changed().await?;
        }
    }
}

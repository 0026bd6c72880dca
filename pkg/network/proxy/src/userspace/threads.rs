//! The threads of the relays. They continue in the keeper while the process restarts.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use svcnet_handover::Handover;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

const COUNT: usize = 2;

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Threads {
    runtimes: Arc<[Handle]>,
    turn: Arc<AtomicUsize>,
}

impl Threads {
    /// Starts the threads in the network namespace of the calling thread. They run until `stop`.
    pub(crate) fn start(handover: &Handover, stop: &CancellationToken) -> io::Result<Self> {
        let runtimes = (0..COUNT)
            .map(|_| handover.spawn("proxy-relay", stop.clone().cancelled_owned()))
            .collect::<io::Result<_>>()?;
        Ok(Self {
            runtimes,
            turn: Arc::default(),
        })
    }

    /// The runtime for frontends and background tasks.
    pub(crate) fn first(&self) -> &Handle {
        &self.runtimes[0]
    }

    /// The runtime for the next connection.
    pub(crate) fn next(&self) -> &Handle {
        &self.runtimes[self.turn.fetch_add(1, Ordering::Relaxed) % COUNT]
    }
}

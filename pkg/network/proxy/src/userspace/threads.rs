//! The threads of the relays. During a restart they continue in the keeper, the process that holds the
//! sockets until the next agent takes them over.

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
    cursor: Arc<AtomicUsize>,
}

impl Threads {
    /// Starts the threads in the network namespace of the calling thread. They run until `stop`.
    pub(crate) fn start(handover: &Handover, stop: &CancellationToken) -> io::Result<Self> {
        let runtimes = (0..COUNT)
            .map(|_| handover.spawn("proxy-relay", stop.clone().cancelled_owned()))
            .collect::<io::Result<_>>()?;
        Ok(Self {
            runtimes,
            cursor: Arc::default(),
        })
    }

    /// The runtime for frontends and background tasks.
    pub(crate) fn first(&self) -> &Handle {
        &self.runtimes[0]
    }

    /// The runtime for the next connection.
    pub(crate) fn next(&self) -> &Handle {
        &self.runtimes[self.cursor.fetch_add(1, Ordering::Relaxed) % COUNT]
    }
}

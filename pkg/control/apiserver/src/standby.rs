//! The connections that agents keep open, so that this server can forward requests to them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use svcnet_agent_api::Access;
use svcnet_sync::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::sync::{Notify, oneshot};
use tokio::time::{timeout, timeout_at};

/// Timeout for an agent to confirm that it is alive, and to open its next connection.
pub(crate) const AGENT_TIMEOUT: Duration = Duration::from_secs(5);
const BUFFER: usize = 32 << 10;

/// The standby connections of agents, by node.
#[derive(Debug, Default)]
pub(crate) struct Standbys {
    by_node: Mutex<BTreeMap<String, Standby>>,
    opened: Notify,
}

#[derive(Debug)]
enum Standby {
    /// The connection's task is waiting for a stream to relay.
    Idle(oneshot::Sender<DuplexStream>),
    /// A client took the connection at this time, so the agent is about to open the next one.
    Taken(Instant),
}

impl Standbys {
    /// Replaces and closes the node's previous connection.
    pub(crate) fn put(&self, node: &str) -> oneshot::Receiver<DuplexStream> {
        let (sender, receiver) = oneshot::channel();
        let mut all = self.by_node.lock();
        all.retain(|_, standby| match standby {
            Standby::Idle(sender) => !sender.is_closed(),
            Standby::Taken(at) => at.elapsed() < AGENT_TIMEOUT,
        });

        all.insert(node.to_string(), Standby::Idle(sender));
        self.opened.notify_waiters();
        receiver
    }

    /// Takes the agent's idle connection, or waits for its next one. `None` if it has no connection to this
    /// server.
    async fn take(&self, node: &str) -> Option<DuplexStream> {
        loop {
            let opened = self.opened.notified();
            let taken_at = {
                let mut all = self.by_node.lock();
                let standby = all.get_mut(node)?;
                match std::mem::replace(standby, Standby::Taken(Instant::now())) {
                    Standby::Idle(sender) => {
                        let (client_end, agent_end) = duplex(BUFFER);
                        if sender.send(agent_end).is_err() {
                            all.remove(node);
                            return None;
                        }
                        return Some(client_end);
                    }
                    Standby::Taken(at) => {
                        *standby = Standby::Taken(at);
                        at
                    }
                }
            };
            timeout_at((taken_at + AGENT_TIMEOUT).into(), opened).await.ok()?;
        }
    }

    /// A connection on which the agent has just responded: the connection of a host that lost power looks
    /// open for a while.
    pub(crate) async fn connect(&self, node: &str, access: Access) -> Option<DuplexStream> {
        let mut stream = self.take(node).await?;
        let handshake = async {
            stream.write_u8(access.greeting()).await?;
            stream.read_u8().await
        };
        timeout(AGENT_TIMEOUT, handshake).await.ok()?.ok()?;
        Some(stream)
    }
}

//! The API server's interface for the election of the virtual address's holder (`--api-address`).

use std::io;
use std::sync::Arc;

use svcnet_sync::Mutex;
use tokio::net::TcpListener;

use crate::http::drain::{ListenerHandle, VirtualConnections};
use crate::server::Server;

/// The API server's side of the virtual address.
#[derive(Debug)]
pub struct VirtualAddress {
    server: Arc<Server>,
    connections: Arc<VirtualConnections>,
    /// Duplicates of the listening sockets. They keep the ports open, so the drain drops them.
    handles: Mutex<Vec<ListenerHandle>>,
}

impl VirtualAddress {
    pub(crate) fn new(server: &Arc<Server>, listeners: &[TcpListener]) -> io::Result<Option<Self>> {
        let Some(connections) = server.virtual_connections.get() else {
            return Ok(None);
        };

        let handles = listeners
            .iter()
            .map(ListenerHandle::new)
            .collect::<io::Result<_>>()?;
        Ok(Some(Self {
            server: server.clone(),
            connections: connections.clone(),
            handles: Mutex::new(handles),
        }))
    }

    /// The key of the election's heartbeats. All servers have it, and nodes do not.
    pub fn heartbeat_key(&self) -> [u8; 32] {
        self.server.authority.derived_secret("svcnet API address")
    }

    /// Whether the cluster has a server that cannot sign its heartbeats.
    pub fn has_earlier_release(&self) -> bool {
        self.server.registry.servers.has_unsigned_heartbeats()
    }

    /// Closes the connections to the address at once. Does not block.
    pub fn disconnect_clients(&self) {
        self.connections.abort();
    }

    /// Closes the connections to the address gracefully, in about six seconds at most, and leaves new ones
    /// unanswered from then on. The server must still be running.
    pub async fn drain(&self) {
        let handles = std::mem::take(&mut *self.handles.lock());
        self.connections.drain(&handles).await;
    }
}

//! Counts the references to the endpoints of a table.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use svcnet_runtime::ops::shrink::Shrink as _;

use crate::relation::Edit;
use crate::routing::table::{Backend, Endpoints};

#[derive(Debug, Default)]
pub(super) struct EndpointCounts {
    /// The references to each backend, by its address in memory. Routes that share a backend count its
    /// endpoints only once.
    backends: BTreeMap<usize, usize>,
    endpoints: BTreeMap<SocketAddr, usize>,
    changed: Vec<SocketAddr>,
}

impl EndpointCounts {
    /// The caller must keep the backends that it adds until it has removed them.
    pub(super) fn edit(&mut self, edit: Edit, backends: &[Arc<Backend>]) {
        for backend in backends {
            if let Ok(Endpoints::Addresses(addresses)) = &backend.endpoints
                && edit.count(&mut self.backends, Arc::as_ptr(backend).addr())
            {
                for &address in addresses {
                    if edit.count(&mut self.endpoints, address) {
                        self.changed.push(address);
                    }
                }
            }
        }
    }

    /// Applies the edits to the set of a table, which is copied only if it differs.
    pub(super) fn flush(&mut self, set: &mut Arc<HashSet<SocketAddr>>) {
        for address in std::mem::take(&mut self.changed) {
            let is_used = self.endpoints.contains_key(&address);
            if is_used == set.contains(&address) {
                continue;
            }

            let set = Arc::make_mut(set);
            if is_used {
                set.insert(address);
            } else {
                set.remove(&address);
                set.shrink_if_sparse();
            }
        }
    }
}

//! Adds the fields that Go never omits to objects that earlier releases stored. Reads return the stored
//! bytes, so the server rewrites such objects once, when it starts. Defaults, generations and templates do
//! not change.
//!
//! The status is left to the object's next write. Otherwise an upgrade would rewrite most Pods and Nodes.

use serde_json::Value;
use svcnet_api::registry::stored_kinds;
use svcnet_api::{Kind, schema};
use svcnet_store::{Change, CommitError, Write};
use tokio::task::JoinSet;

use super::Registry;
use crate::object;

/// Concurrent writes, which the store syncs together.
const IN_FLIGHT_MAX: usize = 64;

impl Registry {
    /// Migrates all stored objects. A failure is only logged: the remaining objects are completed by their
    /// next write, or at the next start.
    pub(crate) async fn migrate_stored(&self) {
        if let Err(error) = self.rewrite_incomplete().await {
            tracing::warn!(%error, "cannot migrate the objects of an earlier release");
        }
    }

    async fn rewrite_incomplete(&self) -> anyhow::Result<()> {
        let mut in_flight = JoinSet::new();
        // Volatile objects are soon rewritten or expire.
        for kind in stored_kinds().filter(|kind| !kind.volatile) {
            for entry in self.entries(kind, None) {
                let mut stored = object::parse(&entry)?;
                if !complete(kind, &mut stored) {
                    continue;
                }

                let namespace = object::meta_text(&stored, "namespace");
                let name = object::meta_text(&stored, "name");
                let write = Write {
                    key: self.key(kind, namespace, name),
                    change: Change::Put(object::template(&stored)),
                    expect: Some(entry.revision),
                    guards: Vec::new(),
                };

                let store = self.store.clone();
                in_flight.spawn(async move {
                    match store.commit_all(vec![write]).await {
                        // Another server has written the object meanwhile.
                        Ok(_) | Err(CommitError::Conflict { .. }) => Ok(()),
                        Err(error) => Err(error),
                    }
                });

                if in_flight.len() >= IN_FLIGHT_MAX
                    && let Some(result) = in_flight.join_next().await
                {
                    result??;
                }
            }
        }

        while let Some(result) = in_flight.join_next().await {
            result??;
        }
        Ok(())
    }
}

/// Completes everything but the status. Returns whether the object has changed.
fn complete(kind: &Kind, stored: &mut Value) -> bool {
    let before = stored.clone();
    if !schema::complete(kind, stored) {
        return false;
    }

    if let Some(status) = before.get("status") {
        stored["status"] = status.clone();
    } else if let Some(fields) = stored.as_object_mut() {
        fields.remove("status");
    }
    *stored != before
}

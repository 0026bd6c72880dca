//! Commits writes to the store, and translates its errors.

use std::time::Duration;

use bytes::Bytes;
use svcnet_api::{ApiError, Operation, Reason, Reservation};
use svcnet_store::{Change, CommitError, SyncError, Write};

use super::attempt::{Attempt, Stored, WriteError};
use super::{Outcome, Registry, WriteRequest, WriteResult};
use crate::object;

/// Maximum delay after a conflict with another server's write.
const CONFLICT_DELAY_MAX: Duration = Duration::from_millis(5);
/// Maximum attempts of a write that conflicts with changes of its namespace, or with another server's writes
/// of the same object. Each conflict means that another write succeeded, so the limit is reached only under
/// extreme contention.
pub(super) const ATTEMPTS_MAX: usize = 100;
pub(super) const MODIFIED: &str =
    "the object has been modified; please apply your changes to the latest version and try again";

impl Registry {
    /// Commits a write along with its allocations and quota charges. Its reservations are kept if it
    /// succeeds, and released if it fails.
    pub(super) async fn commit(
        &self,
        request: &WriteRequest,
        operation: Operation,
        write: Write,
        reservations: Vec<Box<dyn Reservation>>,
        charges: &[Write],
    ) -> Result<Bytes, WriteError> {
        let allocations = self.allocations.writes(request, &reservations);
        let mut writes = vec![with_durability(request, write)];
        writes.extend(allocations.iter().chain(charges).cloned());

        match self.store.commit_all(writes).await {
            Ok(committed) => {
                reservations.into_iter().for_each(Reservation::commit);
                let first = committed.into_iter().next();
                Ok(first.map(|c| c.value).unwrap_or_default())
            }
            Err(error) => {
                drop(reservations);
                self.allocations.resync_after_failure(&allocations).await;
                Err(self.write_error(request, operation, error))
            }
        }
    }

    /// Waits until this server has observed the conflicting write, before the next attempt.
    pub(super) async fn sync_after_conflict(&self) -> Result<(), ApiError> {
        if self.store.is_shared() {
            tokio::time::sleep(CONFLICT_DELAY_MAX.mul_f64(rand::random())).await;
        }
        self.store.sync().await.map(|_| ()).map_err(unavailable)
    }

    /// Deletes an object from the store.
    pub(super) async fn remove(
        &self,
        request: &WriteRequest,
        mut attempt: Attempt<'_>,
        stored: Stored,
    ) -> Result<WriteResult, WriteError> {
        attempt.lock(Some(&stored)).await?;
        let admission = request.admission(Operation::Delete, Some(&stored.object));
        let reservations = self.admit(&admission, None)?;

        let object = if request.dry_run {
            stored.entry.value
        } else {
            let write = Write {
                key: attempt.key.clone(),
                change: Change::Delete(object::template(&stored.object)),
                expect: Some(stored.entry.revision),
                guards: Vec::new(),
            };
            self.commit(request, Operation::Delete, write, reservations, &[])
                .await?
        };

        Ok(WriteResult::new(Outcome::Deleted, object))
    }

    fn write_error(&self, request: &WriteRequest, operation: Operation, error: CommitError) -> WriteError {
        let error = match error {
            CommitError::Guard { .. } => return WriteError::Conflict,
            CommitError::Conflict { .. } if operation == Operation::Create => {
                ApiError::already_exists(request.kind, &request.name)
            }
            // The conflict is with another server: this server's writers hold the object's lock.
            CommitError::Conflict { .. } if self.store.is_shared() => return WriteError::Conflict,
            CommitError::Conflict { .. } => ApiError::conflict(request.kind, &request.name, MODIFIED),
            CommitError::Disk(_) => ApiError::internal(error),
            CommitError::Unavailable(_) => ApiError::new(Reason::ServiceUnavailable, error.to_string()),
            CommitError::Unknown(_) => ApiError::new(Reason::Timeout, error.to_string()),
            CommitError::Closed => ApiError::new(Reason::ServiceUnavailable, "the server is shutting down"),
        };

        WriteError::Refused(error)
    }
}

/// The error for an unavailable shared datastore.
pub(crate) fn unavailable(error: SyncError) -> ApiError {
    ApiError::new(Reason::ServiceUnavailable, error.to_string())
}

/// Marks a write that must survive a restart although its kind is kept in memory.
fn with_durability(request: &WriteRequest, mut write: Write) -> Write {
    if !(request.kind.lost_on_restart)(&request.namespace, &request.name) {
        write.change = match write.change {
            Change::Put(template) => Change::Put(template.durable()),
            Change::Delete(template) => Change::Delete(template.durable()),
        };
    }
    write
}

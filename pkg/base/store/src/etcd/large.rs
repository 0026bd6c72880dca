//! Transactions with more operations than etcd allows: a Service with 130 node ports has 131.
//!
//! etcd limits the comparisons and operations of a transaction (`--max-txn-ops`, 128 by default), but counts
//! those of nested transactions separately. So the operations go into nested transactions without conditions.
//! Conditions cannot, as a nested transaction that fails does not undo the others. Instead of one comparison
//! per object, there is one per collection: that nothing in it was written after the revision in memory,
//! where everything is as expected. If another server has written to the collection in the meantime, the
//! transaction is repeated with the new state.
//!
//! The result is the same as with many operations at the top level, so servers of earlier releases see no
//! difference.

use std::collections::BTreeSet;

use tokio::time::timeout;

use super::wire::{Compare, RequestOp, TxnRequest, TxnResponse};
use super::{Etcd, VISIBILITY_TIMEOUT, values};
use crate::error::CommitError;
use crate::key::Collection;
use crate::state::State;
use crate::value::Change;
use crate::write::Write;

/// The maximum number of comparisons or operations in one transaction.
pub(super) const OPERATIONS_MAX: usize = 128;
/// The maximum number of operations in a nested transaction. etcd subtracts those of the outer transaction
/// from its limit, and the outer one uses up to half.
const NESTED_OPERATIONS_MAX: usize = OPERATIONS_MAX / 2;
/// The maximum number of attempts while other servers write to the same collections.
const ATTEMPTS_MAX: usize = 20;
/// The value `LESS` of `Compare.CompareResult`.
const LESS: i32 = 2;

/// Whether the writes exceed the limit of a plain transaction.
pub(super) fn is_large(writes: &[Write]) -> bool {
    writes.iter().map(|write| 1 + write.guards.len()).sum::<usize>() > OPERATIONS_MAX
}

/// Whether the comparison of its collection covers a write. It does not notice a record that another server
/// has deleted, which only matters if the write replaces one.
fn is_covered(write: &Write) -> bool {
    matches!(
        (&write.change, write.expect),
        (Change::Put(_), None) | (Change::Delete(_), Some(_))
    )
}

impl Etcd {
    /// Applies the writes atomically. Returns etcd's revision, without the offset.
    pub(super) async fn commit_large(&self, writes: &[Write]) -> Result<TxnResponse, CommitError> {
        for _ in 0..ATTEMPTS_MAX {
            let observed_revision = {
                let state = self.shared.read();
                check(&state, writes)?;
                state.revision
            };

            let request = self.nested_request(writes, observed_revision)?;
            let response: TxnResponse = self
                .channel
                .call("/etcdserverpb.KV/Txn", &request)
                .await
                .map_err(|error| self.commit_failed(error))?;
            if response.succeeded {
                return Ok(response);
            }

            let revision = self.codec.revisions.of_header(response.header);
            if timeout(VISIBILITY_TIMEOUT, self.sync()).await.is_err() {
                let why = format!("the etcd watch has not reached revision {revision}");
                return Err(CommitError::Unavailable(why.into()));
            }
        }

        let why = "other servers keep changing the same collections; try again";
        Err(CommitError::Unavailable(why.into()))
    }

    fn nested_request(&self, writes: &[Write], observed_revision: u64) -> Result<TxnRequest, CommitError> {
        let mut compare = Vec::new();
        let mut collections = BTreeSet::new();
        for (index, write) in writes.iter().enumerate() {
            if index > 0 && is_covered(write) {
                collections.insert(write.key.collection);
            } else {
                compare.push(self.compare(&write.key, write.expect));
            }
            for (key, revision) in &write.guards {
                compare.push(self.compare(key, Some(*revision)));
            }
        }

        for collection in collections {
            compare.push(self.compare_unchanged(collection, observed_revision));
        }

        let operations = writes
            .iter()
            .map(|write| self.operation(write))
            .collect::<Result<Vec<_>, _>>()?;
        let success: Vec<_> = operations
            .chunks(NESTED_OPERATIONS_MAX)
            .map(nested_transaction)
            .collect();

        if compare.len().max(success.len()) > NESTED_OPERATIONS_MAX {
            let why = format!(
                "{} changes in one transaction are more than etcd allows",
                writes.len()
            );
            return Err(CommitError::Disk(why.into()));
        }

        Ok(TxnRequest {
            compare,
            success,
            failure: Vec::new(),
        })
    }

    /// Requires that nothing in a collection was written after a revision.
    fn compare_unchanged(&self, collection: Collection, observed_revision: u64) -> Compare {
        let (key, range_end) = self.codec.collection(collection);
        Compare {
            result: LESS,
            target: values::TARGET_MOD,
            key,
            range_end,
            mod_revision: Some(self.codec.revisions.to_etcd(observed_revision) + 1),
        }
    }
}

fn nested_transaction(operations: &[RequestOp]) -> RequestOp {
    RequestOp {
        txn: Some(TxnRequest::unconditional(operations.to_vec())),
        ..RequestOp::default()
    }
}

/// Checks the expected revisions of the writes against memory.
fn check(state: &State, writes: &[Write]) -> Result<(), CommitError> {
    for (index, write) in writes.iter().enumerate() {
        for (key, expected) in &write.guards {
            if state.get(key).map(|entry| entry.revision) != Some(*expected) {
                let path = key.path().clone();
                return Err(CommitError::Guard { path });
            }
        }

        let current = state.get(&write.key).map(|entry| entry.revision);
        if current != write.expect {
            let path = write.key.path().clone();
            return Err(match index {
                0 => CommitError::Conflict { current },
                _ => CommitError::Guard { path },
            });
        }
    }
    Ok(())
}

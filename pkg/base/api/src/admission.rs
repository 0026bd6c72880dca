//! Hooks that change or reject a write, or allocate an address or a port for it, before it is stored.
//!
//! The API server calls every [`Admission`] between defaulting and validation. A [`Reservation`] holds what
//! an admission allocates. It is committed once the store has acknowledged the write, and released when it is
//! dropped.

use serde_json::Value;

use crate::error::ApiError;
use crate::kind::Kind;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Create,
    /// Includes patches and writes to subresources.
    Update,
    /// The final deletion, after finalizers.
    Delete,
}

/// A write that has not been stored yet.
#[derive(Debug)]
pub struct Request<'a> {
    pub operation: Operation,
    pub kind: &'static Kind,
    /// Empty for cluster-scoped kinds.
    pub namespace: &'a str,
    /// Already generated, if the client sent `generateName`.
    pub name: &'a str,
    /// The stored object, on update and delete.
    pub old: Option<&'a Value>,
    pub dry_run: bool,
}

/// The allocations of a write that is not stored yet.
///
/// Dropping it without [`commit`](Reservation::commit) releases the new allocations and keeps the old
/// object's.
pub trait Reservation: Send {
    /// Keeps the allocations, and releases those that only the old object had. Called once the write is
    /// stored.
    fn commit(self: Box<Self>);

    /// Allocations that must be unique among all servers. They are stored in the shared datastore together
    /// with the object.
    fn claims(&self) -> Claims {
        Claims::default()
    }
}

/// Changes to shared allocations, with names that are the same on all servers, such as `port-30080`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Claims {
    pub taken: Vec<String>,
    pub freed: Vec<String>,
}

/// An admission hook. It runs on the write path, so it must not block.
pub trait Admission: Send + Sync {
    /// May modify `new`, which is `None` on delete. An error is returned to the client, and nothing is
    /// stored.
    fn admit(
        &self,
        request: &Request<'_>,
        new: Option<&mut Value>,
    ) -> Result<Option<Box<dyn Reservation>>, ApiError>;

    /// Restores the allocations of a stored object. Called for each object at start, before the first
    /// request.
    fn restore(&self, kind: &'static Kind, object: &Value);

    /// The shared allocations of a stored object.
    fn claims(&self, _kind: &'static Kind, _object: &Value) -> Vec<String> {
        Vec::new()
    }

    /// Records a change to shared allocations by another server.
    fn observe(&self, _claim: &str, _taken: bool) {}
}

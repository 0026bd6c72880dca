//! Watches that all roles of a process share, their journal on disk, and indexes of the watched objects.

pub(crate) mod deletions;
pub(crate) mod encoded;
pub(crate) mod failures;
pub(crate) mod index;
pub mod informer;
pub mod interned;
pub(crate) mod journal;
pub(crate) mod kinds;
mod object_text;
pub mod refusals;
pub(crate) mod trim;
pub mod undecodable;
pub(crate) mod whole_object;

//! HTTP/1 for clients and backends. One task serves a client's connection and the backend's: it reads a head,
//! edits it, writes it, and relays the bodies without channels or further tasks.
//!
//! Framing is strict, to prevent request smuggling (RFC 9112, section 11.2). Heads and chunks are always
//! generated, never copied.
//!
//! HTTP/2 goes through hyper, which is also the reference that the fuzz targets compare this module with.

mod batching;
mod client;
mod connection;
mod deadline;
mod decoder;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
mod head;
mod header_case;
mod outgoing;
mod server;
mod splice;

pub(super) use client::{Backend, Download};
pub(super) use connection::{Connection, Stream};
pub(super) use header_case::HeaderCase;
pub(super) use server::Incoming;
pub(super) use splice::{Pipe, Splice, cannot_splice};

/// The maximum size of a head, as for HTTP/2.
pub(super) const HEAD_MAX: usize = 64 << 10;
/// The initial capacity for a head that is written. Allocators are fastest below 1 KiB.
const HEAD_CAPACITY: usize = 1008;
/// The maximum number of fields in a head: the default of nginx's `max_headers`.
const FIELDS_MAX: usize = 1000;

/// How the end of a body is determined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Framing {
    /// The body has this many bytes.
    Length(u64),
    Chunked,
    /// The body ends when the connection closes. Only responses use this.
    UntilClose,
}

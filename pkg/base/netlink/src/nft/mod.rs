//! nf_tables over raw netlink, without the program `nft` and without its library.
//!
//! Numbers and layouts are those of `include/uapi/linux/netfilter/nf_tables.h` and `nfnetlink.h` (Linux 5.10
//! and later). User data follows libnftnl 1.2 and nft 1.0.6, so that `nft list
//! ruleset` and `nft -j list ruleset` print everything in full.
//!
//! - [`Table`], [`Chain`], [`Set`] and [`Rule`] are values. Matches and statements are methods of [`Rule`].
//! - [`Batch`] is a transaction, which [`Socket::commit`] applies completely or not at all.
//! - [`Contents`] are the elements of a table as bytes, with their difference.
//! - [`Socket::tables`] and similar methods read back; [`Watch`] reports changes by other programs.
//! - [`Socket::listing`] reads a whole table, for users and programs that have no `nft`.
//! - [`Ruleset`] with [`Socket::ensure`] is the shortest way to a table that never changes.
//!
//! Callers must account for five pitfalls in the kernel and in `nft`:
//! - To replace the value of a map's element, delete and add it in one batch.
//! - When a jump or goto is added to a verdict map, the kernel walks *every* verdict map of the table: keep
//!   them small.
//! - `nft` 1.0.6 aborts, for every table of the host, on a concatenation that contains the result of a map
//!   lookup (`netlink_parse_concat_expr`), and so on a `dynset` that stores one.
//! - A dump of a hash set that is still growing, in the second after a large batch, can miss elements.
//! - A dump of a set takes quadratic time: read a large one with [`Socket::look_up`].

mod active;
pub(crate) mod batch;
mod concat;
mod contents;
mod dump;
mod expr;
mod field;
mod guest;
mod guest_position;
mod listing;
mod lookup;
mod object;
mod rule;
#[cfg(test)]
mod rule_tests;
mod ruleset;
mod socket;
mod support;
mod table_monitor;
mod trace;
mod uapi;
mod userdata;
mod watch;

#[cfg(any(test, fuzzing))]
pub(crate) use listing::fuzzing::read_any;

pub use crate::compat::nft::*;
pub use active::{ActiveTable, Attributes, BaseChain};
pub use batch::{Batch, Data, Element};
pub use concat::{Concat, Fields};
pub use contents::{Change, Contents, ElementKey, Value};
pub use dump::{ObservedChain, ObservedElement, ObservedRule, ObservedTable};
pub use field::{CLIENT_HASH_MODULUS, ChosenBy, Field, client_hash};
pub use guest::GuestChain;
pub use listing::Listing;
pub use object::{
    Base, Chain, ChainKind, DataType, Family, Hook, MapOf, NfFamily, PRIORITY_DSTNAT, PRIORITY_FILTER,
    PRIORITY_RAW, PRIORITY_SRCNAT, Set, Table, Verdict,
};
pub use rule::{EtherType, Rule};
pub use ruleset::Ruleset;
pub use socket::{Error, Socket};
pub use table_monitor::TableMonitor;
pub use trace::{Decision, Packet, TraceEvent, Tracer};
pub use userdata::{TypeOf, truncate_comment};
pub use watch::{Event, Watch};

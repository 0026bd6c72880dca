//! The format of a backup.
//!
//! # Layout
//! The line `svcnet-backup 1`, and then frames: a tag (1 byte), a length (4 bytes, big endian) and a payload.
//!
//! ```text
//! backup = CONTENTS tree* END          one tree for each item of the contents
//! tree   = OPEN (DATA* | tree*) ATTRIBUTE* CLOSE
//! ```
//!
//! | frame | payload |
//! |---|---|
//! | `CONTENTS` | the table of contents, as JSON |
//! | `OPEN` | an [`Entry`], as JSON |
//! | `DATA` | an offset (8 bytes) and bytes of a file. The ranges without data are holes |
//! | `ATTRIBUTE` | the name of an extended attribute, a zero byte, and its value |
//! | `END` | the SHA-256 of everything before it |
//!
//! # Why not tar
//! A tar header declares the size of the data that follows, but a running pod may resize a file while it is
//! read. Also, tar entries have paths, which can escape the target directory. Here, an entry has only a name,
//! and is created relative to the open directory that contains it.

mod frames;
mod pack;
mod read;
mod unpack;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use serde::{Deserialize, Serialize};

pub(crate) use self::frames::{Tag, Writer};
pub(crate) use self::pack::{Links, Packer};
pub(crate) use self::read::{Archive, Event};
pub(crate) use self::unpack::Unpacker;

/// The maximum nesting of directories. Each level takes a file descriptor.
const DEPTH_MAX: usize = 256;
/// `NAME_MAX` of Linux.
const NAME_BYTES_MAX: usize = 255;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Entry {
    /// File names need not be UTF-8.
    pub(crate) name: Vec<u8>,
    pub(crate) kind: Kind,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Seconds and nanoseconds.
    pub(crate) modified: (i64, u32),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(crate) enum Kind {
    Directory,
    File {
        size: u64,
        /// Whether a later `HardLink` may refer to it.
        is_linked: bool,
    },
    /// A hard link. The number is an index into the tree's files that have `is_linked` set.
    HardLink(usize),
    Symlink(Vec<u8>),
    Fifo,
}

impl Entry {
    fn name(&self) -> &OsStr {
        OsStr::from_bytes(&self.name)
    }
}

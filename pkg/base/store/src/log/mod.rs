//! sled's files, read and written without sled.
//!
//! sled cannot open a database without changing it. Its recovery ends the log at the first unreadable
//! message, zeroes the segments after it and deletes their large items. It also has no way to compact a
//! database. So the store reads the files itself before sled may touch them, and writes compact logs itself.
//!
//! # Format (sled 0.34)
//! The file `db` consists of segments of 512 KiB, which are reused in any order. Each has a header with its
//! position in the log (the log sequence number, LSN), followed by messages with a CRC-32. A message replaces
//! a page of a B-link tree (a *node*), changes one key of it (a *link*), or frees it. Bodies of more than 128
//! KiB are files `blobs/LSN`. The file `snap.LSN` is the page table as of the last start.
//!
//! | module | purpose |
//! |---|---|
//! | [`codec`] | the encoding of segments, messages and pages |
//! | [`page_table`] | the page table that sled's recovery would compute |
//! | [`tree`] | the records in these pages |
//! | [`scan`] | every message that is still readable in a damaged log |
//! | [`builder`] | writes a new log without replaced data |
//!
//! The tests compare these modules with sled itself, on intact and on damaged files.

pub(crate) mod builder;
pub(crate) mod codec;
pub(crate) mod page_table;
pub(crate) mod scan;
pub(crate) mod tree;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use self::codec::{SEGMENT_HEADER_LEN, SEGMENT_LEN, SegmentHeader};

pub(crate) const LOG_FILE: &str = "db";
pub(crate) const BLOB_DIR: &str = "blobs";

/// A log sequence number: the position of a byte among all that were ever written to the log.
pub(crate) type Lsn = i64;
pub(crate) type PageId = u64;
pub(crate) type Records = BTreeMap<Vec<u8>, Record>;
/// New values by key; `None` deletes the key.
pub(crate) type Changes = BTreeMap<Vec<u8>, Option<Record>>;

/// A value in sled. Each one begins with a number, which for an object is its revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) number: u64,
    pub(crate) payload: Bytes,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{0}")]
    Damaged(String),
}

/// The files of a log, opened read-only.
#[derive(Debug)]
pub(crate) struct LogFiles {
    dir: PathBuf,
    /// `None` if the file does not exist.
    log: Option<File>,
    len: u64,
}

impl Record {
    pub(crate) fn number(number: u64) -> Self {
        Self {
            number,
            payload: Bytes::new(),
        }
    }

    /// Copies the payload, so that the record does not keep its whole page in memory.
    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        let (number, payload) = value.split_first_chunk()?;
        Some(Self {
            number: u64::from_be_bytes(*number),
            payload: Bytes::copy_from_slice(payload),
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        [&self.number.to_be_bytes()[..], &self.payload].concat()
    }
}

impl LogFiles {
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        let log = if_found(File::open(dir.join(LOG_FILE)))?;
        let len = match &log {
            Some(file) => file.metadata()?.len(),
            None => 0,
        };

        Ok(Self {
            dir: dir.to_path_buf(),
            len,
            log,
        })
    }

    /// The valid segment headers, with their offsets in the file.
    pub(crate) fn segment_headers(&self) -> io::Result<Vec<(SegmentHeader, u64)>> {
        let mut headers = Vec::new();
        for offset in self.segment_offsets() {
            if offset + SEGMENT_HEADER_LEN as u64 <= self.len
                && let Some(header) = SegmentHeader::decode(&self.read(offset, SEGMENT_HEADER_LEN)?)
            {
                headers.push((header, offset));
            }
        }
        Ok(headers)
    }

    /// The files with page tables, oldest first. Incomplete ones are omitted.
    pub(crate) fn page_table_files(&self) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.starts_with("snap.") && !name.ends_with(".generating") {
                paths.push(self.dir.join(name));
            }
        }
        paths.sort();
        Ok(paths)
    }

    /// The content of a blob's file, or `None` if it does not exist.
    pub(crate) fn blob(&self, number: Lsn) -> io::Result<Option<Vec<u8>>> {
        if_found(fs::read(self.dir.join(BLOB_DIR).join(number.to_string())))
    }

    fn segment_offsets(&self) -> impl Iterator<Item = u64> + use<> {
        (0..self.len).step_by(SEGMENT_LEN)
    }

    /// Bytes beyond the end of the file are zero.
    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        let present = usize::try_from(self.len.saturating_sub(offset)).map_or(len, |left| left.min(len));
        if let Some(log) = &self.log {
            log.read_exact_at(&mut bytes[..present], offset)?;
        }
        Ok(bytes)
    }
}

pub(crate) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

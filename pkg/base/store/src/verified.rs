//! Reads and verifies a store without changing it.
//!
//! sled treats a torn log as one that ends there. So the number of the last acknowledged batch is stored
//! separately (`commit_marker`): a log that ends before it has lost data. sled also skips damaged segments
//! and missing blobs, which would bring back older objects. So each batch records a checksum of the revisions
//! of all objects ([`Head`]).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use nix::errno::Errno;

use crate::commit_marker;
use crate::directory::{Format, damaged, io};
use crate::error::OpenError;
use crate::key::CollectionSpec;
use crate::keyring::{self, DecryptError, Keyring};
use crate::layout::{Head, KEY_HEAD, KEY_LIMIT, RecordKey, Totals, associated_data};
use crate::log::page_table::PageTable;
use crate::log::{LogFiles, PageId, ReadError, Record, Records, tree};
use crate::settings::Settings;
use crate::value::Entry;

/// The content of a store that has every acknowledged write.
#[derive(Debug)]
pub(crate) struct Verified {
    pub(crate) records: Records,
    pub(crate) totals: Totals,
    /// The number of the last batch.
    pub(crate) batch: u64,
    pub(crate) page_count: PageId,
}

#[derive(Debug)]
pub(crate) struct LoadedState {
    /// The objects of each collection, in the order of the specs.
    pub(crate) entries: Vec<BTreeMap<Arc<str>, Entry>>,
    /// Objects to encrypt with the first key: the index of the collection, and the path.
    pub(crate) stale: Vec<(usize, Arc<str>)>,
    /// The revision of each collection's last durable change.
    pub(crate) last: Vec<u64>,
    /// Revisions up to this one may have been allocated.
    pub(crate) limit: u64,
}

impl Verified {
    pub(crate) fn read(dir: &Path, format: Format) -> Result<Self, OpenError> {
        let (records, page_count) = read_records(dir).map_err(|error| match error {
            ReadError::Io(source) if source.raw_os_error() != Some(Errno::EIO as i32) => io(dir, source),
            error => damaged(dir, error.to_string()),
        })?;

        let totals = Totals::of(&records);
        let batch = match records.get(KEY_HEAD).map(Head::decode) {
            None if format == Format::Complete => return Err(damaged(dir, "the header is missing")),
            None => Some(0),
            Some(Head { count, .. }) if count != totals.count => {
                return Err(damaged(dir, format!("{} of {count} objects found", totals.count)));
            }
            Some(head) if head.checksum.is_some_and(|checksum| checksum != totals.checksum) => {
                return Err(damaged(dir, "some objects are older than their last change"));
            }
            Some(head) => head.batch,
        };

        Ok(Self {
            records,
            totals,
            batch: commit_marker::verify(dir, batch)?,
            page_count,
        })
    }

    pub(crate) fn limit(&self) -> u64 {
        self.records.get(KEY_LIMIT).map_or(0, |limit| limit.number)
    }

    /// Moves the objects of the collections out of the records, and decrypts them.
    pub(crate) fn load(
        &mut self,
        dir: &Path,
        specs: &[CollectionSpec],
        keyring: Option<&Keyring>,
    ) -> Result<LoadedState, OpenError> {
        let mut loaded = LoadedState {
            entries: specs.iter().map(|_| BTreeMap::new()).collect(),
            stale: Vec::new(),
            last: vec![0; specs.len()],
            limit: self.limit(),
        };

        for (key, record) in std::mem::take(&mut self.records) {
            match RecordKey::parse(&key) {
                None => return Err(damaged(dir, format!("value of {}", key.escape_ascii()))),
                Some(RecordKey::Object { collection, path }) => {
                    if let Some(index) = index_of(specs, collection) {
                        let entry = decrypt(keyring, collection, path, &record).map_err(|error| {
                            decrypt_error(dir, keyring, format!("{collection} {path}"), error)
                        })?;
                        let path: Arc<str> = path.into();
                        if specs[index].encrypted && keyring.is_some_and(|k| !k.is_current(&record.payload)) {
                            loaded.stale.push((index, path.clone()));
                        }
                        loaded.entries[index].insert(path, entry);
                        continue;
                    }
                }

                Some(RecordKey::LastChange { collection }) => {
                    if let Some(index) = index_of(specs, collection) {
                        loaded.last[index] = record.number;
                    }
                }
                Some(RecordKey::Limit | RecordKey::Head) => {}
            }
            self.records.insert(key, record);
        }

        Ok(loaded)
    }
}

fn index_of(specs: &[CollectionSpec], collection: &str) -> Option<usize> {
    specs.iter().position(|spec| spec.name == collection)
}

fn read_records(dir: &Path) -> Result<(Records, PageId), ReadError> {
    if Settings::read(dir)? == Settings::Damaged {
        return Err(ReadError::Damaged("conf is unreadable".to_string()));
    }

    let files = LogFiles::open(dir)?;
    let table = PageTable::recover(&files)?;
    let records = tree::records(&files, &table)?;
    Ok((records, table.pages.len() as PageId))
}

pub(crate) fn decrypt(
    keyring: Option<&Keyring>,
    collection: &str,
    path: &str,
    record: &Record,
) -> Result<Entry, DecryptError> {
    let revision = record.number;
    let stored = &record.payload;
    let value = match keyring {
        _ if !keyring::is_sealed(stored) => stored.clone(),
        Some(keyring) => Bytes::from(keyring.unseal(&associated_data(collection, path, revision), stored)?),
        None => return Err(keyring::unknown_key(stored)),
    };
    Ok(Entry { revision, value })
}

fn decrypt_error(dir: &Path, keyring: Option<&Keyring>, what: String, error: DecryptError) -> OpenError {
    match error {
        DecryptError::Unknown(id) => OpenError::Key {
            path: dir.to_path_buf(),
            keys: keyring.map(|keyring| keyring.path().to_path_buf()),
            id,
            what,
        },
        DecryptError::Broken => damaged(dir, format!("{what} cannot be decrypted")),
    }
}

//! Snapshots of a whole store in one file.
//!
//! # The file
//! `svcnet-snapshot 1 REVISION OBJECTS` and a newline. For each object, the lengths of its collection's name
//! (2 bytes), its path (2 bytes) and its value (4 bytes), its revision (8 bytes), and the name, path and
//! value. At the end, the SHA-256 of everything before. Numbers are big endian. Values of encrypted
//! collections are encrypted as on the disk, so a snapshot is only useful with its key file.

use std::fs;
use std::io::{self, BufRead, Read as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use ring::digest::{self, SHA256, SHA256_OUTPUT_LEN};

use crate::directory::{self, Access};
use crate::disk::{self, REVISION_BLOCK};
use crate::error::OpenError;
use crate::key::CollectionSpec;
use crate::keyring::{DecryptError, Keyring};
use crate::layout::RecordKey;
use crate::log::Record;
use crate::state::State;
use crate::value::Entry;
use crate::verified::{self, Verified};

const MAGIC: &str = "svcnet-snapshot 1";
/// The first line has the magic and two numbers of up to 20 digits.
const HEAD_BYTES_MAX: u64 = 64;
/// The gap to the revisions of a restored store: more than any server allocates between a snapshot and its
/// restore.
pub(crate) const RESTORE_REVISION_GAP: u64 = 100 * REVISION_BLOCK;

/// The content of a snapshot or store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Contents {
    /// The last revision.
    pub revision: u64,
    /// The name, number of objects and total size in bytes of each collection that is not empty.
    pub collections: Vec<(String, u64, u64)>,
}

impl Contents {
    pub(crate) fn add(&mut self, collection: &str, bytes: usize) {
        match self.collections.iter_mut().find(|(name, ..)| name == collection) {
            Some((_, objects, total_bytes)) => {
                *objects += 1;
                *total_bytes += bytes as u64;
            }
            None => self.collections.push((collection.to_string(), 1, bytes as u64)),
        }
    }

    /// The number of objects.
    pub fn objects(&self) -> u64 {
        self.collections.iter().map(|(_, objects, _)| objects).sum()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    pub contents: Contents,
    /// The first revision of the restored store.
    pub revision: u64,
    /// The new path of the previous store.
    pub aside: Option<PathBuf>,
}

/// All durable objects, as parts of a file.
pub(crate) fn write(
    state: &State,
    specs: &[CollectionSpec],
    keyring: Option<&Keyring>,
) -> anyhow::Result<Vec<Bytes>> {
    let durable = specs.iter().zip(&state.tables).filter(|(spec, _)| !spec.volatile);
    let count = durable.clone().map(|(_, table)| table.entries.len()).sum();

    let mut parts = start_file(state.revision, count);
    for (spec, table) in durable {
        for (path, entry) in &table.entries {
            let value = disk::encode_value(keyring, spec, path, entry)?;
            append(&mut parts, &spec.name, path, entry.revision, value)?;
        }
    }
    Ok(append_checksum(parts))
}

/// A snapshot of objects that were read from the store in `dir`.
pub(crate) fn from_objects(
    dir: &Path,
    revision: u64,
    objects: Vec<Object>,
) -> Result<(Vec<Bytes>, Contents), OpenError> {
    let mut parts = start_file(revision, objects.len());
    let mut contents = Contents {
        revision,
        ..Contents::default()
    };

    for object in objects {
        contents.add(&object.collection, object.value.len());
        append(
            &mut parts,
            &object.collection,
            &object.path,
            object.revision,
            object.value,
        )
        .map_err(|error| directory::damaged(dir, error.to_string()))?;
    }
    Ok((append_checksum(parts), contents))
}

fn start_file(revision: u64, count: usize) -> Vec<Bytes> {
    let mut parts = Vec::with_capacity(2 * count + 2);
    parts.push(Bytes::from(format!("{MAGIC} {revision} {count}\n")));
    parts
}

fn append(
    parts: &mut Vec<Bytes>,
    collection: &str,
    path: &str,
    revision: u64,
    value: Bytes,
) -> anyhow::Result<()> {
    let collection_len = u16::try_from(collection.len());
    let path_len = u16::try_from(path.len());
    let value_len = u32::try_from(value.len());
    let (Ok(collection_len), Ok(path_len), Ok(value_len)) = (collection_len, path_len, value_len) else {
        bail!("{collection} {path} is too long for a snapshot");
    };

    let mut head = BytesMut::with_capacity(16 + collection.len() + path.len());
    head.put_u16(collection_len);
    head.put_u16(path_len);
    head.put_u32(value_len);
    head.put_u64(revision);
    head.put_slice(collection.as_bytes());
    head.put_slice(path.as_bytes());
    parts.extend([head.freeze(), value]);
    Ok(())
}

fn append_checksum(mut parts: Vec<Bytes>) -> Vec<Bytes> {
    let mut digest = digest::Context::new(&SHA256);
    for part in &parts {
        digest.update(part);
    }
    parts.push(Bytes::copy_from_slice(digest.finish().as_ref()));
    parts
}

/// Whether the bytes are a complete snapshot.
pub fn is_snapshot(bytes: &[u8]) -> bool {
    bytes.starts_with(MAGIC.as_bytes()) && verify_checksum(bytes).is_some()
}

/// Returns the content before the checksum, or `None` if the checksum is wrong.
fn verify_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let text_len = bytes.len().checked_sub(SHA256_OUTPUT_LEN)?;
    let (text, digest) = bytes.split_at(text_len);
    (ring::digest::digest(&SHA256, text).as_ref() == digest).then_some(text)
}

pub(crate) struct Object {
    pub(crate) collection: String,
    pub(crate) path: String,
    pub(crate) revision: u64,
    /// The value as stored on disk.
    pub(crate) value: Bytes,
}

impl Object {
    pub(crate) fn new(collection: &str, path: &str, record: &Record) -> Self {
        Self {
            collection: collection.to_string(),
            path: path.to_string(),
            revision: record.number,
            value: record.payload.clone(),
        }
    }
}

/// The revision and the objects of a snapshot.
pub(crate) fn read(path: &Path) -> anyhow::Result<(u64, Vec<Object>)> {
    decode(&read_snapshot(path)?).with_context(|| corrupted(path))
}

/// Reads a file, which must be a complete snapshot.
pub fn read_snapshot(path: &Path) -> anyhow::Result<Bytes> {
    let shown = path.display();
    let bytes = fs::read(path).with_context(|| format!("cannot read the snapshot {shown}"))?;
    ensure!(
        bytes.starts_with(MAGIC.as_bytes()),
        "{shown} is not a store snapshot; `svcnet store snapshot FILE` creates one"
    );

    verify_checksum(&bytes).with_context(|| corrupted(path))?;
    Ok(bytes.into())
}

/// Decrypts each object of a complete snapshot. `validate` returns the problem of an invalid object.
pub fn check_snapshot(
    snapshot: &Bytes,
    keyring: Option<&Keyring>,
    validate: fn(&str, &str, &Entry) -> Result<(), String>,
) -> anyhow::Result<()> {
    let (_, objects) = decode(snapshot).context("the snapshot is corrupted")?;
    for object in objects {
        let Object { collection, path, .. } = &object;
        let record = Record {
            number: object.revision,
            payload: object.value.clone(),
        };

        let checked = match verified::decrypt(keyring, collection, path, &record) {
            Ok(entry) => validate(collection, path, &entry),
            Err(DecryptError::Broken) => Err("it cannot be decrypted".to_string()),
            Err(DecryptError::Unknown(id)) => bail!(
                "{collection} {path} is encrypted with a key (fingerprint {id}) that is not in {}: append its \
                 line from a backup of that file",
                keyring
                    .map_or(Path::new("DATA-DIR/encryption.key"), Keyring::path)
                    .display()
            ),
        };
        if let Err(why) = checked {
            bail!("{collection} {path} is damaged: {why}");
        }
    }
    Ok(())
}

/// Returns the revision of a snapshot and the stored value of one object, or `None` if the file is no snapshot
/// or lacks the object. It reads no further than that object, and so does not verify the checksum.
pub fn find_in_snapshot(
    file: &mut dyn BufRead,
    collection: &str,
    path: &str,
) -> io::Result<Option<(u64, Vec<u8>)>> {
    let mut line = Vec::new();
    (&mut *file).take(HEAD_BYTES_MAX).read_until(b'\n', &mut line)?;
    let Some((revision, count)) = parse_head(&line) else {
        return Ok(None);
    };

    for _ in 0..count {
        let mut head = [0_u8; 16];
        file.read_exact(&mut head)?;
        let mut lengths = head.as_slice();
        let collection_len = usize::from(lengths.get_u16());
        let mut names = vec![0; collection_len + usize::from(lengths.get_u16())];
        file.read_exact(&mut names)?;

        let mut value = (&mut *file).take(lengths.get_u32().into());
        if names.split_at(collection_len) == (collection.as_bytes(), path.as_bytes()) {
            let mut found = Vec::new();
            value.read_to_end(&mut found)?;
            return Ok(Some((revision, found)));
        }
        io::copy(&mut value, &mut io::sink())?;
    }
    Ok(None)
}

fn corrupted(path: &Path) -> String {
    let path = path.display();
    format!("the snapshot {path} is truncated or corrupted (wrong checksum); nothing was restored")
}

/// Parses a snapshot whose checksum has been verified.
fn decode(snapshot: &Bytes) -> Option<(u64, Vec<Object>)> {
    let bytes = snapshot.slice(..snapshot.len().checked_sub(SHA256_OUTPUT_LEN)?);
    let end = bytes.iter().position(|b| *b == b'\n')?;
    let (revision, count) = parse_head(&bytes[..end])?;

    let mut rest = bytes.slice(end + 1..);
    let mut objects = Vec::new();
    while !rest.is_empty() {
        objects.push(take_object(&mut rest)?);
    }

    (objects.len() == count).then_some((revision, objects))
}

/// Returns the revision and the number of objects.
fn parse_head(line: &[u8]) -> Option<(u64, usize)> {
    let head = std::str::from_utf8(line).ok()?.strip_prefix(MAGIC)?;
    let (revision, count) = head.trim().split_once(' ')?;
    Some((revision.parse().ok()?, count.parse().ok()?))
}

/// Removes the first object from the bytes.
fn take_object(bytes: &mut Bytes) -> Option<Object> {
    let collection_len = usize::from(bytes.try_get_u16().ok()?);
    let path_len = usize::from(bytes.try_get_u16().ok()?);
    let value_len = bytes.try_get_u32().ok()? as usize;
    let revision = bytes.try_get_u64().ok()?;
    if bytes.len() < collection_len + path_len + value_len {
        return None;
    }

    Some(Object {
        collection: String::from_utf8(bytes.split_to(collection_len).to_vec()).ok()?,
        path: String::from_utf8(bytes.split_to(path_len).to_vec()).ok()?,
        revision,
        value: bytes.split_to(value_len),
    })
}

fn read_stopped(dir: &Path) -> Result<Verified, OpenError> {
    let _lock = directory::lock_for_reading(dir)?;
    let format = directory::format(dir)?;
    directory::drop_cache(dir, Access::Read)?;
    Verified::read(dir, format)
}

/// All durable objects of a store that no server uses, as parts of a file for [`restore`](crate::restore()).
/// The store stays unchanged.
pub fn snapshot_stopped(dir: &Path, specs: &[CollectionSpec]) -> Result<Vec<Bytes>, OpenError> {
    let verified = read_stopped(dir)?;
    let mut objects = Vec::new();
    for (key, record) in &verified.records {
        if let Some(RecordKey::Object { collection, path }) = RecordKey::parse(key)
            && !specs.iter().any(|spec| spec.volatile && spec.name == collection)
        {
            objects.push(Object::new(collection, path, record));
        }
    }
    let (parts, _) = from_objects(dir, verified.limit(), objects)?;
    Ok(parts)
}

/// Reads all data in the directory of a store, as a server would at startup, without changing it.
/// `validate` returns the problem of an invalid object.
#[expect(clippy::needless_pass_by_value, reason = "a published signature")]
pub fn check(
    dir: &Path,
    specs: &[CollectionSpec],
    keyring: Option<Keyring>,
    mut validate: impl FnMut(&str, &str, &Entry) -> Result<(), String>,
) -> Result<Contents, OpenError> {
    let loaded = read_stopped(dir)?.load(dir, specs, keyring.as_ref())?;
    let mut contents = Contents {
        revision: loaded.limit,
        ..Contents::default()
    };
    for (spec, entries) in specs.iter().zip(&loaded.entries) {
        for (path, entry) in entries {
            validate(&spec.name, path, entry).map_err(|why| OpenError::Damaged {
                path: dir.to_path_buf(),
                why: format!("{} {path}: {why}", spec.name),
            })?;
            contents.add(&spec.name, entry.value.len());
        }
    }

    Ok(contents)
}

pub(crate) fn contents(state: &State, specs: &[CollectionSpec]) -> Contents {
    let mut contents = Contents {
        revision: state.revision,
        ..Contents::default()
    };
    for (spec, table) in specs.iter().zip(&state.tables) {
        for entry in table.entries.values() {
            contents.add(&spec.name, entry.value.len());
        }
    }
    contents
}

//! Restores a snapshot to an etcd.
//!
//! The objects are written in many transactions. Meanwhile, a marker key prevents servers from opening
//! the incomplete store. Objects get new revisions, far above those of the snapshot and of the previous store
//! ([`revisions`](super::revisions)). So clients with an older revision are behind the history of all
//! servers, and list again.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;

use super::channel::{CallError, Channel};
use super::codec::{Codec, DecodeError};
use super::config::EtcdConfig;
use super::maintenance::LEASE_TTL_SECS;
use super::revisions::{self, Revisions};
use super::wire::{
    DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
    TxnRequest, TxnResponse,
};
use super::{open_error, values};
use crate::disk;
use crate::error::OpenError;
use crate::key::{self, Collection, CollectionSpec, Key};
use crate::keyring::{self, Keyring};
use crate::snapshot::{self, Contents, Object, Restored};
use crate::value::{Entry, Template};

/// The name of the marker key, which is one of the values that servers share.
const MARKER_KEY: &str = "restoring";
/// Limits of one transaction: below etcd's defaults of 128 operations (`--max-txn-ops`) and 1.5 MiB
/// (`--max-request-bytes`), except for a single larger object.
const OPERATIONS_MAX: usize = 100;
const BYTES_MAX: usize = 1 << 20;
const PAGE_SIZE: i64 = 1000;

/// Whether a restore is running or was interrupted.
pub(super) async fn is_in_progress(channel: &Channel, codec: &Codec) -> Result<bool, CallError> {
    let response = values::read_value(channel, codec, MARKER_KEY).await?;
    Ok(!response.kvs.is_empty())
}

/// Writes the objects of a snapshot to an etcd. `template` removes the revision from the bytes of an object.
/// Existing objects are refused, or deleted with `force`. Fails while a server runs on this etcd.
pub async fn restore_etcd(
    snapshot: &Path,
    config: &EtcdConfig,
    specs: &[CollectionSpec],
    keyring: Option<Keyring>,
    force: bool,
    template: impl Fn(&[u8]) -> Option<Template>,
) -> anyhow::Result<Restored> {
    let (last, objects) = snapshot::read(snapshot)?;
    let keyring = keyring.map(Arc::new);
    let codec = Codec::new(&config.prefix, specs, keyring.clone());

    let mut contents = Contents::default();
    let mut puts = Vec::with_capacity(objects.len());
    for object in &objects {
        let put = put_request(object, specs, keyring.as_deref(), &codec, &template)?;
        contents.add(&object.collection, put.value.len());
        puts.push(put);
    }

    let channel = Channel::new(config).map_err(OpenError::from)?;
    let (existing, header) = read_objects(&channel, &codec, true).await.map_err(open_error)?;
    require_no_servers(&existing)?;
    ensure!(
        force || existing.is_empty(),
        "etcd already contains a store ({}): --force replaces it with the snapshot",
        codec.prefix()
    );

    let etcd_revision = Revisions::default().of_header(header);
    let before = Revisions::of(&channel, &codec).await.map_err(open_error)?;
    let codec =
        codec.with_revisions(before.advanced_to(last + snapshot::RESTORE_REVISION_GAP, etcd_revision));
    contents.revision = replace_objects(&channel, &codec, puts)
        .await
        .map_err(open_error)?;
    Ok(Restored {
        revision: contents.revision,
        contents,
        aside: None,
    })
}

/// Fails if there is the leased record of a running server, whose objects would vanish.
fn require_no_servers(stored: &[KeyValue]) -> anyhow::Result<()> {
    ensure!(
        stored.iter().all(|kv| kv.lease == 0),
        "servers are running on this etcd: stop all of them first (the record of a killed server expires \
         after {LEASE_TTL_SECS} seconds)"
    );
    Ok(())
}

/// A snapshot of an etcd that no server uses, even if a server could not open it. It omits only the values that
/// are damaged or that `validate` rejects. Returns `None` if no object remains.
pub async fn salvage_etcd(
    config: &EtcdConfig,
    specs: &[CollectionSpec],
    keyring: Option<Keyring>,
    validate: fn(&str, &str, &Entry) -> Result<(), String>,
) -> anyhow::Result<Option<Vec<Bytes>>> {
    let keyring = keyring.map(Arc::new);
    let codec = Codec::new(&config.prefix, specs, keyring.clone());
    let channel = Channel::new(config).map_err(OpenError::from)?;
    let revisions = Revisions::of(&channel, &codec).await.map_err(open_error)?;
    let (stored, header) = read_objects(&channel, &codec, false).await.map_err(open_error)?;
    require_no_servers(&stored)?;

    let mut objects = Vec::new();
    for kv in stored {
        let Some((collection, path)) = codec.parse_key(&kv.key) else {
            continue;
        };
        let spec = &specs[usize::from(collection.0)];
        let revision = revisions.to_client(kv.mod_revision);
        let entry = match codec.decode(&kv.key, &kv.value, revision) {
            Ok(value) => Entry { revision, value },
            Err(DecodeError::Damaged(_)) => continue,
            Err(DecodeError::Key(id)) => bail!(
                "{} {path} is encrypted with a key (fingerprint {id}) that is not in DATA-DIR/encryption.key: \
                 run this on the server that ran last, or append the lines of its file",
                spec.name
            ),
        };

        if !spec.volatile && validate(&spec.name, path, &entry).is_ok() {
            objects.push(Object {
                collection: spec.name.clone(),
                path: path.to_string(),
                revision,
                value: disk::encode_value(keyring.as_deref(), spec, path, &entry)?,
            });
        }
    }

    if objects.is_empty() {
        return Ok(None);
    }
    let (parts, _) = snapshot::from_objects(Path::new(codec.prefix()), revisions.of_header(header), objects)?;
    Ok(Some(parts))
}

fn put_request(
    object: &Object,
    specs: &[CollectionSpec],
    keyring: Option<&Keyring>,
    codec: &Codec,
    template: impl Fn(&[u8]) -> Option<Template>,
) -> anyhow::Result<PutRequest> {
    let Object {
        collection,
        path,
        revision,
        value,
    } = object;
    let index = specs
        .iter()
        .position(|spec| spec.name == *collection)
        .and_then(|index| u16::try_from(index).ok())
        .with_context(|| {
            format!("the snapshot contains {collection}, which this version of svcnet does not support")
        })?;

    let plain = if keyring::is_sealed(value) {
        let keyring = keyring.ok_or_else(|| restore_error(object, "its encryption key is missing"))?;
        let associated_data = disk::associated_data(collection, path, *revision);
        keyring
            .unseal(&associated_data, value)
            .map_err(|why| restore_error(object, &format!("it cannot be decrypted: {why:?}")))?
    } else {
        value.to_vec()
    };
    let template = template(&plain).ok_or_else(|| restore_error(object, "it is damaged"))?;

    let (namespace, name) = key::split(path);
    let key = Key::new(Collection(index), namespace, name);
    Ok(PutRequest {
        value: codec
            .encode(&key, &template)
            .map_err(|error| restore_error(object, &error.to_string()))?,
        key: codec.key(&key),
        lease: 0,
    })
}

fn restore_error(object: &Object, why: &str) -> anyhow::Error {
    let Object { collection, path, .. } = object;
    anyhow!(
        "{collection} {path} of the snapshot cannot be restored: {why}; Secrets need DATA-DIR/encryption.key \
         of the server that created the snapshot"
    )
}

/// Returns all objects as they are stored, and the header of the last response.
async fn read_objects(
    channel: &Channel,
    codec: &Codec,
    keys_only: bool,
) -> Result<(Vec<KeyValue>, Option<ResponseHeader>), CallError> {
    let (mut key, range_end) = codec.objects();
    let mut stored: Vec<KeyValue> = Vec::new();
    loop {
        let request = RangeRequest {
            key,
            range_end: range_end.clone(),
            limit: PAGE_SIZE,
            keys_only,
            ..RangeRequest::default()
        };

        let response: RangeResponse = channel.call("/etcdserverpb.KV/Range", &request).await?;
        stored.extend(response.kvs);
        match stored.last() {
            Some(last) if response.more => key = [last.key.as_ref(), &[0]].concat().into(),
            _ => return Ok((stored, response.header)),
        }
    }
}

/// Replaces all objects. Returns the new revision.
async fn replace_objects(channel: &Channel, codec: &Codec, puts: Vec<PutRequest>) -> Result<u64, CallError> {
    let marker = codec.value_key(MARKER_KEY);
    let (key, range_end) = codec.objects();

    let set_marker = RequestOp::put(PutRequest {
        key: marker.clone(),
        value: Bytes::from_static(b"1"),
        lease: 0,
    });
    let set_offset = RequestOp::put(PutRequest {
        key: codec.value_key(revisions::OFFSET_KEY),
        value: codec.revisions.encode().into(),
        lease: 0,
    });
    let delete_objects = RequestOp::delete(DeleteRangeRequest { key, range_end });
    commit(channel, vec![set_marker, set_offset, delete_objects]).await?;

    let mut batch = Vec::new();
    let mut bytes = 0;
    for put in puts {
        if batch.len() == OPERATIONS_MAX || bytes + put.value.len() > BYTES_MAX {
            commit(channel, std::mem::take(&mut batch)).await?;
            bytes = 0;
        }
        bytes += put.value.len();
        batch.push(RequestOp::put(put));
    }
    commit(channel, batch).await?;

    let delete_marker = RequestOp::delete(DeleteRangeRequest {
        key: marker,
        ..DeleteRangeRequest::default()
    });
    let header = commit(channel, vec![delete_marker]).await?;
    Ok(codec.revisions.of_header(header))
}

async fn commit(channel: &Channel, operations: Vec<RequestOp>) -> Result<Option<ResponseHeader>, CallError> {
    let request = TxnRequest::unconditional(operations);
    let response: TxnResponse = channel.call("/etcdserverpb.KV/Txn", &request).await?;
    Ok(response.header)
}

//! Startup checks of a data directory, and offline tools for its store.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use svcnet_files::PRIVATE;
use svcnet_store::{
    Contents, Entry, EtcdConfig, Keyring, KeyringError, OpenError, Restored, Salvaged, unused_backup_path,
};

use crate::pki::{self, Authority};
use crate::registry::collection_specs;
use crate::{DEFAULT_CERTIFICATE_LIFETIME, Error, object, records};

/// Marks a store that was restored into a directory without a cluster. Its first start may create a CA.
const NEW_CA_MARKER: &str = "store/NEW-CA";

/// Reads the whole store of a data directory, as a server does at its start, and checks each object. Fails if
/// the store is missing, in use, damaged, or encrypted with a key that the directory lacks. Changes nothing.
pub fn check_store(data_dir: &Path) -> Result<Contents, Error> {
    let store = data_dir.join("store");
    let keyring = existing_keyring(data_dir)?;

    let mut checked = svcnet_store::check(&store, &collection_specs(), keyring, check_object);
    if let Err(OpenError::Key { keys, .. }) = &mut checked {
        *keys = Some(key_file(data_dir));
    }
    Ok(checked?)
}

/// A snapshot of a stopped server's store, as parts of a file. Changes nothing.
pub fn snapshot_store(data_dir: &Path) -> Result<Vec<Bytes>, OpenError> {
    svcnet_store::snapshot_stopped(&data_dir.join("store"), &collection_specs())
}

/// Reads the intact parts of a stopped server's store; see [`svcnet_store::salvage`]. Changes nothing.
pub fn salvage_store(data_dir: &Path) -> Result<Salvaged, Error> {
    let store = data_dir.join("store");
    let keyring = existing_keyring(data_dir)?;
    Ok(svcnet_store::salvage(
        &store,
        &collection_specs(),
        keyring.as_ref(),
        check_object,
    )?)
}

/// Checks that a server could start with a snapshot and the CA and keys of a data directory. Changes nothing.
pub fn check_restorable(snapshot: &Bytes, data_dir: &Path) -> anyhow::Result<()> {
    let pki = data_dir.join("pki");
    if !Authority::exists(&pki)? {
        return Err(pki::ca_file_error(&pki.join("ca.crt"), "is missing"));
    }
    svcnet_store::check_snapshot(snapshot, existing_keyring(data_dir)?.as_ref(), check_object)
}

fn check_snapshot_file(path: &Path, keyring: Option<&Keyring>) -> anyhow::Result<()> {
    let snapshot = svcnet_store::read_snapshot(path)?;
    svcnet_store::check_snapshot(&snapshot, keyring, check_object)
        .context("the snapshot was not restored, because no server could start with it")
}

/// Creates the store of a data directory from a snapshot; see [`svcnet_store::restore`]. An existing store is
/// replaced only with `force`, and only if the keys of the directory decrypt the snapshot.
pub fn restore_store(snapshot: &Path, data_dir: &Path, force: bool) -> anyhow::Result<Restored> {
    // An empty directory has nothing to lose. It gets its keys later, or its store is salvaged without them.
    let keyring = existing_keyring(data_dir)?;
    if keyring.is_some() || has_store(data_dir) {
        check_snapshot_file(snapshot, keyring.as_ref())?;
    }

    let marker = data_dir.join(NEW_CA_MARKER);
    let is_fresh = !data_dir.join("pki").exists() && (!has_store(data_dir) || marker.exists());
    let restored = svcnet_store::restore(snapshot, &data_dir.join("store"), &collection_specs(), force)?;

    if is_fresh {
        svcnet_files::replace(&marker, b"", PRIVATE)
            .with_context(|| format!("write {}", marker.display()))?;
    }
    Ok(restored)
}

/// Loads a snapshot into an etcd that no server uses; see [`svcnet_store::restore_etcd`]. Existing objects
/// are replaced only with `force`, and first saved to a snapshot in the data directory, which also has the
/// keys of the Secrets.
pub async fn restore_datastore(
    snapshot: &Path,
    datastore: &EtcdConfig,
    data_dir: &Path,
    force: bool,
) -> anyhow::Result<Restored> {
    let keyring = existing_keyring(data_dir)?;
    check_snapshot_file(snapshot, keyring.as_ref())?;

    let aside = if force {
        save_datastore(datastore, data_dir).await?
    } else {
        None
    };

    let specs = collection_specs();
    let restored =
        svcnet_store::restore_etcd(snapshot, datastore, &specs, keyring, force, records::template_of).await;
    let restored = match &aside {
        Some(path) => restored.with_context(|| {
            format!(
                "the restore failed; the previous objects are in the snapshot {}",
                path.display()
            )
        })?,
        None => restored?,
    };
    Ok(Restored { aside, ..restored })
}

/// Saves the readable objects in an etcd to a snapshot. `None` if it has none.
async fn save_datastore(datastore: &EtcdConfig, data_dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    let keyring = existing_keyring(data_dir)?;
    let salvaged = svcnet_store::salvage_etcd(datastore, &collection_specs(), keyring, check_object)
        .await
        .context("cannot back up the objects in etcd before replacing them")?;
    let Some(chunks) = salvaged else {
        return Ok(None);
    };

    let path = unused_backup_path(&data_dir.join("store"));
    svcnet_files::replace(&path, &chunks.concat(), PRIVATE)
        .with_context(|| format!("cannot back up the objects in etcd to {}", path.display()))?;
    Ok(Some(path))
}

/// Creates a CA in place of one that is lost or damaged. Returns the backup path of the old directory `pki`.
pub fn replace_lost_ca(data_dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    let dir = data_dir.join("pki");
    if !has_store(data_dir) && !dir.exists() {
        bail!(
            "{} is not the data directory of a server (--data-dir)",
            data_dir.display()
        );
    }

    if Authority::exists(&dir).is_ok_and(|exists| exists) {
        bail!(
            "the CA in {} is intact, and was not replaced; --force replaces it anyway",
            dir.display()
        );
    }
    if let Err(locked @ Error::Store(OpenError::Locked { .. })) = check_store(data_dir) {
        return Err(locked.into());
    }

    let backup_path = if dir.exists() {
        let backup_path = unused_backup_path(&dir);
        fs::rename(&dir, &backup_path).with_context(|| format!("cannot rename {}", dir.display()))?;
        Some(backup_path)
    } else {
        None
    };

    Authority::open(&dir, DEFAULT_CERTIFICATE_LIFETIME)?;
    Ok(backup_path)
}

/// Rejects a data directory with a local store if part of the cluster's data is missing. Changes nothing.
pub(crate) fn check_complete(data_dir: &Path) -> Result<(), Error> {
    // The server's own certificate is created after the store.
    if !has_store(data_dir) && data_dir.join("pki/serving.crt").exists() {
        return Err(Error::Other(anyhow!(
            "this server has run before, and {} is missing. Is its disk mounted, or is --datastore-endpoint \
             not set? Restore a snapshot with `svcnet store restore`, or delete the server's data to begin a \
             new cluster",
            data_dir.join("store").display()
        )));
    }
    check_ca(data_dir)?;

    // A new key does no harm if no object is encrypted, but must not be created for a store that is then
    // refused.
    if has_store(data_dir) && existing_keyring(data_dir)?.is_none() {
        check_store(data_dir)?;
    }
    Ok(())
}

/// Refuses a directory in which a new CA would replace one that nodes and tokens depend on.
fn check_ca(data_dir: &Path) -> anyhow::Result<()> {
    let dir = data_dir.join("pki");
    if Authority::exists(&dir)? || !has_store(data_dir) || data_dir.join(NEW_CA_MARKER).exists() {
        return Ok(());
    }
    match check_store(data_dir) {
        // The first start was interrupted.
        Ok(contents) if contents.objects() == 0 => Ok(()),
        Err(locked @ Error::Store(OpenError::Locked { .. })) => Err(locked.into()),
        _ => Err(pki::ca_file_error(
            &dir.join("ca.crt"),
            "is missing, but the data directory contains a cluster",
        )),
    }
}

/// Removes the marker that allows a new CA, so that the store requires the CA in its directory from now on.
pub(crate) fn bind_to_ca(data_dir: &Path) -> anyhow::Result<()> {
    let marker = data_dir.join(NEW_CA_MARKER);
    if marker.exists() {
        svcnet_files::remove(&marker).with_context(|| format!("remove {}", marker.display()))?;
    }
    Ok(())
}

fn check_object(_collection: &str, path: &str, entry: &Entry) -> Result<(), String> {
    let object = object::parse(entry).map_err(|e| e.message)?;
    let (namespace, name) = path.split_once('/').unwrap_or(("", path));
    // The path of a custom resource starts with `PLURAL.GROUP:` (`registry::place`).
    let namespace = namespace.rsplit(':').next().unwrap_or(namespace);

    // Only objects contain their name; records do not.
    for (field, expected) in [("name", name), ("namespace", namespace)] {
        match object["metadata"][field].as_str() {
            Some(found) if found != expected && !expected.is_empty() => {
                return Err(format!("its {field} is {found:?}"));
            }
            _ => {}
        }
    }
    Ok(())
}

fn has_store(data_dir: &Path) -> bool {
    ["store/FORMAT", "store/db"]
        .iter()
        .any(|file| data_dir.join(file).exists())
}

fn key_file(data_dir: &Path) -> PathBuf {
    data_dir.join("encryption.key")
}

pub(crate) fn existing_keyring(data_dir: &Path) -> Result<Option<Keyring>, KeyringError> {
    let keys = key_file(data_dir);
    if !keys.exists() {
        return Ok(None);
    }
    Keyring::open_or_create(&keys).map(Some)
}

//! The API server's part in a managed etcd: its routes, and moving the objects into a new one.

use std::fmt;
use std::path::Path;

use anyhow::{Context as _, ensure};
use futures::future::BoxFuture;
use sha2::{Digest as _, Sha256};
use svcnet_store::{CollectionSpec, Contents, EtcdConfig, Store};

use crate::DEFAULT_CERTIFICATE_LIFETIME;
use crate::auth::{TOKEN_COLLECTION, TokenCheck, Tokens, User};
use crate::data_dir::{existing_keyring, restore_datastore};
use crate::pki::{Authority, ClusterKeys, hex};
use crate::records::Records;
use crate::registry::collection_specs;

/// The user of the [`peer_token`], which only the route of [`EtcdRoute::PeerStatus`] accepts.
const PEER_USER: &str = "system:svcnet:server";
const LEASES: &str = "leases.coordination.k8s.io";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum EtcdRoute {
    /// `/svcnet/v1/etcd`, for administrators.
    Report,
    /// `/svcnet/v1/etcd/join`, for holders of the servers' token.
    Invitation,
    /// `/svcnet/v1/etcd/standing`, for all authenticated callers.
    PeerStatus,
}

type Responder = Box<dyn Fn(EtcdRoute) -> BoxFuture<'static, String> + Send + Sync>;

pub(crate) struct Routes {
    respond: Responder,
    /// Only the hash is compared, so the time of a comparison reveals nothing about the token.
    peer_token_sha256: [u8; 32],
}

impl Routes {
    pub(crate) fn new(authority: &Authority, respond: Responder) -> Self {
        Self {
            respond,
            peer_token_sha256: Sha256::digest(token_of(authority)).into(),
        }
    }

    pub(crate) async fn respond(&self, route: EtcdRoute) -> String {
        (self.respond)(route).await
    }

    pub(crate) fn is_peer_token(&self, token: &str) -> bool {
        Sha256::digest(token)[..] == self.peer_token_sha256
    }
}

impl fmt::Debug for Routes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Routes")
    }
}

/// The caller that has presented the [`peer_token`].
pub(crate) fn peer() -> TokenCheck {
    TokenCheck::Valid(Box::new(User::new(PEER_USER, Vec::new())))
}

/// The token with which a server asks the others whether it is still a member. It is derived from the CA's
/// key, so it works after any absence, unlike certificates and the servers' token. `None` without a usable
/// CA.
pub fn peer_token(data_dir: &Path) -> Option<String> {
    let dir = data_dir.join("pki");
    if !Authority::exists(&dir).ok()? {
        return None;
    }

    let authority = Authority::open(&dir, DEFAULT_CERTIFICATE_LIFETIME).ok()?;
    Some(token_of(&authority))
}

fn token_of(authority: &Authority) -> String {
    let secret = hex(&authority.derived_secret("etcd peers"));
    format!("K10{}::peer:{secret}", authority.sha256_hex())
}

/// A snapshot of a stopped server's embedded store, including its durable Leases. Changes nothing.
pub fn export_store(data_dir: &Path) -> anyhow::Result<Vec<u8>> {
    let chunks = svcnet_store::snapshot_stopped(&data_dir.join("store"), &specs_with_leases())?;
    Ok(chunks.concat())
}

/// A snapshot of an etcd, including its Leases. Changes nothing.
pub async fn export_datastore(datastore: &EtcdConfig, data_dir: &Path) -> anyhow::Result<Vec<u8>> {
    let store = open(datastore, data_dir).await?;
    let chunks = store.take_snapshot();
    store.close().await;
    Ok(chunks?.concat())
}

/// Reads all objects of an etcd, as a server does at its start. Changes nothing.
pub async fn check_datastore(datastore: &EtcdConfig, data_dir: &Path) -> anyhow::Result<Contents> {
    let store = open(datastore, data_dir).await?;
    store.close().await;
    Ok(store.contents())
}

/// Updates the token and the keys in the data directory from an etcd: another server may have rotated them.
pub async fn recover_token(datastore: &EtcdConfig, data_dir: &Path) -> anyhow::Result<()> {
    ClusterKeys::join(datastore, data_dir, None).await.map(drop)
}

/// Fills an empty etcd with a snapshot and the keys of the data directory, and reads it back as a server
/// would. `token` replaces the servers' token. Returns the number of objects.
pub async fn import_datastore(
    snapshot: &Path,
    datastore: &EtcdConfig,
    data_dir: &Path,
    token: Option<&str>,
) -> anyhow::Result<u64> {
    let restored = restore_datastore(snapshot, datastore, data_dir, false).await?;
    ClusterKeys::join(datastore, data_dir, token).await?;

    let store = open(datastore, data_dir).await?;
    let found = store.contents().objects();
    let unshared = Tokens::unshare(&Records::new(&store, TOKEN_COLLECTION)).await;
    store.close().await;
    unshared.context("cannot write to the new etcd")?;

    let expected = restored.contents.objects();
    ensure!(
        found == expected,
        "etcd has {found} objects instead of {expected}"
    );
    Ok(found)
}

async fn open(datastore: &EtcdConfig, data_dir: &Path) -> anyhow::Result<Store> {
    let keyring = existing_keyring(data_dir)?;
    let store = Store::open_etcd(datastore, &specs_with_leases(), keyring).await?;
    Ok(store)
}

/// Snapshots omit volatile collections. A cluster that only moves keeps its Leases, so that the holders of
/// leader elections stay the same.
fn specs_with_leases() -> Vec<CollectionSpec> {
    let mut specs = collection_specs();
    for spec in specs.iter_mut().filter(|spec| spec.name == LEASES) {
        spec.volatile = false;
    }
    specs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_leases_are_added_to_a_snapshot() {
        let specs = specs_with_leases();
        let changed: Vec<_> = collection_specs()
            .into_iter()
            .zip(&specs)
            .filter(|(before, after)| before.volatile != after.volatile)
            .map(|(before, _)| before.name)
            .collect();
        assert_eq!(changed, [LEASES]);
    }

    #[test]
    fn a_peer_token_needs_the_key_of_the_ca() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(peer_token(dir.path()), None);
        assert!(!dir.path().join("pki").exists());

        let authority = Authority::open(&dir.path().join("pki"), DEFAULT_CERTIFICATE_LIFETIME).unwrap();
        let routes = Routes::new(&authority, Box::new(|_| Box::pin(async { String::new() })));
        assert!(routes.is_peer_token(&peer_token(dir.path()).unwrap()));
        assert!(!routes.is_peer_token(&format!("K10{}::peer:", authority.sha256_hex())));
    }
}

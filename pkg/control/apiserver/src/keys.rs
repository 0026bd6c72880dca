//! Follows the keys that the servers of an etcd share, and replaces the keys of a stopped cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use svcnet_runtime::backoff::Backoff;
use svcnet_store::{EtcdConfig, KeySource as _, Keyring, Store, unused_backup_path};
use tokio::time::sleep;

use crate::DEFAULT_CERTIFICATE_LIFETIME;
use crate::data_dir::check_store;
use crate::managed_etcd::check_datastore;
use crate::pki::{Authority, ClusterKeys, Token};
use crate::records::Records;
use crate::registry::{collection_specs, servers};
use crate::server::Server;

/// The number of Secrets that may delay a start. The others are re-encrypted while the server runs.
const OBJECTS_AT_START_MAX: usize = 100;
const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(5);

/// Completes the rotation of a small cluster before its server is ready, as with the embedded store.
pub(crate) async fn start(server: &Server) {
    if let Some(cluster) = server.tokens.cluster_keys() {
        // `run` tries again, and reports a failure.
        _ = rotate(server, cluster, OBJECTS_AT_START_MAX).await;
        _ = cluster.update_files().await;
    }
}

pub(crate) async fn run(server: Arc<Server>) {
    if let Some(cluster) = server.tokens.cluster_keys() {
        server
            .shutdown
            .run_until_cancelled(follow(&server, cluster))
            .await;
    }
}

async fn follow(server: &Server, cluster: &ClusterKeys) {
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
    loop {
        match reconcile(server, cluster).await {
            Ok(true) => {
                if backoff.reset() {
                    tracing::info!("the cluster's keys are up to date");
                }
                server.registry.store.keys_changed().await;
            }
            Ok(false) => sleep(backoff.next_jittered_delay()).await,
            Err(error) => {
                let what = "cannot update the cluster's keys, retrying";
                sleep(backoff.failed(what, &format!("{error:#}"))).await;
            }
        }
    }
}

/// Returns whether nothing remains to be done.
async fn reconcile(server: &Server, cluster: &ClusterKeys) -> anyhow::Result<bool> {
    // A key is saved before this server's snapshots need it, but a full disk does not hold up the rest.
    let saved = cluster.update_files().await;
    server.registry.store.reload_keys().await?;
    server.tokens.share().await?;

    let rotated = rotate(server, cluster, usize::MAX).await;
    saved.and(rotated)
}

async fn rotate(server: &Server, cluster: &ClusterKeys, objects_max: usize) -> anyhow::Result<bool> {
    let keys = cluster.fetch().await?;
    if !keys.has_several_keys() {
        return Ok(true);
    }

    let store = &server.registry.store;
    store.sync().await?;
    let outdated = server.registry.servers.with_fixed_keys();
    if !outdated.is_empty() && !keys.is_rotating() && store.reencrypt(0).await? {
        return Ok(true);
    }
    ensure!(
        outdated.is_empty(),
        "the rotation of the encryption key waits for servers of an earlier release, which could not read \
         the Secrets: run `svcnet upgrade` on {}",
        outdated.join(", ")
    );
    cluster.continue_rotation(store, objects_max).await
}

/// Replaces the CA, the server token and the encryption key of a cluster whose servers are stopped. Returns
/// the backup path of the old directory `pki`.
pub async fn replace_keys(
    datastore: Option<&EtcdConfig>,
    data_dir: &Path,
) -> anyhow::Result<Option<PathBuf>> {
    let Some(datastore) = datastore else {
        return replace_embedded_keys(data_dir);
    };

    let mut specs = collection_specs();
    specs.retain(|spec| spec.name == servers::COLLECTION);
    let store = Store::open_etcd(datastore, &specs, None).await?;
    store.close().await;
    ensure!(
        Records::new(&store, servers::COLLECTION).all().is_empty(),
        "servers are running on this etcd: run `systemctl stop svcnet-server` on all of them first (the \
         record of a killed server expires within seconds)"
    );

    let check_local_keys = async { check_datastore(datastore, data_dir).await.map(drop) };
    ClusterKeys::replace_all(datastore, data_dir, check_local_keys).await
}

fn replace_embedded_keys(data_dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    check_store(data_dir)?;

    let key_path = data_dir.join("encryption.key");
    if let Some(mut keys) = Keyring::read_file(&key_path)? {
        keys.generate_next()?;
        keys.promote_next();
        svcnet_files::rewrite(&key_path, keys.text().as_bytes(), None)
            .with_context(|| format!("cannot write {}", key_path.display()))?;
    }
    Token::revoke_stored(&data_dir.join("token"))?;

    let pki = data_dir.join("pki");
    let aside = unused_backup_path(&pki);
    let renamed = svcnet_files::if_found(svcnet_files::rename(&pki, &aside))
        .with_context(|| format!("cannot rename {}", pki.display()))?;
    Authority::open(&pki, DEFAULT_CERTIFICATE_LIFETIME)?;
    Ok(renamed.map(|()| aside))
}

//! Gets a snapshot of a server's objects, whether the server is running or not.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kube::client::Body;
use svcnet_apiserver::{OpenError, export_datastore, is_snapshot, snapshot_store};
use svcnet_runtime::{connect, kubeconfig};

use crate::collect::Host;

const PATH: &str = "/svcnet/v1/store/snapshot";
const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn take(host: &Host) -> anyhow::Result<Vec<u8>> {
    if let Some(etcd) = svcnet_etcd::datastore(&host.data_dir).await? {
        return export_datastore(&etcd, &host.data_dir)
            .await
            .context("get the objects from etcd");
    }
    if host.uses_etcd {
        return query(host)
            .await
            .context("get the objects from the server, which must be running if it uses etcd");
    }

    match snapshot_store(&host.data_dir) {
        Err(OpenError::Locked { .. }) => query(host)
            .await
            .context("get the objects from the running server"),
        chunks => Ok(chunks?.concat()),
    }
}

async fn query(host: &Host) -> anyhow::Result<Vec<u8>> {
    require_same_cluster(host)?;
    let client = connect::client(&host.kubeconfig).await?;
    let request = http::Request::get(PATH).body(Body::empty())?;

    let exchange = async {
        let (head, body) = client.send(request).await?.into_parts();
        let bytes = body.collect_bytes().await?;
        anyhow::Ok((head.status, bytes))
    };
    let (status, bytes) = tokio::time::timeout(TIMEOUT, exchange)
        .await
        .with_context(|| format!("no response within {TIMEOUT:?}"))??;

    ensure!(
        status.is_success(),
        "it refused: {}",
        String::from_utf8_lossy(&bytes).trim()
    );
    ensure!(is_snapshot(&bytes), "the connection was interrupted; try again");
    Ok(bytes.into())
}

/// Checks that the kubeconfig belongs to this server. A backup with the objects of one cluster and the keys
/// of another could not be restored.
fn require_same_cluster(host: &Host) -> anyhow::Result<()> {
    let path = host.data_dir.join("pki/ca.crt");
    let ca_pem = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
    let clusters = kubeconfig::read(&host.kubeconfig)?.clusters;

    let is_trusted = clusters
        .into_iter()
        .filter_map(|named| named.cluster?.certificate_authority_data)
        .filter_map(|data| STANDARD.decode(data).ok())
        .any(|pem| pem.trim_ascii() == ca_pem.trim_ascii());
    ensure!(
        is_trusted,
        "{} is not the kubeconfig of the server in {}: pass that with --kubeconfig-out",
        host.kubeconfig.display(),
        host.data_dir.display()
    );

    Ok(())
}

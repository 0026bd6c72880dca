//! Reads the reclaim policies and the cluster's identity from the cluster itself. A node's own record of a
//! policy may be outdated, and users set Retain just before they uninstall.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kube::api::GetParams;
use kube::core::Request;
use svcnet_model::read::volume::Volume;
use svcnet_node::volumes::{Inventory, Stored, location};
use svcnet_runtime::{WholeObject, connect};
use tokio::time::timeout;

use super::name_of;
use crate::kubelet::block_on;
use crate::names;

const TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Default)]
pub(super) struct Cluster {
    /// The UID of the Namespace `kube-system`.
    pub(super) id: Option<String>,
    /// The policies that are known, by the volume's directory.
    pub(super) policies: BTreeMap<PathBuf, Policy>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Policy {
    Retain,
    /// The node's record agrees. The cluster alone may have been restored to a time before a Retain.
    Delete,
}

enum Source {
    Api(kube::Client),
    Snapshot(Vec<u8>),
}

impl Cluster {
    /// If neither the API nor the store can be read, nothing is known.
    pub(super) fn read(data_dir: &Path) -> anyhow::Result<Self> {
        let mut volumes = Inventory::read(data_dir)
            .map(|found| found.volumes)
            .unwrap_or_default();
        volumes.retain(|volume| volume.is_own);
        if volumes.is_empty() && !data_dir.join(names::SNAPSHOTS).try_exists()? {
            return Ok(Self::default());
        }

        block_on(async {
            if let Ok(api) = Source::api(data_dir).await
                && let Ok(cluster) = api.read(data_dir, &volumes).await
            {
                return cluster;
            }
            match Source::store(data_dir).await {
                Ok(store) => store.read(data_dir, &volumes).await.unwrap_or_default(),
                Err(_) => Self::default(),
            }
        })
    }

    /// Applies later policies, but deletes no further volume.
    pub(super) fn restrict_to(&mut self, later: &Self) {
        let mut policies = later.policies.clone();
        policies
            .retain(|path, policy| *policy == Policy::Retain || self.policies.get(path) == Some(&*policy));
        self.policies = policies;
    }
}

impl Source {
    async fn api(data_dir: &Path) -> anyhow::Result<Self> {
        // A server's own node may have been renamed, or be disabled.
        let client = match connect::client(&data_dir.join("controller/kubeconfig.yaml")).await {
            Ok(client) => client,
            Err(_) => connect::client(&data_dir.join("agent/kubeconfig.yaml")).await?,
        };
        Ok(Self::Api(client))
    }

    /// The objects of a stopped server.
    async fn store(data_dir: &Path) -> anyhow::Result<Self> {
        let snapshot = match timeout(TIMEOUT, svcnet_etcd::datastore(data_dir)).await?? {
            Some(etcd) => timeout(TIMEOUT, svcnet_apiserver::export_datastore(&etcd, data_dir)).await??,
            None => svcnet_apiserver::snapshot_store(data_dir)?.concat(),
        };
        Ok(Self::Snapshot(snapshot))
    }

    async fn read(&self, data_dir: &Path, volumes: &[Stored]) -> anyhow::Result<Cluster> {
        let namespace = self.get("namespaces", "kube-system").await?;
        let mut cluster = Cluster {
            id: namespace.and_then(|namespace| namespace.metadata.uid),
            policies: BTreeMap::new(),
        };

        for stored in volumes {
            let name = name_of(&stored.path).split('_').next().unwrap_or_default();
            let Some(object) = self.get("persistentvolumes", name).await? else {
                continue;
            };
            let volume = Volume::of(&object.metadata, &object.fields);
            let specified = PathBuf::from(volume.path.unwrap_or_default());

            if !volume.is_deleted_on_release {
                cluster.policies.insert(stored.path.clone(), Policy::Retain);
            } else if stored.is_disposable && location(data_dir, &specified) == stored.path {
                cluster.policies.insert(stored.path.clone(), Policy::Delete);
            }
        }
        Ok(cluster)
    }

    async fn get(&self, collection: &str, name: &str) -> anyhow::Result<Option<WholeObject>> {
        match self {
            Self::Api(client) => {
                let request =
                    Request::new(format!("/api/v1/{collection}")).get(name, &GetParams::default())?;
                match timeout(TIMEOUT, client.request(request)).await? {
                    Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => Ok(None),
                    object => Ok(Some(object?)),
                }
            }
            Self::Snapshot(bytes) => {
                let found =
                    svcnet_store::find_in_snapshot(&mut bytes.as_slice(), collection, &format!("/{name}"))?;
                Ok(found.and_then(|(_, value)| serde_json::from_slice(&value).ok()))
            }
        }
    }
}

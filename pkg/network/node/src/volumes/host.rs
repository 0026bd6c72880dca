//! What the loops and the request handlers of the role share.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use svcnet_runtime::Context;
use svcnet_runtime::task::spawn_blocking;
use tokio::sync::Notify;

use super::api::{self, NAMESPACES};
use super::record::Record;

const DEFAULT_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

#[derive(Clone)]
pub(super) struct Host {
    pub(super) context: Context,
    pub(super) retention: Duration,
    pub(super) kubelet_configuration: fn(&Path) -> Option<Value>,
    pub(super) trash_changed: Arc<Notify>,
    /// Signals that `svcnet volume` is about to write the PersistentVolume of a directory.
    pub(super) volume_recovered: Arc<Notify>,
}

impl Host {
    pub(super) fn new(context: &Context) -> Self {
        Self {
            context: context.clone(),
            retention: DEFAULT_RETENTION,
            kubelet_configuration: |_| None,
            trash_changed: Arc::default(),
            volume_recovered: Arc::default(),
        }
    }

    /// Records the identity of the cluster and the node's name.
    pub(super) async fn identify(&self) -> anyhow::Result<()> {
        let context = self.context.clone();
        let namespace = api::get(&context.client, NAMESPACES, "kube-system").await?;
        let cluster = namespace.metadata.uid.unwrap_or_default();
        Ok(
            spawn_blocking(move || Record::identify(&context.data_dir, &cluster, &context.node_name))
                .await??,
        )
    }
}

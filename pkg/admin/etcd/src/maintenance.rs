//! Applies the tasks of `plan::maintenance`.

use anyhow::Context as _;
use svcnet_store::{LockError, MaintenanceLock};

use crate::cluster::Cluster;
use crate::plan::maintenance::{Task, desired_peer_url, next_task};
use crate::record::Record;
use crate::view::View;

/// Runs the task. Does nothing if it needs the lock and another server holds it.
pub(crate) async fn run(cluster: &Cluster, record: &Record, view: &View, task: Task) -> anyhow::Result<()> {
    if !task.needs_lock() {
        return apply(cluster, record, view, task).await;
    }

    let purpose = format!("{} is maintaining etcd", record.identity.name);
    let lock = match MaintenanceLock::try_acquire(cluster.config(), &purpose).await {
        Err(LockError::Busy(_)) => return Ok(()),
        lock => lock?,
    };

    // The previous holder may have promoted the learner, or left a member that has not recovered yet.
    let view = cluster.observe(record).await;
    let result = if next_task(record, &view) == Some(task) {
        match lock.is_held().await {
            Ok(true) => apply(cluster, record, &view, task).await,
            Ok(false) => Ok(()),
            Err(error) => Err(error),
        }
    } else {
        Ok(())
    };

    lock.release().await;
    result
}

async fn apply(cluster: &Cluster, record: &Record, view: &View, task: Task) -> anyhow::Result<()> {
    let own = &view.get(record.member_id).context("this host is no member")?.peer;
    let any_member = cluster.any_admin(record, view, None)?;
    let own_member = cluster.admin(record, own)?;

    match task {
        Task::UpdatePeerUrl => {
            let peer_url = desired_peer_url(record, view);
            any_member
                .set_peer_url(own.id, &peer_url)
                .await
                .context("update the peer URL")?;
            tracing::info!(peer_url, "updated this member's address in etcd");
        }
        Task::PublishApiPort => {
            any_member
                .set_api_port(own.id, record.api_port)
                .await
                .context("record the API's port")?;
        }
        Task::Disarm(alarm) => {
            any_member.disarm(alarm).await.context("disarm an alarm")?;
            tracing::info!(alarm = ?alarm.kind, "disarmed an alarm of etcd");
        }
        Task::FreeSpace { revision } => {
            // This fails if another server has just compacted to the same revision.
            _ = own_member.compact(revision).await;
            own_member.defragment().await.context("defragment")?;
            tracing::info!("compacted and defragmented this member, because etcd is full");
        }
        Task::RemoveLearner(id) => {
            any_member.remove(id).await.context("remove a learner")?;
            tracing::info!(
                id = format!("{id:x}"),
                "removed the learner of an interrupted join from etcd"
            );
        }
        Task::Defragment { successor } => {
            if let Some(successor) = successor {
                own_member
                    .move_leader(successor)
                    .await
                    .context("hand over the leadership")?;
            }
            own_member.defragment().await.context("defragment")?;
            tracing::info!("defragmented this member of etcd");
        }
    }

    Ok(())
}

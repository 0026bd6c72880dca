//! Renews this node's Lease, which shows that the node is up.
//!
//! The server keeps Leases in memory, so a renewal recreates one that is missing after a server restart.
//! While the server is down, renewals continue at the normal interval, so that the node is seen within
//! seconds of the server's return.
//!
//! Each renewal requires the resource version of the last one. If the Lease has changed in between,
//! [`NodeOwnership`] decides whether another host runs under this node's name.
//!
//! During a restart, the keeper (the process that serves in between, see `svcnet_handover`) renews the Lease
//! too, until the new process has renewed it reliably.
//!
//! Where a kubelet has registered the node, the kubelet renews the Lease, and the agent does not.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use svcnet_model::wellknown::{ANNOTATION_HOST, NAMESPACE_NODE_LEASE};
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::informer::LeaseRenewals;
use svcnet_runtime::{HostId, reason};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::node_ownership::{NodeOwnership, Owner, Renewal};
use crate::overlap::Overlap;

const LEASE_SECONDS: u8 = 6;
pub(crate) const LEASE_DURATION: Duration = Duration::from_secs(LEASE_SECONDS as u64);
/// The Lease duration for a kubelet, which renews it every 10 s (`nodeLeaseDurationSeconds`).
const KUBELET_LEASE_SECONDS: u8 = 40;
/// The renewal interval, which allows two lost renewals before the Lease expires.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// A slower request is abandoned: the next one may find a working connection. This is not the timeout of a
/// whole renewal, which takes two requests after a failure, and would then keep failing on slow disks.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

struct Heartbeat<'a> {
    leases: Api<Lease>,
    node: &'a str,
    ownership: NodeOwnership,
    /// The resource version from our last renewal.
    version: Option<String>,
    overlap: Overlap,
}

/// Renews the Lease forever, and reports which host owns the node.
pub(crate) async fn run(
    client: kube::Client,
    node: &str,
    host: HostId,
    owner: &watch::Sender<Owner>,
    kubelet: &watch::Receiver<bool>,
    renewals: LeaseRenewals,
    overlap: Overlap,
) {
    let mut heartbeat = Heartbeat {
        leases: Api::namespaced(client, NAMESPACE_NODE_LEASE),
        node,
        ownership: NodeOwnership::new(host),
        version: None,
        overlap,
    };

    let mut failures = Backoff::default();
    let mut is_handed_over = false;
    let mut ticks = svcnet_runtime::ticks::every(RENEW_INTERVAL);

    loop {
        ticks.tick().await;
        let has_kubelet = *kubelet.borrow();
        if has_kubelet && is_handed_over {
            continue;
        }

        let renewal = if has_kubelet {
            heartbeat.hand_over().await
        } else {
            heartbeat.renew_or_acquire().await
        };
        let has_succeeded = renewal.is_ok();
        is_handed_over = has_kubelet && has_succeeded;

        if has_kubelet {
            renewals.handed_over();
        } else if has_succeeded {
            renewals.renewed();
        }

        heartbeat.overlap.record_renewal(has_succeeded);
        if has_kubelet {
            heartbeat.overlap.end();
        }

        let (new_owner, failure) = match renewal {
            Ok(new_owner) => (Some(new_owner), None),
            // If the server has no Leases, other hosts cannot be detected, and the Node is registered anyway.
            Err(error @ kube::Error::Api(_)) if *owner.borrow() == Owner::Unknown => {
                (Some(Owner::ThisHost), Some(reason(&error)))
            }
            Err(error) => (None, Some(reason(&error))),
        };

        let result = if failure.is_none() { "ok" } else { "failed" };
        metrics::counter!("svcnet_node_lease_renewals_total", "result" => result).increment(1);
        if let Some(reason) = failure {
            failures.failed("cannot renew the node's Lease, retrying", &reason);
        } else {
            let has_recovered = failures.reset();
            if has_recovered {
                tracing::info!(node, "renewed the node's Lease again");
            }
        }

        if let Some(new_owner) = new_owner
            && new_owner != *owner.borrow()
        {
            owner.send_replace(new_owner);
        }
    }
}

impl Heartbeat<'_> {
    async fn renew_or_acquire(&mut self) -> Result<Owner, kube::Error> {
        // Take the version: after an error, the Lease may or may not have been written.
        if let Some(version) = self.version.take() {
            match self.renew(&version).await {
                Ok(()) => {
                    self.ownership.record_renewal();
                    return Ok(Owner::ThisHost);
                }
                Err(kube::Error::Api(status)) if status.code == 409 && self.overlap.is_possible() => {}
                Err(kube::Error::Api(status)) if status.code == 409 => self.ownership.record_foreign_write(),
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                Err(error) => return Err(error),
            }
        }

        let Some(lease) = in_time(self.leases.get_opt(self.node)).await? else {
            self.create().await?;
            return Ok(Owner::ThisHost);
        };

        let owner = self
            .ownership
            .owner(Renewal::of(&lease), Instant::now(), LEASE_DURATION);
        if owner == Owner::ThisHost {
            let version = lease.metadata.resource_version.unwrap_or_default();
            self.renew(&version).await?;
        }
        Ok(owner)
    }

    /// Prepares the Lease for the kubelet, which keeps the existing duration.
    async fn hand_over(&mut self) -> Result<Owner, kube::Error> {
        self.version = None;
        let patch = Patch::Merge(json!({"spec": {"leaseDurationSeconds": KUBELET_LEASE_SECONDS}}));
        match in_time(self.leases.patch(self.node, &PatchParams::default(), &patch)).await {
            Ok(_) => Ok(Owner::ThisHost),
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(Owner::ThisHost),
            Err(error) => Err(error),
        }
    }

    async fn renew(&mut self, version: &str) -> Result<(), kube::Error> {
        let patch = Patch::Merge(json!({
            "metadata": {
                "resourceVersion": version,
                "annotations": {ANNOTATION_HOST: self.ownership.host.to_string()},
            },
            "spec": {
                "holderIdentity": self.node,
                "leaseDurationSeconds": LEASE_SECONDS,
                "renewTime": MicroTime(Timestamp::now()),
            },
        }));

        let params = PatchParams::default();
        let lease = in_time(self.leases.patch(self.node, &params, &patch)).await?;
        self.version = lease.metadata.resource_version;
        Ok(())
    }

    async fn create(&mut self) -> Result<(), kube::Error> {
        let now = MicroTime(Timestamp::now());
        let lease = Lease {
            metadata: ObjectMeta {
                name: Some(self.node.to_string()),
                annotations: Some([(ANNOTATION_HOST.to_string(), self.ownership.host.to_string())].into()),
                ..ObjectMeta::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(self.node.to_string()),
                lease_duration_seconds: Some(LEASE_SECONDS.into()),
                acquire_time: Some(now.clone()),
                renew_time: Some(now),
                ..LeaseSpec::default()
            }),
        };

        let lease = in_time(self.leases.create(&PostParams::default(), &lease)).await?;
        self.version = lease.metadata.resource_version;
        Ok(())
    }
}

async fn in_time<T>(request: impl Future<Output = Result<T, kube::Error>>) -> Result<T, kube::Error> {
    timeout(REQUEST_TIMEOUT, request)
        .await
        .map_err(|_| kube::Error::Service("the server did not respond in time".into()))?
}

#[cfg(test)]
mod tests {
    use kube::client::Body;

    use super::*;

    /// Whether the Lease is ever read and renewed, if each request takes this long.
    async fn is_renewed(latency: Duration) -> bool {
        let service = tower::service_fn(move |_: http::Request<Body>| async move {
            tokio::time::sleep(latency).await;
            let lease = json!({"metadata": {"resourceVersion": "1"}});
            http::Response::builder().body(Body::from(lease.to_string().into_bytes()))
        });
        let client = kube::Client::new(service, "default");

        let host = "a m1 192.0.2.11".parse().unwrap();
        let owner = watch::Sender::new(Owner::Unknown);
        let (_sender, kubelet) = watch::channel(false);
        let heartbeats = run(
            client,
            "n1",
            host,
            &owner,
            &kubelet,
            LeaseRenewals::default(),
            Overlap::None,
        );
        _ = timeout(Duration::from_secs(600), heartbeats).await;
        *owner.borrow() == Owner::ThisHost
    }

    #[tokio::test(start_paused = true)]
    async fn each_request_of_a_renewal_has_its_own_timeout() {
        assert!(is_renewed(Duration::from_secs(3)).await);
        assert!(!is_renewed(Duration::from_secs(5)).await);
    }
}

//! Moves the controllers' Lease from a process of the core build to one of the full build.
//!
//! The workload controllers run under the same Lease as all others, so a leader without them would disable
//! them for the whole cluster. Such a leader marks its holder identity. A standby that has them sees the mark
//! and creates a second Lease as a request. The leader deletes the request, stops its controllers, releases
//! the Lease, and stays out of the election for one lease duration. The Lease is never taken by force, so
//! there is never a second leader.

use std::future::pending;

use k8s_openapi::api::coordination::v1::Lease;
use kube::Api;
use kube::api::{DeleteParams, PostParams};
use svcnet_model::wellknown::{LEASE_CONTROLLER, NAMESPACE_SYSTEM};
use svcnet_runtime::Context;
use svcnet_runtime::leader::Timing;
use tokio::time::{sleep, timeout};

use crate::selection::Selection;

/// The name of the Lease that requests a handover.
const REQUEST: &str = "svcnet-controller-handover";
/// Follows the node name in the holder identity, which is all that released servers record about themselves
/// in the Lease. Node names contain no underscore.
const CORE_SUFFIX: &str = "_core";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Participant {
    /// A process with the workload controllers.
    Full,
    Core,
    /// A selection of controllers under another Kubernetes, which has its own Lease.
    ExternalCluster,
}

pub(crate) struct LeaseHandover {
    leases: Api<Lease>,
    participant: Participant,
    timing: Timing,
}

impl LeaseHandover {
    pub(crate) fn new(context: &Context, selection: &Selection, has_workloads: bool, timing: Timing) -> Self {
        let participant = match (selection, has_workloads) {
            (Selection::All, true) => Participant::Full,
            (Selection::All, false) => Participant::Core,
            (Selection::Only(_), _) => Participant::ExternalCluster,
        };

        Self {
            leases: Api::namespaced(context.client.clone(), NAMESPACE_SYSTEM),
            participant,
            timing,
        }
    }

    /// Returns the context from which the candidate derives its holder identity.
    pub(crate) fn candidate_context(&self, context: &Context) -> Context {
        let mut context = context.clone();
        if self.participant == Participant::Core {
            context.node_name += CORE_SUFFIX;
        }
        context
    }

    /// Waits for `acquiring`. Meanwhile, a full process requests the Lease from any core process that holds
    /// it.
    pub(crate) async fn request_while(&self, acquiring: impl Future<Output = ()>) {
        let requests = async {
            loop {
                self.wait().await;
                if let Ok(Err(error)) = timeout(self.timing.renew, self.request()).await {
                    tracing::debug!(reason = %error, "cannot request the controllers' Lease");
                }
            }
        };

        tokio::select! {
            () = acquiring => {}
            () = requests, if self.participant == Participant::Full => {}
        }
    }

    async fn request(&self) -> Result<(), kube::Error> {
        let lease = self.leases.get_opt(LEASE_CONTROLLER).await?;
        let holder = lease.and_then(|lease| lease.spec?.holder_identity);
        let is_core = holder.is_some_and(|holder| holder.contains(CORE_SUFFIX));

        if is_core && self.leases.get_opt(REQUEST).await?.is_none() {
            let mut request = Lease::default();
            request.metadata.name = Some(REQUEST.to_string());
            self.leases.create(&PostParams::default(), &request).await?;
        }

        Ok(())
    }

    /// Completes when this leader should release the Lease, which only happens in a core process.
    pub(crate) async fn wait_for_request(&self) {
        if self.participant != Participant::Core {
            return pending().await;
        }

        // Discard an earlier request, whose sender may be gone. A sender that still runs repeats it.
        self.take_request().await;
        loop {
            self.wait().await;
            if self.take_request().await {
                return;
            }
        }
    }

    /// Deletes the request, and returns whether there was one. After a failure, the next poll retries.
    async fn take_request(&self) -> bool {
        let take = async {
            let exists = matches!(self.leases.get_opt(REQUEST).await, Ok(Some(_)));
            if !exists {
                return false;
            }
            self.leases
                .delete(REQUEST, &DeleteParams::default())
                .await
                .is_ok()
        };
        timeout(self.timing.renew, take).await.unwrap_or(false)
    }

    /// Gives the full process time to acquire the released Lease.
    pub(crate) async fn pause(&self) {
        sleep(self.timing.lease).await;
    }

    /// Waits for one polling interval. Request and release together must be shorter than [`Self::pause`], or
    /// two core processes could pass the Lease back and forth.
    async fn wait(&self) {
        sleep(self.timing.lease / 3).await;
    }
}

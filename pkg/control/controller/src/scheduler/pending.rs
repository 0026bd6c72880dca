//! The timers of a pod that waits for a node.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::reason::{ClaimProblem, UnschedulableReason};

/// How long a pod may wait for a node before that is reported.
pub(super) const REPORT_DELAY: Duration = Duration::from_secs(3);
/// How long a pod may wait for its volumes to be bound or provisioned before that is reported.
pub(super) const BINDING_REPORT_DELAY: Duration = Duration::from_secs(30);
/// How long a pod keeps its room on a node while it waits for its volumes (kube-scheduler's
/// `bindTimeoutSeconds`). A volume that is never provisioned must not block other pods.
pub(super) const BINDING_TIMEOUT: Duration = Duration::from_secs(600);
/// The delay after a failed provisioning, which doubles with each further one. Both limits are those of
/// kube-scheduler's queue.
const BACKOFF_FIRST: Duration = Duration::from_secs(1);
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The longest time between two attempts, in case no event has announced that the pod fits (kube-scheduler's
/// `DefaultPodMaxInUnschedulablePodsDuration`).
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub(super) struct PendingPod {
    pub(super) uid: String,
    pub(super) generation: Option<i64>,
    /// The number of failed provisionings on each node.
    pub(super) provisioning_failures: BTreeMap<String, u32>,
    since: Instant,
    last_attempt: Instant,
    /// Since when the pod has waited for volumes whose node is selected.
    binding_since: Option<Instant>,
    backoff: Option<Backoff>,
    next_backoff: Duration,
    reported: Option<UnschedulableReason>,
}

#[derive(Debug)]
struct Backoff {
    /// The claim whose provisioning has failed.
    claim: String,
    deadline: Instant,
}

impl PendingPod {
    pub(super) fn new(uid: &str, now: Instant) -> Self {
        Self {
            uid: uid.to_string(),
            generation: None,
            provisioning_failures: BTreeMap::new(),
            since: now,
            last_attempt: now,
            binding_since: None,
            backoff: None,
            next_backoff: BACKOFF_FIRST,
            reported: None,
        }
    }

    /// Records that a write other than a report is planned, or that another scheduler handles the pod.
    pub(super) fn reset(&mut self) {
        self.binding_since = None;
        self.backoff = None;
        self.reported = None;
    }

    /// The condition names the generation, so a new one needs another report.
    pub(super) fn observe_generation(&mut self, generation: Option<i64>) {
        if self.generation != generation {
            self.generation = generation;
            self.reported = None;
        }
    }

    pub(super) fn record_attempt(&mut self, now: Instant) {
        self.last_attempt = now;
    }

    pub(super) fn record_report_failure(&mut self) {
        self.reported = None;
    }

    pub(super) fn record_provisioning_failure(&mut self, claim: &str, node: &str, now: Instant) {
        let failures = self.provisioning_failures.entry(node.to_string()).or_default();
        *failures = failures.saturating_add(1);

        self.binding_since = None;
        self.backoff = Some(Backoff {
            claim: claim.to_string(),
            deadline: now + self.next_backoff,
        });
        self.next_backoff = BACKOFF_MAX.min(self.next_backoff * 2);
    }

    /// The reason why the pod must not be tried yet. An expired backoff is removed.
    pub(super) fn check_backoff(&mut self, now: Instant) -> Option<UnschedulableReason> {
        self.backoff.take_if(|backoff| backoff.deadline <= now);
        let backoff = self.backoff.as_ref()?;
        Some(UnschedulableReason::ProvisioningFailed(backoff.claim.clone()))
    }

    /// Starts the wait for the pod's volumes, unless it has begun.
    pub(super) fn start_binding(&mut self, now: Instant) {
        if self.binding_since.is_none() {
            self.binding_since = Some(now);
        }
    }

    pub(super) fn has_binding_timed_out(&self, now: Instant) -> bool {
        self.binding_since
            .is_some_and(|since| now >= since + BINDING_TIMEOUT)
    }

    /// Whether to try the pod again although no event has marked it.
    pub(super) fn is_due(&self, has_node: bool, now: Instant) -> bool {
        self.reported.is_none()
            || now >= self.last_attempt + RETRY_INTERVAL
            || self
                .backoff
                .as_ref()
                .is_some_and(|backoff| backoff.deadline <= now)
            || (has_node && self.has_binding_timed_out(now))
    }

    /// Whether to report a reason now. If so, it counts as reported.
    pub(super) fn should_report(&mut self, reason: &UnschedulableReason, now: Instant) -> bool {
        if self.reported.as_ref() == Some(reason) {
            return false;
        }

        let deadline = match reason {
            UnschedulableReason::ProvisioningFailed(_) => now,
            UnschedulableReason::Claim(_, ClaimProblem::Binding(_) | ClaimProblem::Shared(_)) => {
                self.binding_since.unwrap_or(self.since) + BINDING_REPORT_DELAY
            }
            _ => self.since + REPORT_DELAY,
        };
        if now < deadline {
            self.reported = None;
            return false;
        }

        self.reported = Some(reason.clone());
        true
    }
}

//! A fair work queue of the claims to look up, so that one namespace cannot delay the others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use svcnet_runtime::backoff::Backoff;
use tokio::time::Instant;

use super::PodClaim;

/// A volume usually exists within milliseconds of its pod's binding.
const RETRY_FIRST: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// The maximum number of claims of one namespace in a batch.
const PER_NAMESPACE_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Queue {
    prepared: BTreeSet<PodClaim>,
    waiting: BTreeMap<PodClaim, Retry>,
}

#[derive(Debug)]
struct Retry {
    /// `None` before the first attempt, which sorts first.
    time: Option<Instant>,
    backoff: Backoff,
}

impl Queue {
    pub(super) fn update(&mut self, desired: &BTreeSet<PodClaim>) {
        self.prepared.retain(|pod_claim| desired.contains(pod_claim));
        self.waiting.retain(|pod_claim, _| desired.contains(pod_claim));
        for pod_claim in desired.difference(&self.prepared) {
            self.waiting.entry(pod_claim.clone()).or_insert_with(|| Retry {
                time: None,
                backoff: Backoff::new(RETRY_FIRST, RETRY_MAX),
            });
        }
    }

    /// The claims to try now, round-robin across namespaces. Within a namespace, new claims come first, and
    /// then the most overdue ones.
    pub(super) fn due_batch(&self, now: Instant) -> Vec<PodClaim> {
        let mut due = BTreeSet::new();
        for (pod_claim, retry) in &self.waiting {
            if retry.time.is_none_or(|time| time <= now) {
                due.insert((retry.time, pod_claim));
            }
        }

        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        let mut rounds = vec![Vec::new(); PER_NAMESPACE_MAX];
        for (_, pod_claim) in due {
            let count = counts.entry(&pod_claim.pod.namespace).or_default();
            if let Some(round) = rounds.get_mut(*count) {
                round.push(pod_claim.clone());
                *count += 1;
            }
        }
        rounds.concat()
    }

    pub(super) fn finish(&mut self, pod_claim: PodClaim) {
        self.waiting.remove(&pod_claim);
        self.prepared.insert(pod_claim);
    }

    pub(super) fn postpone(&mut self, pod_claim: &PodClaim, now: Instant) {
        if let Some(retry) = self.waiting.get_mut(pod_claim) {
            retry.time = Some(now + retry.backoff.next_delay());
        }
    }

    /// When the next batch is due; `None` if all claims are prepared.
    pub(super) fn next_time(&self, now: Instant) -> Option<Instant> {
        self.waiting.values().map(|retry| retry.time.unwrap_or(now)).min()
    }
}

#[cfg(test)]
mod tests {
    use svcnet_model::types::ObjectKey;

    use super::*;

    fn pod_claim(namespace: &str, number: usize) -> PodClaim {
        PodClaim {
            pod: ObjectKey::new(namespace, "pod"),
            pod_uid: String::new(),
            claim: number.to_string(),
            is_ephemeral: false,
        }
    }

    #[test]
    fn many_claims_do_not_delay_another_namespace() {
        let now = Instant::now();
        let other = pod_claim("z", 0);
        let mut desired: BTreeSet<PodClaim> = (0..1000).map(|number| pod_claim("a", number)).collect();
        desired.insert(other.clone());
        let mut queue = Queue::default();
        queue.update(&desired);

        let due_batch = queue.due_batch(now);
        assert_eq!(due_batch.len(), PER_NAMESPACE_MAX + 1);
        assert_eq!(due_batch[1], other);

        queue.postpone(&other, now);
        assert!(!queue.due_batch(now).contains(&other));
        assert_eq!(queue.due_batch(now + RETRY_FIRST)[1], other);

        queue.finish(other.clone());
        queue.update(&BTreeSet::from([other]));
        assert_eq!(queue.next_time(now), None);
    }

    #[test]
    fn a_new_use_precedes_retries() {
        let now = Instant::now();
        let mut queue = Queue::default();
        queue.update(&BTreeSet::from([pod_claim("a", 0)]));
        queue.postpone(&pod_claim("a", 0), now);
        queue.update(&BTreeSet::from([pod_claim("a", 0), pod_claim("a", 1)]));

        assert_eq!(
            queue.due_batch(now + RETRY_MAX),
            [pod_claim("a", 1), pod_claim("a", 0)]
        );
    }
}

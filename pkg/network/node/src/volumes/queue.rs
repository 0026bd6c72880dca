//! Decides which claims to look up next, so that those of one namespace cannot delay the others. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use svcnet_runtime::backoff::Backoff;
use tokio::time::Instant;

use super::Use;

/// A volume usually exists within milliseconds of its pod's binding.
const RETRY_FIRST: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// The number of uses of one namespace in a pass.
const TURNS_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Queue {
    prepared: BTreeSet<Use>,
    waiting: BTreeMap<Use, Retry>,
}

#[derive(Debug)]
struct Retry {
    /// `None` before the first attempt, which sorts first.
    time: Option<Instant>,
    backoff: Backoff,
}

impl Queue {
    pub(super) fn update(&mut self, desired: &BTreeSet<Use>) {
        self.prepared.retain(|used| desired.contains(used));
        self.waiting.retain(|used, _| desired.contains(used));
        for used in desired.difference(&self.prepared) {
            self.waiting.entry(used.clone()).or_insert_with(|| Retry {
                time: None,
                backoff: Backoff::new(RETRY_FIRST, RETRY_MAX),
            });
        }
    }

    /// The uses to try now. Namespaces take turns. In each, new uses are first, and then the most overdue.
    pub(super) fn pass(&self, now: Instant) -> Vec<Use> {
        let mut due = BTreeSet::new();
        for (used, retry) in &self.waiting {
            if retry.time.is_none_or(|time| time <= now) {
                due.insert((retry.time, used));
            }
        }

        let mut turns: BTreeMap<&str, usize> = BTreeMap::new();
        let mut rounds = vec![Vec::new(); TURNS_MAX];
        for (_, used) in due {
            let turn = turns.entry(&used.pod.namespace).or_default();
            if let Some(round) = rounds.get_mut(*turn) {
                round.push(used.clone());
                *turn += 1;
            }
        }
        rounds.concat()
    }

    pub(super) fn finish(&mut self, used: Use) {
        self.waiting.remove(&used);
        self.prepared.insert(used);
    }

    pub(super) fn postpone(&mut self, used: &Use, now: Instant) {
        if let Some(retry) = self.waiting.get_mut(used) {
            retry.time = Some(now + retry.backoff.next_delay());
        }
    }

    /// When the next pass has work; `None` if all uses are prepared.
    pub(super) fn next_time(&self, now: Instant) -> Option<Instant> {
        self.waiting.values().map(|retry| retry.time.unwrap_or(now)).min()
    }
}

#[cfg(test)]
mod tests {
    use svcnet_model::types::ObjectKey;

    use super::*;

    fn used(namespace: &str, number: usize) -> Use {
        Use {
            pod: ObjectKey::new(namespace, "pod"),
            pod_uid: String::new(),
            claim: number.to_string(),
        }
    }

    #[test]
    fn many_claims_do_not_delay_another_namespace() {
        let now = Instant::now();
        let other = used("z", 0);
        let mut desired: BTreeSet<Use> = (0..1000).map(|number| used("a", number)).collect();
        desired.insert(other.clone());
        let mut queue = Queue::default();
        queue.update(&desired);

        let pass = queue.pass(now);
        assert_eq!(pass.len(), TURNS_MAX + 1);
        assert_eq!(pass[1], other);

        queue.postpone(&other, now);
        assert!(!queue.pass(now).contains(&other));
        assert_eq!(queue.pass(now + RETRY_FIRST)[1], other);

        queue.finish(other.clone());
        queue.update(&BTreeSet::from([other]));
        assert_eq!(queue.next_time(now), None);
    }

    #[test]
    fn a_new_use_precedes_retries() {
        let now = Instant::now();
        let mut queue = Queue::default();
        queue.update(&BTreeSet::from([used("a", 0)]));
        queue.postpone(&used("a", 0), now);
        queue.update(&BTreeSet::from([used("a", 0), used("a", 1)]));

        assert_eq!(queue.pass(now + RETRY_MAX), [used("a", 1), used("a", 0)]);
    }
}

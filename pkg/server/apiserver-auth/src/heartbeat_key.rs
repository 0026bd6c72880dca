//! Keys with which announcers sign their heartbeats.
//!
//! A key is derived from the CA's key and a generation, which is identified by its start time in seconds. All
//! servers of a cluster derive the same keys, and store none. Revoking a node starts a new generation, whose
//! key that node cannot obtain.
//!
//! Nodes fetch the keys once a minute. So that no heartbeat is lost, a new key is accepted everywhere before
//! the first node signs with it, and the previous one until long after the last node has stopped using it.

use jiff::Timestamp;
use serde_json::{Value, json};
use svcnet_api::{ApiError, Reason};
use svcnet_store::CommitError;

use super::tokens::Tokens;
use crate::pki::{Authority, hex};

/// Record of the generations in use. Token ids contain no colon.
const RECORD: &str = "heartbeat:generations";
/// Seconds until nodes sign with a new key: several fetch intervals.
const SIGNING_DELAY_SECONDS: i64 = 300;
/// Seconds until the previous key is refused.
const GRACE_PERIOD_SECONDS: i64 = 600;
/// Retries when other servers revoke at the same time.
const ATTEMPTS_MAX: usize = 10;

#[derive(Debug, Clone)]
struct Generations {
    /// The start times, in order.
    starts: Vec<i64>,
}

/// A new cluster has generation 0.
impl Default for Generations {
    fn default() -> Self {
        Self { starts: vec![0] }
    }
}

impl Generations {
    /// The generation to sign with.
    fn signing(&self, now: i64) -> i64 {
        let distributed = self
            .starts
            .iter()
            .rev()
            .find(|start| *start + SIGNING_DELAY_SECONDS <= now);
        distributed.or(self.starts.first()).copied().unwrap_or_default()
    }

    /// The generations whose signatures are accepted.
    fn accepted(&self, now: i64) -> Vec<i64> {
        let mut accepted = Vec::new();
        for (index, start) in self.starts.iter().enumerate() {
            let next = self.starts.get(index + 1);
            if next.is_none_or(|next| next + GRACE_PERIOD_SECONDS > now) {
                accepted.push(*start);
            }
        }
        accepted
    }

    /// Removes the generations that are no longer accepted. `None` if there are none.
    fn retire(&self, now: i64) -> Option<Self> {
        let starts = self.accepted(now);
        (starts != self.starts).then_some(Self { starts })
    }

    /// Adds a generation that begins now.
    fn rotate(&self, now: i64) -> Self {
        let mut starts = self.accepted(now);
        // Two revocations within one second need two generations.
        let start = starts.last().map_or(now, |last| now.max(last + 1));
        starts.push(start);
        Self { starts }
    }
}

fn derive_key(authority: &Authority, generation: i64) -> String {
    hex(&authority.derived_secret(&format!("svcnet heartbeats {generation}")))
}

impl Tokens {
    /// A node's keys: the one to sign with, and all that it accepts.
    pub fn heartbeat_keys(&self, authority: &Authority) -> Value {
        let (generations, _) = self.generations();
        let now = Timestamp::now().as_second();

        let accepted: Vec<String> = generations
            .accepted(now)
            .into_iter()
            .map(|generation| derive_key(authority, generation))
            .collect();
        json!({"sign": derive_key(authority, generations.signing(now)), "accept": accepted})
    }

    pub(super) async fn rotate_heartbeat_key(&self) -> Result<(), ApiError> {
        for _ in 0..ATTEMPTS_MAX {
            let (generations, revision) = self.generations();
            let Generations { starts } = generations.rotate(Timestamp::now().as_second());
            let record = json!({"generations": starts});
            match self.records.put(RECORD, &record, revision).await {
                Err(CommitError::Conflict { .. }) => {
                    self.records.store.sync().await.map_err(ApiError::internal)?;
                }
                result => return result.map_err(ApiError::internal),
            }
        }

        Err(ApiError::new(
            Reason::ServiceUnavailable,
            "other servers keep replacing the heartbeat key; try again",
        ))
    }

    /// Makes the end of a rotation permanent. A server whose clock is behind would otherwise hand out the
    /// previous key, which a revoked node knows and the nodes of other servers refuse.
    pub(super) async fn retire_heartbeat_keys(&self) {
        let (generations, revision) = self.generations();
        let Some(Generations { starts }) = generations.retire(Timestamp::now().as_second()) else {
            return;
        };

        let record = json!({"generations": starts});
        if let Err(error) = self.records.put(RECORD, &record, revision).await {
            tracing::debug!(reason = %error, "cannot retire a heartbeat key until the next sweep");
        }
    }

    fn generations(&self) -> (Generations, Option<u64>) {
        let record = self.records.get::<Value>(RECORD);
        let revision = record.as_ref().map(|(_, revision)| *revision);
        let starts =
            record.and_then(|(record, _)| serde_json::from_value(record["generations"].clone()).ok());
        let generations = match starts {
            Some(starts) => Generations { starts },
            None => Generations::default(),
        };

        (generations, revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Seconds between two fetches of a node, one of which may fail.
    const FETCH_INTERVAL_SECONDS: i64 = 120;

    /// The generations that a node would have fetched at this time.
    fn generations_at(history: &[(i64, Generations)], time: i64) -> &Generations {
        let (_, generations) = history.iter().rev().find(|(start, _)| *start <= time).unwrap();
        generations
    }

    #[test]
    fn every_node_accepts_all_signatures_at_any_time() {
        let first_rotation = 1_000_000;
        // Several revocations in a row, at various intervals.
        for interval in [0, 1, 100, 299, 300, 301, 599, 600, 601, 2000] {
            let mut generations = Generations::default();
            let rotations: Vec<i64> = (0..4).map(|i| first_rotation + i * interval).collect();
            let mut history = vec![(0, generations.clone())];
            for time in &rotations {
                generations = generations.rotate(*time);
                history.push((*time, generations.clone()));
            }

            for now in
                (first_rotation - 10..first_rotation + 4 * interval + 2 * GRACE_PERIOD_SECONDS).step_by(7)
            {
                for (signer, verifier) in [(0, FETCH_INTERVAL_SECONDS), (FETCH_INTERVAL_SECONDS, 0), (60, 30)]
                {
                    let signed = generations_at(&history, now - signer).signing(now - signer);
                    let accepted = generations_at(&history, now - verifier).accepted(now - verifier);
                    assert!(
                        accepted.contains(&signed),
                        "{interval} {now}: {signed} {accepted:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_retired_key_does_not_return_when_the_clock_is_behind() {
        let generations = Generations::default().rotate(1000);
        assert!(generations.retire(999 + GRACE_PERIOD_SECONDS).is_none());

        let retired = generations.retire(1000 + GRACE_PERIOD_SECONDS).unwrap();
        assert_eq!(retired.signing(400), 1000);
        assert_eq!(retired.accepted(400), [1000]);
        assert!(retired.retire(9999).is_none());
    }

    #[test]
    fn the_previous_key_expires() {
        let generations = Generations::default().rotate(1000);
        assert_eq!(generations.starts, [0, 1000]);
        assert_eq!(generations.signing(1000), 0);
        assert_eq!(generations.accepted(1000), [0, 1000]);

        assert_eq!(generations.signing(1000 + SIGNING_DELAY_SECONDS), 1000);
        assert_eq!(generations.accepted(1000 + GRACE_PERIOD_SECONDS), [1000]);
        assert_eq!(
            generations.rotate(1000 + GRACE_PERIOD_SECONDS).starts,
            [1000, 1000 + GRACE_PERIOD_SECONDS]
        );
        assert_eq!(generations.rotate(1000).starts, [0, 1000, 1001]);
    }
}

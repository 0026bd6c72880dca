//! What the controller keeps in the ConfigMap `ingress-nginx/svcnet-acme`, so that the ingresses see it and
//! the next leader continues with it.
//!
//! | key | content |
//! |---|---|
//! | `challenge.TOKEN` | the response to a pending HTTP-01 challenge |
//! | `wildcard` | present if the wildcard certificate is the ingress's default |
//! | `failures` | the back-off of each Secret |
//! | `limits` | the use of each CA's rate limits |
//! | `records` | the TXT records that may exist at the DNS provider |
//!
//! Only the leader writes it, always as a whole. An order stores its intent before it acts: a record before
//! it creates it, and a failure before it requests a validation. Nodes read the ConfigMap, so it has no
//! secrets.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Map, Value};
use svcnet_model::acme::{CHALLENGE_KEY_PREFIX, KEY_WILDCARD};
use svcnet_model::read::config_map;
use svcnet_sync::Mutex;

use crate::config::Config;
use crate::journal::Journal;
use crate::limits::Limits;
use crate::objects::Objects;
use crate::plan::{Error, Failure};

const KEY_FAILURES: &str = "failures";
const KEY_LIMITS: &str = "limits";
const KEY_RECORDS: &str = "records";
/// With the challenges and records, these keep the ConfigMap within its limit of 1 MB. Failures and failed
/// validations that exceed them are not stored, which only causes early retries after a restart.
const FAILURES_BYTES_MAX: usize = 450_000;
const LIMITS_BYTES_MAX: usize = 200_000;

#[derive(Default)]
pub(crate) struct State {
    /// The failed orders, by `namespace/name` of the Secret.
    pub(crate) failures: BTreeMap<String, Failure>,
    /// The orders that have begun to validate, by `namespace/name` of the Secret.
    pub(crate) validations: BTreeMap<String, Validation>,
    pub(crate) limits: Limits,
    pub(crate) journal: Journal,
    /// The limits of the CAs that were configured before, by directory URL.
    other_limits: BTreeMap<String, Limits>,
}

pub(crate) struct Validation {
    /// The responses to HTTP-01 challenges, by token.
    pub(crate) responses: BTreeMap<String, String>,
    /// The back-off that applies if the process exits before the order completes.
    pub(crate) interrupted: Failure,
}

/// The state, which the controller and its orders share.
pub(crate) struct Store {
    pub(crate) state: Mutex<State>,
    /// Whether the ConfigMap still announced a wildcard certificate that is no longer configured.
    pub(crate) was_outdated: bool,
    objects: Objects,
    server: String,
    has_wildcard: bool,
    /// Serializes the writes, so that an earlier state never overwrites a later one.
    writing: tokio::sync::Semaphore,
}

impl State {
    /// An unreadable entry counts as empty.
    fn decode(map: &Value, server: &str) -> Self {
        let failures = config_map::entry(map, KEY_FAILURES);
        let records = config_map::entry(map, KEY_RECORDS);
        let limits = config_map::entry(map, KEY_LIMITS);
        let mut other_limits: BTreeMap<String, Limits> = serde_json::from_str(limits).unwrap_or_default();

        Self {
            failures: serde_json::from_str(failures).unwrap_or_default(),
            validations: BTreeMap::new(),
            limits: other_limits.remove(server).unwrap_or_default(),
            journal: serde_json::from_str(records).unwrap_or_default(),
            other_limits,
        }
    }

    fn encode(&self, server: &str) -> Map<String, Value> {
        let mut data = Map::new();

        let mut failures = self.failures.clone();
        for (secret, validation) in &self.validations {
            failures.insert(secret.clone(), validation.interrupted.clone());
            for (token, response) in &validation.responses {
                data.insert(format!("{CHALLENGE_KEY_PREFIX}{token}"), response.as_str().into());
            }
        }

        let mut limits = self.other_limits.clone();
        limits.insert(server.to_string(), self.limits.clone());
        if entry(&limits, LIMITS_BYTES_MAX) == "" {
            limits.values_mut().for_each(Limits::clear_validations);
        }

        data.insert(KEY_FAILURES.to_string(), entry(&failures, FAILURES_BYTES_MAX));
        data.insert(KEY_LIMITS.to_string(), entry(&limits, LIMITS_BYTES_MAX));
        data.insert(KEY_RECORDS.to_string(), entry(&self.journal, usize::MAX));
        data
    }

    pub(crate) fn prune_limits(&mut self, now: i64) {
        self.limits.prune(now);
        self.other_limits.retain(|_, limits| {
            limits.prune(now);
            *limits != Limits::default()
        });
    }
}

fn entry(value: &impl Serialize, bytes_max: usize) -> Value {
    match serde_json::to_string(value) {
        Ok(text) if text.len() <= bytes_max => text.into(),
        _ => "".into(),
    }
}

impl Store {
    pub(crate) async fn load(objects: &Objects, config: &Config) -> Result<Self, Error> {
        let map = objects.config_map().await?;
        let has_wildcard = !config.wildcard_hosts.is_empty();

        Ok(Self {
            state: Mutex::new(State::decode(&map, &config.server)),
            was_outdated: !has_wildcard && !config_map::entry(&map, KEY_WILDCARD).is_empty(),
            objects: objects.clone(),
            server: config.server.clone(),
            has_wildcard,
            writing: tokio::sync::Semaphore::new(1),
        })
    }

    /// Writes the current state.
    pub(crate) async fn save(&self) -> Result<(), Error> {
        let _permit = self.writing.acquire().await;

        let mut data = self.state.lock().encode(&self.server);
        if self.has_wildcard {
            data.insert(KEY_WILDCARD.to_string(), "true".into());
        }
        self.objects.write_config_map(data).await
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::dns::Record;
    use crate::domains::hosts;
    use crate::plan::{Cause, Inputs};

    #[test]
    fn the_next_leader_finds_the_records_and_limits_of_an_interrupted_order() {
        let inputs = Inputs {
            hosts: hosts(&["a.test"]),
            server: "ca".to_string(),
            dns_version: "7".to_string(),
        };
        let interrupted = Failure::new(&Error::new(Cause::Interrupted, ""), &inputs, None, 0);
        let validation = Validation {
            responses: BTreeMap::new(),
            interrupted: interrupted.clone(),
        };

        let mut state = State::default();
        state.validations.insert("a/tls".to_string(), validation);
        state.limits.start_validation("a.test", Cause::DnsValidation, 0);
        state.journal.add(&Record::example(), 0).unwrap();
        let map = json!({"data": state.encode("ca")});

        let next = State::decode(&map, "ca");
        assert_eq!(next.failures["a/tls"], interrupted);
        assert_eq!(next.limits, state.limits);
        assert_eq!(next.journal, state.journal);

        // The limits of a CA outlast an experiment with another one.
        let staging = State::decode(&map, "staging");
        assert_eq!(staging.limits, Limits::default());
        let map = json!({"data": staging.encode("staging")});
        assert_eq!(State::decode(&map, "ca").limits, state.limits);
    }

    #[test]
    fn many_failed_validations_do_not_displace_the_other_limits() {
        let mut state = State::default();
        state.limits.add_duplicate(&hosts(&["a.test"]), 0);
        let expected = state.limits.clone();
        for number in 0..10_000 {
            state
                .limits
                .start_validation(&format!("h{number}.test"), Cause::Refused, 0);
        }

        let map = json!({"data": state.encode("ca")});
        assert_eq!(State::decode(&map, "ca").limits, expected);
    }
}

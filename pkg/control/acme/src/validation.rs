//! Proves control of an order's hosts, by HTTP-01 or DNS-01 (RFC 8555, sections 8.3 and 8.4).
//!
//! An order never removes its TXT records. The controller does that from the journal, in the same way after
//! success, failure, a timeout or a crash.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use instant_acme::{AuthorizationStatus, ChallengeStatus, ChallengeType, Order, OrderStatus, RetryPolicy};
use svcnet_model::types::ObjectKey;
use tokio::time::{Instant, sleep};

use crate::ca_error::{self, classify, retry_bad_nonce};
use crate::clock::now;
use crate::dns::{Location, Provider, Record};
use crate::domains::{Hosts, validated_name};
use crate::https::Https;
use crate::plan::{Cause, Error, Failure, Inputs};
use crate::state::{Store, Validation};

/// The time for all ingresses to see the challenges.
const INGRESS_DELAY: Duration = Duration::from_secs(2);
/// The same after a failed validation. A Gateway's address gets port 80 only now, and may not even be
/// announced yet.
const INGRESS_RETRY_DELAY: Duration = Duration::from_secs(10);
pub(crate) const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(90));

pub(crate) struct Validator<'a> {
    pub(crate) https: &'a Https,
    pub(crate) store: &'a Store,
    pub(crate) secret: &'a ObjectKey,
    pub(crate) inputs: &'a Inputs,
    pub(crate) dns_hosts: &'a Hosts,
    pub(crate) provider: Option<&'a Provider>,
}

/// A challenge that the CA has yet to validate.
struct Challenge {
    host: String,
    token: String,
    key_authorization: String,
    /// The value of the TXT record, if the challenge is DNS-01.
    dns_value: Option<String>,
}

impl Validator<'_> {
    /// Publishes the challenges, and waits until the CA has validated them.
    pub(crate) async fn validate(&self, order: &mut Order) -> Result<(), Error> {
        let pending = retry_bad_nonce!(self.pending(order)).map_err(|error| self.classify(&error))?;
        if let Some(provider) = self.provider {
            self.publish_records(provider, &pending).boxed().await?;
        }

        // The CA has not been asked for the validations that remain in this list.
        let mut unrequested: Vec<&str> = pending.iter().map(|challenge| challenge.host.as_str()).collect();
        self.start_validations(&pending);
        let requested = self.request_validations(order, &mut unrequested).await;
        self.cancel_validations(&unrequested);
        if let Err(error) = requested {
            return Err(self.explain(error, order, &pending).await);
        }

        let cause = pending
            .first()
            .map_or(Cause::Other, |challenge| self.failure_cause(&challenge.host));
        let error = match retry_bad_nonce!(order.poll_ready(&POLLING)) {
            Ok(OrderStatus::Ready) => {
                let hosts: Vec<&str> = pending.iter().map(|challenge| challenge.host.as_str()).collect();
                self.cancel_validations(&hosts);
                return self.reject_reused(order).await;
            }
            Ok(_) => Error::new(cause, "the order is invalid"),
            Err(error) => classify(&error, self.https.last_response(), cause),
        };
        Err(self.explain(error, order, &pending).await)
    }

    /// Replaces an error by that of a failed validation, if there is one and the CA can be asked.
    async fn explain(&self, error: Error, order: &mut Order, pending: &[Challenge]) -> Error {
        if matches!(error.cause, Cause::RateLimited | Cause::Unavailable) {
            return error;
        }
        self.review(order, pending).await.unwrap_or(error)
    }

    async fn pending(&self, order: &mut Order) -> Result<Vec<Challenge>, instant_acme::Error> {
        let mut pending = Vec::new();
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }

            let host = authorization.identifier().to_string();
            let Some(challenge) = authorization.challenge(self.challenge_type(&host)) else {
                let name = if self.dns_hosts.contains(&host) {
                    "DNS-01"
                } else {
                    "HTTP-01"
                };
                return Err(instant_acme::Error::Unsupported(name));
            };

            let key_authorization = challenge.key_authorization();
            let mut dns_value = None;
            if self.dns_hosts.contains(&host) {
                dns_value = Some(key_authorization.dns_value());
            }
            pending.push(Challenge {
                host,
                token: challenge.token.clone(),
                key_authorization: key_authorization.as_str().to_string(),
                dns_value,
            });
        }

        Ok(pending)
    }

    /// Fails if the CA has accepted a DNS-01 validation for a host that requires HTTP-01.
    ///
    /// CAs reuse an account's valid authorizations, so any namespace could otherwise get a certificate for a
    /// domain of `--acme-wildcard`. They are deactivated (RFC 8555, section 7.5.2), so that the next order
    /// gets new challenges.
    async fn reject_reused(&self, order: &mut Order) -> Result<(), Error> {
        retry_bad_nonce!(fetch_authorizations(order)).map_err(|error| self.classify(&error))?;

        let mut reused = Vec::new();
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization.map_err(|error| self.classify(&error))?;
            let host = authorization.identifier().to_string();
            if self.dns_hosts.contains(&host) {
                continue;
            }

            let state = retry_bad_nonce!(authorization.refresh()).map_err(|error| self.classify(&error))?;
            let is_reused = state.challenges.iter().any(|challenge| {
                challenge.r#type == ChallengeType::Dns01 && challenge.status == ChallengeStatus::Valid
            });
            if is_reused {
                retry_bad_nonce!(authorization.deactivate()).map_err(|error| self.classify(&error))?;
                reused.push(host);
            }
        }

        if reused.is_empty() {
            return Ok(());
        }
        let reason = format!(
            "the CA reused a DNS-01 validation of {}, but this Secret requires HTTP-01",
            reused.join(", ")
        );
        Err(Error::new(Cause::ReusedAuthorization, reason))
    }

    /// Creates all TXT records, and then waits for them. A name and its wildcard need two at the same name.
    async fn publish_records(&self, provider: &Provider, pending: &[Challenge]) -> Result<(), Error> {
        let mut challenges = Vec::new();
        let mut domains = Vec::new();
        for challenge in pending {
            if let Some(value) = &challenge.dns_value {
                challenges.push((challenge, value));
                domains.push(validated_name(&challenge.host));
            }
        }
        if challenges.is_empty() {
            return Ok(());
        }

        let locations = Location::of_challenges(&domains, &provider.name_servers).await?;
        let mut published = Vec::new();
        for ((challenge, value), location) in challenges.into_iter().zip(locations) {
            let record = Record {
                name: location.name.clone(),
                value: value.clone(),
                domain: validated_name(&challenge.host).to_string(),
                key_authorization: challenge.key_authorization.clone(),
            };

            self.create_record(provider, &record).await?;
            published.push((location, record.value));
        }

        Location::wait_for_all(&published, Instant::now() + provider.propagation_timeout).await?;
        sleep(provider.settling_delay()).await;
        Ok(())
    }

    async fn create_record(&self, provider: &Provider, record: &Record) -> Result<(), Error> {
        let addition = self.store.state.lock().journal.add(record, now())?;

        let result = match self.store.save().await {
            Ok(()) => provider.create(record).await,
            Err(error) => Err(error),
        };
        self.store
            .state
            .lock()
            .journal
            .created(record, addition, &result, now());
        result
    }

    /// Counts the order and its validations as failed, in case the process exits before they complete.
    fn start_validations(&self, pending: &[Challenge]) {
        let mut state = self.store.state.lock();

        let mut responses = BTreeMap::new();
        for challenge in pending {
            let cause = self.failure_cause(&challenge.host);
            state.limits.start_validation(&challenge.host, cause, now());
            if challenge.dns_value.is_none() {
                responses.insert(challenge.token.clone(), challenge.key_authorization.clone());
            }
        }

        let secret = self.secret.to_string();
        let error = Error::new(Cause::Interrupted, "the server stopped during the order");
        let interrupted = Failure::new(&error, self.inputs, state.failures.get(&secret), now());
        state.validations.insert(
            secret,
            Validation {
                responses,
                interrupted,
            },
        );
    }

    fn cancel_validations(&self, hosts: &[&str]) {
        let mut state = self.store.state.lock();
        for host in hosts {
            state.limits.cancel_validation(host);
        }
    }

    /// Stores the challenges, and notifies the CA of each. Removes its host from `unrequested` before that.
    async fn request_validations(&self, order: &mut Order, unrequested: &mut Vec<&str>) -> Result<(), Error> {
        self.store.save().await?;
        if unrequested.iter().any(|host| !self.dns_hosts.contains(*host)) {
            sleep(self.ingress_delay()).await;
        }

        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization.map_err(|error| self.classify(&error))?;
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }

            let host = authorization.identifier().to_string();
            let Some(mut challenge) = authorization.challenge(self.challenge_type(&host)) else {
                continue;
            };
            unrequested.retain(|other| *other != host);

            // Some CAs validate before they respond, and return the challenge's error.
            if let Err(error) = retry_bad_nonce!(challenge.set_ready()) {
                return Err(classify(
                    &error,
                    self.https.last_response(),
                    self.failure_cause(&host),
                ));
            }
        }
        Ok(())
    }

    /// Takes back the validations that have succeeded, and returns the reason of the first failed one. The
    /// order itself often lacks it.
    async fn review(&self, order: &mut Order, pending: &[Challenge]) -> Option<Error> {
        // After an error, the authorizations before it still count.
        _ = retry_bad_nonce!(fetch_authorizations(order));

        let mut first = None;
        let mut authorizations = order.authorizations();
        while let Some(Ok(mut authorization)) = authorizations.next().await {
            let Ok(state) = retry_bad_nonce!(authorization.refresh()) else {
                break;
            };

            let host = state.identifier().to_string();
            if state.status == AuthorizationStatus::Valid {
                if pending.iter().any(|challenge| challenge.host == host) {
                    self.cancel_validations(&[host.as_str()]);
                }
                continue;
            }

            let problem = state
                .challenges
                .iter()
                .find_map(|challenge| challenge.error.as_ref());
            if first.is_none()
                && let Some(problem) = problem
            {
                let cause = ca_error::cause(problem).unwrap_or(self.failure_cause(&host));
                let reason = format!(
                    "the CA could not validate {host}: {}",
                    ca_error::describe(problem)
                );
                first = Some(Error::new(cause, reason));
            }
        }
        first
    }

    fn challenge_type(&self, host: &str) -> ChallengeType {
        if self.dns_hosts.contains(host) {
            ChallengeType::Dns01
        } else {
            ChallengeType::Http01
        }
    }

    fn ingress_delay(&self) -> Duration {
        let state = self.store.state.lock();
        match state.failures.get(&self.secret.to_string()) {
            Some(failure) if failure.cause == Cause::Refused => INGRESS_RETRY_DELAY,
            _ => INGRESS_DELAY,
        }
    }

    fn failure_cause(&self, host: &str) -> Cause {
        if self.dns_hosts.contains(host) {
            Cause::DnsValidation
        } else {
            Cause::Refused
        }
    }

    fn classify(&self, error: &instant_acme::Error) -> Error {
        classify(error, self.https.last_response(), Cause::Other)
    }
}

/// Fetches the authorizations that `order` has not cached. Polling an order clears that cache, and its
/// iterator cannot repeat a request whose nonce was rejected.
async fn fetch_authorizations(order: &mut Order) -> Result<(), instant_acme::Error> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        authorization?;
    }
    Ok(())
}

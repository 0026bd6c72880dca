//! One attempt to get a certificate into a Secret (RFC 8555).

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use instant_acme::{
    Account, AuthorizationStatus, ChallengeType, Identifier, NewAccount, NewOrder, OrderStatus, Problem,
    RetryPolicy,
};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::NAMESPACE_SYSTEM;
use svcnet_runtime::backoff::Backoff;

use crate::config::Config;
use crate::https::Https;
use crate::objects::{Challenge, Failures, Objects, WriteMode};
use crate::plan::{Cause, Error, renew_at};
use crate::secret::Secret;
use crate::view::{Certificate, Hosts};

const ACCOUNT_SECRET: &str = "svcnet-acme-account";
/// The time for all ingresses to see the challenges.
const PROPAGATION_DELAY: Duration = Duration::from_secs(2);
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(90));
/// Bounds an order whose CA responds slowly to each request.
const ORDER_TIMEOUT: Duration = Duration::from_secs(300);
/// An issued certificate counts against the CA's limits, so it is worth several attempts to store.
const STORE_ATTEMPTS: u32 = 20;

pub(crate) struct Order {
    pub(crate) config: Arc<Config>,
    pub(crate) objects: Objects,
    pub(crate) secret: ObjectKey,
    pub(crate) hosts: Hosts,
    /// The back-offs to store with the challenges. They count this order as refused, in case the process
    /// exits before the order completes.
    pub(crate) failures: Failures,
}

pub(crate) enum Outcome {
    Issued(Certificate),
    /// The Secret was already up to date, but the watch had not reported that yet.
    Current(Certificate),
}

/// Whether an order may use the account that is stored in the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AccountPolicy {
    Reuse,
    /// The CA no longer knows the stored account.
    Replace,
}

/// A certificate chain and its private key, in PEM.
struct CertifiedKey {
    chain: String,
    key: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ChallengeAction {
    List,
    /// Also notify the CA that each challenge is ready for validation.
    SetReady,
}

impl Order {
    pub(crate) async fn run(&self, now: i64) -> Result<Outcome, Error> {
        let existing = self.objects.secret(&self.secret).await?;
        if existing.as_ref().is_some_and(|secret| !secret.is_managed()) {
            return Err(Error::new(
                Cause::Foreign,
                "it exists, and svcnet does not manage it",
            ));
        }
        if let Some(issued) = existing.as_ref().and_then(Certificate::of)
            && self.is_current(&issued, now)
        {
            return Ok(Outcome::Current(issued));
        }

        // Detect a rejection by a quota or an admission policy before it wastes a certificate.
        self.objects
            .write_secret(
                &self.secret,
                &self.secret_with(existing, "", ""),
                WriteMode::DryRun,
            )
            .await?;

        let https = Https::new(&self.config.roots)
            .map_err(|error| Error::new(Cause::Unavailable, error.to_string()))?;
        let CertifiedKey { chain, key } =
            tokio::time::timeout(ORDER_TIMEOUT, self.obtain(&https))
                .await
                .map_err(|_| Error::new(Cause::Refused, "the CA did not complete the order in time"))??;

        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
        let mut attempts = 1;
        let issued = loop {
            match self.store(&chain, &key).await {
                Err(error) if error.cause == Cause::Unavailable && attempts < STORE_ATTEMPTS => {
                    attempts += 1;
                    tokio::time::sleep(backoff.next_delay()).await;
                }
                stored => break stored?,
            }
        };

        // Treat a certificate that is already due as a failure, or the next order would follow immediately.
        if !self.is_current(&issued, now) {
            let reason = "the new certificate lacks a host, or is due for renewal: check this server's clock";
            return Err(Error::new(Cause::Refused, reason));
        }
        Ok(Outcome::Issued(issued))
    }

    fn is_current(&self, issued: &Certificate, now: i64) -> bool {
        renew_at(Some(issued), &self.hosts, &self.config.server) > now
    }

    /// Keeps the other fields of an existing Secret.
    fn secret_with(&self, existing: Option<Secret>, chain: &str, key: &str) -> Secret {
        let mut secret = existing.unwrap_or_else(|| Secret::tls(&self.secret.name));
        secret.set_certificate(&self.config.server, chain, key);
        secret
    }

    async fn store(&self, chain: &str, key: &str) -> Result<Certificate, Error> {
        let existing = self.objects.secret(&self.secret).await?;
        if existing.as_ref().is_some_and(|secret| !secret.is_managed()) {
            return Err(Error::new(
                Cause::Foreign,
                "another program has created it meanwhile",
            ));
        }

        let secret = self.secret_with(existing, chain, key);
        let issued = Certificate::of(&secret)
            .ok_or_else(|| Error::new(Cause::Refused, "the CA returned an invalid certificate"))?;
        self.objects
            .write_secret(&self.secret, &secret, WriteMode::Persist)
            .await?;
        Ok(issued)
    }

    /// Orders a certificate for a new private key.
    async fn obtain(&self, https: &Https) -> Result<CertifiedKey, Error> {
        let mut order = self.new_order(https).await?;
        self.validate(&mut order, https).await?;

        let (request, key) =
            signing_request(&self.hosts).map_err(|error| Error::new(Cause::Refused, error.to_string()))?;
        order
            .finalize_csr(request.der())
            .await
            .map_err(|error| classify(error, https))?;
        let chain = order
            .poll_certificate(&POLLING)
            .await
            .map_err(|error| classify(error, https))?;
        Ok(CertifiedKey { chain, key })
    }

    async fn new_order(&self, https: &Https) -> Result<instant_acme::Order, Error> {
        let identifiers: Vec<Identifier> = self.hosts.iter().cloned().map(Identifier::Dns).collect();
        let new_order = NewOrder::new(&identifiers);

        let account = self.account(https, AccountPolicy::Reuse).await?;
        let created = match account.new_order(&new_order).await {
            Err(instant_acme::Error::Api(problem))
                if ProblemType::of(&problem) == Some(ProblemType::AccountDoesNotExist) =>
            {
                let account = self.account(https, AccountPolicy::Replace).await?;
                account.new_order(&new_order).await
            }
            other => other,
        };
        created.map_err(|error| classify(error, https))
    }

    /// Publishes the challenges, and waits until the CA has validated them.
    async fn validate(&self, order: &mut instant_acme::Order, https: &Https) -> Result<(), Error> {
        let pending = challenges(order, ChallengeAction::List)
            .await
            .map_err(|error| classify(error, https))?;
        self.objects.publish(&self.failures, &pending).await?;
        if !pending.is_empty() {
            tokio::time::sleep(PROPAGATION_DELAY).await;
            challenges(order, ChallengeAction::SetReady)
                .await
                .map_err(|error| classify(error, https))?;
        }

        let error = match order.poll_ready(&POLLING).await {
            Ok(OrderStatus::Ready) => return Ok(()),
            Ok(_) => Error::new(Cause::Refused, "the order is invalid"),
            Err(error) => classify(error, https),
        };
        Err(validation_error(order).await.unwrap_or(error))
    }

    /// The stored account, or a new one if there is none for this CA and e-mail address.
    async fn account(&self, https: &Https, policy: AccountPolicy) -> Result<Account, Error> {
        let Config { server, email, .. } = &*self.config;
        let builder = Account::builder_with_http(Box::new(https.clone()));
        let owner = format!("{email} {server}");

        let key = ObjectKey::new(NAMESPACE_SYSTEM, ACCOUNT_SECRET);
        let mut secret = self
            .objects
            .secret(&key)
            .await?
            .unwrap_or_else(|| Secret::opaque(ACCOUNT_SECRET));
        if policy == AccountPolicy::Reuse
            && secret.data("owner") == owner.as_bytes()
            && let Ok(credentials) = serde_json::from_slice(&secret.data("credentials"))
        {
            return builder
                .from_credentials(credentials)
                .await
                .map_err(|error| classify(error, https));
        }

        let contact = format!("mailto:{email}");
        let new = NewAccount {
            contact: &[&contact],
            terms_of_service_agreed: true,
            only_return_existing: false,
        };

        let (account, credentials) = builder
            .create(&new, server.clone(), None)
            .await
            .map_err(|error| classify(error, https))?;

        let credentials = serde_json::to_vec(&credentials).unwrap_or_default();
        secret.replace_data(&[("owner", owner.as_bytes()), ("credentials", &credentials)]);
        self.objects
            .write_secret(&key, &secret, WriteMode::Persist)
            .await?;
        Ok(account)
    }
}

/// Returns the pending challenges of an order.
async fn challenges(
    order: &mut instant_acme::Order,
    action: ChallengeAction,
) -> Result<Vec<Challenge>, instant_acme::Error> {
    let mut pending = Vec::new();
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if authorization.status != AuthorizationStatus::Pending {
            continue;
        }

        let mut challenge = authorization
            .challenge(ChallengeType::Http01)
            .ok_or(instant_acme::Error::Unsupported("HTTP-01"))?;
        pending.push(Challenge {
            token: challenge.token.clone(),
            response: challenge.key_authorization().as_str().to_string(),
        });
        if action == ChallengeAction::SetReady {
            challenge.set_ready().await?;
        }
    }

    Ok(pending)
}

/// Finds the reason for a failed validation in the authorizations, because the order itself often lacks it.
async fn validation_error(order: &mut instant_acme::Order) -> Option<Error> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization.ok()?;
        let state = authorization.refresh().await.ok()?;
        if let Some(problem) = state
            .challenges
            .iter()
            .find_map(|challenge| challenge.error.as_ref())
        {
            let reason = format!(
                "the CA could not validate {}: {}",
                state.identifier(),
                detail(problem)
            );
            return Some(Error::new(Cause::Refused, reason));
        }
    }
    None
}

fn signing_request(hosts: &Hosts) -> Result<(rcgen::CertificateSigningRequest, String), rcgen::Error> {
    let names: Vec<String> = hosts.iter().cloned().collect();
    let mut parameters = rcgen::CertificateParams::new(names)?;
    parameters.distinguished_name = rcgen::DistinguishedName::new();

    let key = rcgen::KeyPair::generate()?;
    Ok((parameters.serialize_request(&key)?, key.serialize_pem()))
}

/// The error types of RFC 8555, section 6.7, that are handled specially.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProblemType {
    AccountDoesNotExist,
    BadNonce,
    RateLimited,
}

impl ProblemType {
    fn of(problem: &Problem) -> Option<Self> {
        match problem.r#type.as_deref()? {
            "urn:ietf:params:acme:error:accountDoesNotExist" => Some(Self::AccountDoesNotExist),
            "urn:ietf:params:acme:error:badNonce" => Some(Self::BadNonce),
            "urn:ietf:params:acme:error:rateLimited" => Some(Self::RateLimited),
            _ => None,
        }
    }
}

fn detail(problem: &Problem) -> String {
    problem.detail.clone().unwrap_or_else(|| problem.to_string())
}

fn classify(error: instant_acme::Error, https: &Https) -> Error {
    let problem = match &error {
        instant_acme::Error::Api(problem) => Some(problem),
        _ => None,
    };
    let text = problem.map_or_else(|| error.to_string(), detail);
    let problem_type = problem.and_then(ProblemType::of);
    let is_rate_limited = problem_type == Some(ProblemType::RateLimited);
    let is_bad_nonce = problem_type == Some(ProblemType::BadNonce);

    let response = https.last_response();
    let (cause, reason) = match response.map(|response| response.status) {
        None => (Cause::Unavailable, format!("cannot reach the CA: {text}")),
        Some(status) if status == StatusCode::TOO_MANY_REQUESTS || is_rate_limited => {
            let text = problem.map_or_else(|| status.to_string(), detail);
            (Cause::RateLimited, format!("the CA limits the rate: {text}"))
        }
        Some(status) if status.is_server_error() || is_bad_nonce => {
            (Cause::Unavailable, format!("the CA responds with {status}"))
        }
        Some(_) => (Cause::Refused, format!("the CA did not issue it: {text}")),
    };

    Error {
        retry_at: response.and_then(|response| response.retry_at),
        ..Error::new(cause, reason)
    }
}

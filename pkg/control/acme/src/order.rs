//! One attempt to get a certificate into a Secret (RFC 8555).

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use instant_acme::{
    Account, AuthorizationStatus, ChallengeType, Identifier, NewAccount, NewOrder, OrderStatus, Problem,
    RetryPolicy,
};
use serde_json::{Value, json};
use svcnet_api::Fields as _;
use svcnet_api::types::ObjectKey;
use svcnet_api::wellknown::NAMESPACE_SYSTEM;
use svcnet_runtime::backoff::Backoff;

use crate::config::Config;
use crate::https::Https;
use crate::objects::{Failures, Objects};
use crate::plan::{Cause, Error, renew_at};
use crate::view::{ANNOTATION_SERVER, Hosts, Issued, LABEL_MANAGED, is_managed};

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
    /// Stored with the challenges. They count this order as refused, in case the process exits meanwhile.
    pub(crate) failures: Failures,
}

pub(crate) enum Outcome {
    Issued(Issued),
    /// The Secret was up to date, and the watch late.
    Current(Issued),
}

impl Order {
    pub(crate) async fn run(&self, now: i64) -> Result<Outcome, Error> {
        let existing = self.objects.secret(&self.secret).await?;
        if existing.as_ref().is_some_and(|secret| !is_managed(secret)) {
            return Err(Error::new(
                Cause::Foreign,
                "it exists, and svcnet does not manage it",
            ));
        }
        let is_current = |issued: &Issued| renew_at(Some(issued), &self.hosts, &self.config.server) > now;
        if let Some(issued) = existing.as_ref().and_then(Issued::of).filter(is_current) {
            return Ok(Outcome::Current(issued));
        }
        // A quota or a policy must not waste a certificate.
        self.objects
            .write_secret(&self.secret, &self.secret_with(existing, "", ""), true)
            .await?;

        let https = Https::new(&self.config.roots)
            .map_err(|error| Error::new(Cause::Unavailable, error.to_string()))?;
        let too_slow = |_| Error::new(Cause::Refused, "the CA did not complete the order in time");
        let (chain, key) = tokio::time::timeout(ORDER_TIMEOUT, self.obtain(&https))
            .await
            .map_err(too_slow)??;

        let (mut backoff, mut attempts) = (
            Backoff::new(Duration::from_secs(1), Duration::from_secs(30)),
            1..STORE_ATTEMPTS,
        );
        let issued = loop {
            match self.store(&chain, &key).await {
                Err(error) if error.cause == Cause::Unavailable && attempts.next().is_some() => {
                    tokio::time::sleep(backoff.next_delay()).await;
                }
                stored => break stored?,
            }
        };
        // Otherwise the next order would follow at once.
        if !is_current(&issued) {
            let reason = "the new certificate lacks a host, or is due for renewal: check this server's clock";
            return Err(Error::new(Cause::Refused, reason));
        }
        Ok(Outcome::Issued(issued))
    }

    /// Keeps the other fields of an existing Secret.
    fn secret_with(&self, existing: Option<Value>, chain: &str, key: &str) -> Value {
        let new = || json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": {"name": self.secret.name}});
        let mut secret = existing.unwrap_or_else(new);
        secret["metadata"]["labels"][LABEL_MANAGED] = "true".into();
        secret["metadata"]["annotations"][ANNOTATION_SERVER] = self.config.server.as_str().into();
        secret["data"]["tls.crt"] = STANDARD.encode(chain).into();
        secret["data"]["tls.key"] = STANDARD.encode(key).into();
        secret
    }

    async fn store(&self, chain: &str, key: &str) -> Result<Issued, Error> {
        let existing = self.objects.secret(&self.secret).await?;
        if existing.as_ref().is_some_and(|secret| !is_managed(secret)) {
            return Err(Error::new(
                Cause::Foreign,
                "another program has created it meanwhile",
            ));
        }
        let secret = self.secret_with(existing, chain, key);
        let issued = Issued::of(&secret)
            .ok_or_else(|| Error::new(Cause::Refused, "the CA returned an invalid certificate"))?;
        self.objects.write_secret(&self.secret, &secret, false).await?;
        Ok(issued)
    }

    /// Returns the chain and its new private key, in PEM.
    async fn obtain(&self, https: &Https) -> Result<(String, String), Error> {
        let failed = |error| classify(error, https);
        let identifiers: Vec<Identifier> = self.hosts.iter().cloned().map(Identifier::Dns).collect();
        let new_order = NewOrder::new(&identifiers);
        let mut order = match self.account(https, false).await?.new_order(&new_order).await {
            Err(instant_acme::Error::Api(problem)) if is(&problem, "accountDoesNotExist") => {
                self.account(https, true).await?.new_order(&new_order).await
            }
            other => other,
        }
        .map_err(failed)?;

        let challenges = challenges(&mut order, false).await.map_err(failed)?;
        self.objects.publish(&self.failures, &challenges).await?;
        if !challenges.is_empty() {
            tokio::time::sleep(PROPAGATION_DELAY).await;
            self::challenges(&mut order, true).await.map_err(failed)?;
        }
        match order.poll_ready(&POLLING).await {
            Ok(OrderStatus::Ready) => {}
            Ok(_) => {
                return Err(validation_error(&mut order)
                    .await
                    .unwrap_or_else(|| Error::new(Cause::Refused, "the order is invalid")));
            }
            Err(error) => {
                let error = failed(error);
                return Err(validation_error(&mut order).await.unwrap_or(error));
            }
        }

        let (request, key) =
            signing_request(&self.hosts).map_err(|error| Error::new(Cause::Refused, error.to_string()))?;
        order.finalize_csr(request.der()).await.map_err(failed)?;
        Ok((order.poll_certificate(&POLLING).await.map_err(failed)?, key))
    }

    /// The stored account, or a new one if there is none for this CA and e-mail address.
    async fn account(&self, https: &Https, is_lost: bool) -> Result<Account, Error> {
        let (Config { server, email, .. }, key) =
            (&*self.config, ObjectKey::new(NAMESPACE_SYSTEM, ACCOUNT_SECRET));
        let (builder, owner) = (
            Account::builder_with_http(Box::new(https.clone())),
            format!("{email} {server}"),
        );
        let new = || json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": ACCOUNT_SECRET}});
        let mut secret = self.objects.secret(&key).await?.unwrap_or_else(new);

        let field = |name| STANDARD.decode(secret["data"].text(name)).unwrap_or_default();
        if !is_lost
            && field("owner") == owner.as_bytes()
            && let Ok(credentials) = serde_json::from_slice(&field("credentials"))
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
        secret["data"] =
            json!({"owner": STANDARD.encode(owner), "credentials": STANDARD.encode(credentials)});
        self.objects.write_secret(&key, &secret, false).await?;
        Ok(account)
    }
}

/// The tokens and responses of the pending challenges. With `are_served`, asks the CA to validate them.
async fn challenges(
    order: &mut instant_acme::Order,
    are_served: bool,
) -> Result<Vec<(String, String)>, instant_acme::Error> {
    let (mut authorizations, mut all) = (order.authorizations(), Vec::new());
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if authorization.status != AuthorizationStatus::Pending {
            continue;
        }
        let mut challenge = authorization
            .challenge(ChallengeType::Http01)
            .ok_or(instant_acme::Error::Unsupported("HTTP-01"))?;
        all.push((
            challenge.token.clone(),
            challenge.key_authorization().as_str().to_string(),
        ));
        if are_served {
            challenge.set_ready().await?;
        }
    }
    Ok(all)
}

/// The order itself often lacks the reason for a failed validation.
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
    let mut parameters = rcgen::CertificateParams::new(Vec::from_iter(hosts.iter().cloned()))?;
    parameters.distinguished_name = rcgen::DistinguishedName::new();
    let key = rcgen::KeyPair::generate()?;
    Ok((parameters.serialize_request(&key)?, key.serialize_pem()))
}

fn is(problem: &Problem, name: &str) -> bool {
    problem
        .r#type
        .as_deref()
        .and_then(|urn| urn.strip_prefix("urn:ietf:params:acme:error:"))
        == Some(name)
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
    let is = |name| problem.is_some_and(|problem| is(problem, name));

    let (cause, reason) = match https.last_response() {
        None => (Cause::Unavailable, format!("cannot reach the CA: {text}")),
        Some((status, _)) if status == StatusCode::TOO_MANY_REQUESTS || is("rateLimited") => {
            let text = problem.map_or_else(|| status.to_string(), detail);
            (Cause::RateLimited, format!("the CA limits the rate: {text}"))
        }
        Some((status, _)) if status.is_server_error() || is("badNonce") => {
            (Cause::Unavailable, format!("the CA responds with {status}"))
        }
        Some(_) => (Cause::Refused, format!("the CA did not issue it: {text}")),
    };
    Error {
        retry_at: https.last_response().and_then(|(_, retry_at)| retry_at),
        ..Error::new(cause, reason)
    }
}

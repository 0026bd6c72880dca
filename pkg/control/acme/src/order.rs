//! One attempt to get a certificate into a Secret (RFC 8555).

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use instant_acme::{CertificateIdentifier, OrderStatus};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::backoff::Backoff;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::account::Registrar;
use crate::ca_error::{classify, retry_bad_nonce};
use crate::certificate::Certificate;
use crate::clock::now;
use crate::config::Config;
use crate::dns::Provider;
use crate::domains::Hosts;
use crate::https::Https;
use crate::limits::Urgency;
use crate::objects::{Objects, WriteMode};
use crate::plan::{Cause, Error, Inputs, renew_at};
use crate::secret::Secret;
use crate::state::Store;
use crate::validation::{POLLING, Validator};

/// Bounds an order whose peers respond slowly to each request. The wait for name servers is added.
const ORDER_TIMEOUT: Duration = Duration::from_secs(300);
/// An issued certificate counts against the CA's limits, so it is worth several attempts to store.
const STORE_ATTEMPTS: u32 = 20;

pub(crate) struct Order {
    pub(crate) config: Arc<Config>,
    pub(crate) objects: Objects,
    pub(crate) store: Arc<Store>,
    /// Serializes the creation of orders, so that a rate limit stops all later ones.
    pub(crate) account: Arc<Semaphore>,
    pub(crate) secret: ObjectKey,
    pub(crate) urgency: Urgency,
    pub(crate) inputs: Inputs,
    pub(crate) dns_hosts: Hosts,
    /// `None` if no host is validated by DNS-01.
    pub(crate) provider: Option<Arc<Provider>>,
    /// The certificate that the controller has found to be due.
    pub(crate) outdated: Option<Certificate>,
}

pub(crate) enum Outcome {
    Issued(Certificate),
    /// The Secret was already up to date, but the watch had not reported that yet.
    Current(Certificate),
    /// Another order has met a limit meanwhile.
    Postponed,
}

/// A certificate chain and its private key, in PEM.
struct CertifiedKey {
    chain: String,
    key: String,
}

impl Order {
    pub(crate) async fn run(&self) -> Result<Outcome, Error> {
        let started_at = now();
        let existing = self.objects.secret(&self.secret).await?;
        if let Some(reason) = existing.as_ref().and_then(Secret::foreign_reason) {
            return Err(Error::new(Cause::Foreign, reason));
        }

        let previous = existing.as_ref().and_then(Certificate::of);
        if previous != self.outdated
            && let Some(issued) = &previous
            && self.is_current(issued, started_at)
        {
            return Ok(Outcome::Current(issued.clone()));
        }

        // Detect a rejection by a quota or an admission policy before it wastes a certificate.
        let placeholder = self.secret_with(existing, "", "");
        self.objects
            .write_secret(&self.secret, &placeholder, WriteMode::DryRun)
            .await?;

        let https = Https::new(&self.config.roots)
            .map_err(|error| Error::new(Cause::Unavailable, error.to_string()))?;
        let Some(order) = self.create(&https, previous.as_ref()).boxed().await? else {
            return Ok(Outcome::Postponed);
        };

        let propagation = self
            .provider
            .as_ref()
            .map(|provider| provider.propagation_timeout);
        let completion = self.complete(order, &https).boxed();
        let certified = timeout(ORDER_TIMEOUT + propagation.unwrap_or_default(), completion)
            .await
            .map_err(|_| Error::new(Cause::Other, "the order did not complete in time"))??;

        let issued = self.store_with_retries(&certified).await?;
        let is_scheduled = renew_at(previous.as_ref(), &self.inputs).is_some_and(|at| at <= started_at);
        if is_scheduled && issued.is_short_lived() {
            self.cancel_duplicate();
        }

        // Treat a certificate that is already due as a failure, or the next order would follow immediately.
        if !self.is_current(&issued, started_at) {
            let reason = "the new certificate lacks a host, or is due for renewal: check this server's clock";
            return Err(Error::new(Cause::Other, reason));
        }
        Ok(Outcome::Issued(issued))
    }

    fn is_current(&self, issued: &Certificate, now: i64) -> bool {
        renew_at(Some(issued), &self.inputs).is_some_and(|at| at > now)
    }

    /// Creates the order at the CA. Returns `None` if a limit postpones it.
    async fn create(
        &self,
        https: &Https,
        previous: Option<&Certificate>,
    ) -> Result<Option<instant_acme::Order>, Error> {
        let _permit = self.account.acquire().await;
        let namespace = &self.secret.namespace;
        let delay = self
            .store
            .state
            .lock()
            .limits
            .order_delay(namespace, self.urgency, now());
        if delay.is_some() {
            return Ok(None);
        }

        let registrar = Registrar {
            config: &self.config,
            objects: &self.objects,
            https,
        };
        let replaces = previous.and_then(|previous| self.replaced_id(previous));
        let created = registrar.new_order(&self.inputs.hosts, replaces).await;

        let mut state = self.store.state.lock();
        match &created {
            Ok(_) => state.limits.add_order(namespace, now()),
            Err(error) => state.limits.pause_for(error, namespace, now()),
        }
        created.map(Some)
    }

    /// An order replaces a certificate from the same CA with which it shares a host (RFC 9773, section 5).
    fn replaced_id<'a>(&self, previous: &'a Certificate) -> Option<&'a CertificateIdentifier<'static>> {
        if previous.server != self.inputs.server || previous.hosts.is_disjoint(&self.inputs.hosts) {
            return None;
        }
        previous.id.as_ref()
    }

    /// Has the hosts validated, and gets a certificate for a new private key.
    async fn complete(&self, mut order: instant_acme::Order, https: &Https) -> Result<CertifiedKey, Error> {
        let validator = Validator {
            https,
            store: &self.store,
            secret: &self.secret,
            inputs: &self.inputs,
            dns_hosts: &self.dns_hosts,
            provider: self.provider.as_deref(),
        };
        validator.validate(&mut order).await?;

        let (request, key) = signing_request(&self.inputs.hosts)
            .map_err(|error| Error::new(Cause::Other, error.to_string()))?;

        // The certificate counts from now on, because it may be issued although this process never sees it.
        self.store
            .state
            .lock()
            .limits
            .add_duplicate(&self.inputs.hosts, now());
        if let Err(error) = self.store.save().await {
            self.cancel_duplicate();
            return Err(error);
        }

        if let Err(error) = retry_bad_nonce!(order.finalize_csr(request.der())) {
            if https.last_response().is_some() {
                self.cancel_duplicate();
            }
            return Err(classify(&error, https.last_response(), Cause::Other));
        }

        match retry_bad_nonce!(order.poll_certificate(&POLLING)) {
            Ok(chain) => Ok(CertifiedKey { chain, key }),
            Err(error) => {
                if order.state().status == OrderStatus::Invalid {
                    self.cancel_duplicate();
                }
                Err(classify(&error, https.last_response(), Cause::Other))
            }
        }
    }

    fn cancel_duplicate(&self) {
        self.store
            .state
            .lock()
            .limits
            .cancel_duplicate(&self.inputs.hosts);
    }

    /// Keeps the other fields of an existing Secret.
    fn secret_with(&self, existing: Option<Secret>, chain: &str, key: &str) -> Secret {
        let mut secret = existing.unwrap_or_else(|| Secret::tls(&self.secret.name));
        secret.set_certificate(&self.config.server, chain, key);
        secret
    }

    async fn store_with_retries(&self, certified: &CertifiedKey) -> Result<Certificate, Error> {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
        let mut attempts = 1;
        loop {
            match self.store_once(certified).await {
                Err(error) if error.cause == Cause::ApiUnavailable && attempts < STORE_ATTEMPTS => {
                    attempts += 1;
                    tokio::time::sleep(backoff.next_delay()).await;
                }
                stored => return stored,
            }
        }
    }

    async fn store_once(&self, certified: &CertifiedKey) -> Result<Certificate, Error> {
        let existing = self.objects.secret(&self.secret).await?;
        if existing.as_ref().is_some_and(|secret| !secret.is_managed()) {
            return Err(Error::new(
                Cause::Foreign,
                "another program has created it meanwhile",
            ));
        }

        let secret = self.secret_with(existing, &certified.chain, &certified.key);
        let issued = Certificate::of(&secret)
            .ok_or_else(|| Error::new(Cause::Other, "the CA returned an invalid certificate"))?;
        self.objects
            .write_secret(&self.secret, &secret, WriteMode::Persist)
            .await?;
        Ok(issued)
    }
}

fn signing_request(hosts: &Hosts) -> Result<(rcgen::CertificateSigningRequest, String), rcgen::Error> {
    let names: Vec<String> = hosts.iter().cloned().collect();
    let mut parameters = rcgen::CertificateParams::new(names)?;
    parameters.distinguished_name = rcgen::DistinguishedName::new();

    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    Ok((parameters.serialize_request(&key)?, key.serialize_pem()))
}

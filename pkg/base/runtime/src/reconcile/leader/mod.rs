//! Leader election: of several processes, the holder of a Lease does some work, as in client-go
//! (`tools/leaderelection`). The holder renews the Lease. Others acquire it when it was not renewed for its
//! duration, by their own clocks. A holder that cannot renew stops earlier, or keeps running without writing
//! until it learns whether it still holds the Lease ([`Candidate::hold`]).

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use kube::Api;
use kube::api::PostParams;
use kube::client::Body;
use svcnet_model::types::ObjectKey;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tower::BoxError;

use crate::Context;
use crate::reconcile::events::{Recorder, reference};

/// The timing of an election. The defaults are those of kube-controller-manager (`--leader-elect-…`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Duration of the Lease without a renewal, in whole seconds.
    pub lease: Duration,
    /// How long a holder keeps trying to renew before it stops. Shorter than `lease`.
    pub renew: Duration,
    /// The interval between attempts.
    pub retry: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            lease: Duration::from_secs(15),
            renew: Duration::from_secs(10),
            retry: Duration::from_secs(2),
        }
    }
}

impl Timing {
    /// The timing for work that one node does for all, and that can wait for a minute. Every node competes
    /// for the Lease.
    const BACKGROUND: Self = Self {
        lease: Duration::from_secs(60),
        renew: Duration::from_secs(40),
        retry: Duration::from_secs(15),
    };
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Observed {
    lease: Option<Lease>,
    /// When a change was observed, because clocks of other hosts may be wrong.
    at: Option<Instant>,
}

impl Observed {
    fn update(&mut self, lease: Lease, now: Instant) {
        if self.at.is_none() || self.spec() != lease.spec.as_ref() {
            self.at = Some(now);
        }
        self.lease = Some(lease);
    }

    fn spec(&self) -> Option<&LeaseSpec> {
        self.lease.as_ref()?.spec.as_ref()
    }

    fn holder(&self) -> &str {
        self.spec()
            .and_then(|spec| spec.holder_identity.as_deref())
            .unwrap_or_default()
    }

    /// Whether another holder may still be running.
    fn is_held_by_another(&self, identity: &str, now: Instant) -> bool {
        let seconds = self
            .spec()
            .and_then(|spec| spec.lease_duration_seconds)
            .unwrap_or_default();
        let duration = Duration::from_secs(u64::try_from(seconds).unwrap_or_default());
        let holder = self.holder();
        !holder.is_empty() && holder != identity && self.at.is_some_and(|at| now < at + duration)
    }

    fn desired(&self, key: &ObjectKey, identity: &str, timing: Timing, now: Timestamp) -> Lease {
        let before = self.spec().cloned().unwrap_or_default();
        let is_renewal = self.holder() == identity;
        let mut transitions = before.lease_transitions.unwrap_or_default();
        if self.lease.is_some() && !is_renewal {
            transitions += 1;
        }
        let acquire_time = match before.acquire_time {
            Some(time) if is_renewal => time,
            _ => MicroTime(now),
        };

        let mut lease = self.lease.clone().unwrap_or_else(|| Lease {
            metadata: ObjectMeta {
                name: Some(key.name.clone()),
                namespace: Some(key.namespace.clone()),
                ..ObjectMeta::default()
            },
            spec: None,
        });

        lease.spec = Some(LeaseSpec {
            holder_identity: Some(identity.to_string()),
            lease_duration_seconds: i32::try_from(timing.lease.as_secs()).ok(),
            acquire_time: Some(acquire_time),
            renew_time: Some(MicroTime(now)),
            lease_transitions: Some(transitions),
            ..LeaseSpec::default()
        });
        lease
    }
}

pub struct Candidate {
    leases: Api<Lease>,
    key: ObjectKey,
    /// The leader's work, for log messages, as in `the controllers`.
    work: &'static str,
    identity: String,
    timing: Timing,
    observed: Observed,
    /// When the last successful attempt to acquire or renew the Lease began.
    renewed: watch::Sender<Option<Instant>>,
    recorder: Recorder,
}

impl Candidate {
    /// `names` are the leader's work in log messages, and the component that Events about the Lease come
    /// from.
    pub fn new(
        context: &Context,
        key: ObjectKey,
        names: (&'static str, &'static str),
        timing: Timing,
    ) -> Self {
        let (work, component) = names;
        let (recorder, notices) = Recorder::new(component);
        let writer = notices.write(context.client.clone(), None);
        crate::task::spawn(context.shutdown.clone().run_until_cancelled_owned(writer));

        Self {
            leases: Api::namespaced(context.client.clone(), &key.namespace),
            key,
            work,
            identity: format!("{}_{:016x}", context.node_name, rand::random::<u64>()),
            timing,
            observed: Observed::default(),
            renewed: watch::Sender::new(None),
            recorder,
        }
    }

    /// Returns when this process holds the Lease. Calls `standby` when another one does.
    pub async fn acquire(&mut self, mut standby: impl FnMut()) {
        let work = self.work;
        let mut logged = String::new();
        loop {
            match self.try_acquire_or_renew().await {
                Ok(true) => {
                    tracing::info!(holder = self.identity, "this process runs {work}");
                    self.report("became leader");
                    return;
                }
                Ok(false) if self.observed.holder() != logged => {
                    standby();
                    logged = self.observed.holder().to_string();
                    tracing::info!(
                        holder = logged,
                        "another process runs {work}; waiting for its Lease"
                    );
                }
                Ok(false) => {}
                Err(error) => tracing::debug!(reason = %error, "cannot acquire the Lease of {work} yet"),
            }
            sleep(jittered(self.timing.retry)).await;
        }
    }

    /// Returns when the Lease is lost.
    pub async fn renew(&mut self) {
        loop {
            let deadline = Instant::now() + self.timing.renew;
            loop {
                sleep(self.timing.retry).await;
                match timeout_at(deadline, self.try_acquire_or_renew()).await {
                    Ok(Ok(true)) => break,
                    Ok(Ok(false)) | Err(_) => return,
                    Ok(Err(_)) if Instant::now() >= deadline => return,
                    Ok(Err(error)) => {
                        tracing::debug!(reason = %error, "cannot renew the Lease, retrying")
                    }
                }
            }
        }
    }

    /// Renews the Lease, and returns only when another process has acquired it. Unlike
    /// [`renew`](Self::renew), it outlasts a slow or unavailable server, so the work must write through a
    /// [`fenced`](Self::fenced) client.
    pub async fn hold(&mut self) {
        let work = self.work;
        let mut is_reported = false;
        let mut renewals = crate::ticks::every(self.timing.retry);
        // The first tick is immediate, and the Lease was just acquired.
        renewals.tick().await;

        loop {
            renewals.tick().await;
            let attempt = timeout(self.timing.renew, self.try_to_renew()).await;
            let reason = match attempt {
                Ok(Ok(false)) => return,
                Ok(Ok(true)) => {
                    if is_reported {
                        is_reported = false;
                        tracing::info!("renewed the Lease of {work} again");
                    }
                    continue;
                }
                Ok(Err(error)) => crate::reason(&error),
                Err(_) => "the server did not respond in time".to_string(),
            };

            if !is_reported && !is_fresh(*self.renewed.borrow(), self.timing) {
                is_reported = true;
                tracing::warn!(reason, "cannot renew the Lease of {work}: writes are suspended");
            }
        }
    }

    /// The start of the last successful renewal. Each one shows that the server stores writes.
    pub fn renewals(&self) -> watch::Receiver<Option<Instant>> {
        self.renewed.subscribe()
    }

    /// A client that sends writes only while no other process can hold the Lease. Any other write waits for
    /// the next renewal and then fails, because it may have been planned before a long pause.
    pub fn fenced(&self) -> kube::Client {
        let client = self.leases.clone().into_client();
        let namespace = client.default_namespace().to_string();
        let renewals = self.renewals();
        let timing = self.timing;

        let service = tower::service_fn(move |request: http::Request<Body>| {
            let client = client.clone();
            let mut renewals = renewals.clone();
            async move {
                if !request.method().is_safe() && !is_fresh(*renewals.borrow_and_update(), timing) {
                    _ = renewals.changed().await;
                    return Err(BoxError::from("the leader's Lease was not renewed in time"));
                }
                Ok(client.send(request).await?)
            }
        });
        kube::Client::new(service, namespace)
    }

    /// Tries once to renew the Lease. False if another process may have held it since the last renewal.
    async fn try_to_renew(&mut self) -> Result<bool, kube::Error> {
        let started_at = Instant::now();
        self.read().await?;
        let is_holder = match self.observed.lease {
            Some(_) => self.observed.holder() == self.identity,
            // A server with the embedded store loses this Lease when it restarts.
            None => is_fresh(*self.renewed.borrow(), self.timing),
        };

        if !is_holder {
            return Ok(false);
        }

        self.write(started_at).await
    }

    /// Tries once to acquire or renew the Lease. True if this process holds it now.
    async fn try_acquire_or_renew(&mut self) -> Result<bool, kube::Error> {
        let started_at = Instant::now();
        self.read().await?;
        if self.observed.is_held_by_another(&self.identity, Instant::now()) {
            return Ok(false);
        }
        self.write(started_at).await
    }

    async fn read(&mut self) -> Result<(), kube::Error> {
        match self.leases.get_opt(&self.key.name).await? {
            Some(lease) => self.observed.update(lease, Instant::now()),
            None => self.observed = Observed::default(),
        }
        Ok(())
    }

    /// Writes this process as the holder, in an attempt that began at `started_at`. False if another
    /// candidate was first.
    async fn write(&mut self, started_at: Instant) -> Result<bool, kube::Error> {
        let desired = self
            .observed
            .desired(&self.key, &self.identity, self.timing, Timestamp::now());
        let params = PostParams::default();
        let written = if self.observed.lease.is_some() {
            // The server rejects an outdated revision, so only one candidate succeeds.
            self.leases.replace(&self.key.name, &params, &desired).await
        } else {
            self.leases.create(&params, &desired).await
        };

        match written {
            Ok(lease) => {
                self.observed.update(lease, Instant::now());
                self.renewed.send_replace(Some(started_at));
                Ok(true)
            }
            // Another candidate was first.
            Err(kube::Error::Api(status))
                if status.code == 409 && self.observed.holder() != self.identity =>
            {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Queries whether this process is forbidden to write the Lease. Waits until the server responds.
    async fn is_forbidden(&mut self) -> bool {
        loop {
            match self.try_acquire_or_renew().await {
                Err(kube::Error::Api(status)) if status.code == 403 => return true,
                Err(_) => sleep(jittered(self.timing.retry)).await,
                Ok(_) => return false,
            }
        }
    }

    /// Lets others acquire the Lease immediately.
    pub async fn release(&mut self) {
        let is_holder = self.observed.holder() == self.identity;
        let Some(mut lease) = self.observed.lease.take() else {
            return;
        };
        if !is_holder {
            return;
        }

        let now = Timestamp::now();
        let transitions = lease.spec.and_then(|spec| spec.lease_transitions);
        lease.spec = Some(LeaseSpec {
            holder_identity: Some(String::new()),
            lease_duration_seconds: Some(1),
            acquire_time: Some(MicroTime(now)),
            renew_time: Some(MicroTime(now)),
            lease_transitions: transitions,
            ..LeaseSpec::default()
        });

        let params = PostParams::default();
        let written = self.leases.replace(&self.key.name, &params, &lease);
        // The server may be stopping too. Then the Lease must expire.
        if let Ok(Err(error)) = timeout(self.timing.retry, written).await {
            tracing::debug!(reason = %error, "cannot release the Lease");
        }
    }

    pub fn report(&self, what: &str) {
        let lease = self.observed.lease.as_ref();
        let uid = lease.and_then(|lease| lease.metadata.uid.as_deref());
        let about = reference::<Lease>(&self.key, uid.unwrap_or_default());
        let message = format!("{} {what}", self.identity);
        self.recorder.normal(about, "LeaderElection", message);
    }
}

/// Joins the election for work that one node does for all, and returns whether this process should do it. An
/// agent without permission to write the Lease always should.
pub fn elect(
    context: &Context,
    key: ObjectKey,
    names: (&'static str, &'static str),
) -> watch::Receiver<bool> {
    let (is_leader, receiver) = watch::channel(false);
    let mut candidate = Candidate::new(context, key, names, Timing::BACKGROUND);
    let shutdown = context.shutdown.clone();

    crate::task::spawn(async move {
        if candidate.is_forbidden().await {
            is_leader.send_replace(true);
            shutdown.cancelled().await;
            return;
        }

        while shutdown
            .run_until_cancelled(candidate.acquire(|| {}))
            .await
            .is_some()
        {
            is_leader.send_replace(true);
            if shutdown.run_until_cancelled(candidate.renew()).await.is_none() {
                candidate.release().await;
                return;
            }
            is_leader.send_replace(false);
        }
    });
    receiver
}

/// Whether a renewal is so recent that no other process can have acquired the Lease.
fn is_fresh(renewed: Option<Instant>, timing: Timing) -> bool {
    renewed.is_some_and(|at| at.elapsed() < timing.renew)
}

/// Adds up to 20 % (client-go's `JitterFactor` of 1.2), so that candidates do not try at the same time.
fn jittered(wait: Duration) -> Duration {
    wait.mul_f64(1.0 + 0.2 * rand::random::<f64>())
}

#[cfg(test)]
mod outage_tests;

#[cfg(test)]
mod tests {
    use super::*;

    const TIMING: Timing = Timing {
        lease: Duration::from_secs(15),
        renew: Duration::from_secs(10),
        retry: Duration::from_secs(2),
    };

    fn lease_held_by(identity: &str, at: Timestamp) -> Lease {
        Observed::default().desired(&ObjectKey::new("kube-system", "work"), identity, TIMING, at)
    }

    #[test]
    fn a_lease_expires_by_the_local_clock() {
        let now = Instant::now();
        let long_ago = Timestamp::from_second(1).unwrap();
        let mut observed = Observed::default();
        observed.update(lease_held_by("a", long_ago), now);
        assert!(observed.is_held_by_another("b", now));
        assert!(!observed.is_held_by_another("a", now));

        let later = now + Duration::from_secs(14);

        // An unchanged Lease does not extend it.
        observed.update(lease_held_by("a", long_ago), later);
        assert!(observed.is_held_by_another("b", later));
        assert!(!observed.is_held_by_another("b", later + Duration::from_secs(1)));

        observed.update(lease_held_by("a", Timestamp::from_second(2).unwrap()), later);
        assert!(observed.is_held_by_another("b", later + Duration::from_secs(14)));
    }

    #[test]
    fn transitions_count_new_holders() {
        let now = Instant::now();
        let acquired_at = Timestamp::from_second(1).unwrap();
        let renewed_at = Timestamp::from_second(2).unwrap();
        let mut observed = Observed::default();
        observed.update(lease_held_by("a", acquired_at), now);
        let key = ObjectKey::new("kube-system", "work");

        let spec = observed.desired(&key, "a", TIMING, renewed_at).spec.unwrap();
        assert_eq!(spec.lease_transitions, Some(0));
        assert_eq!(spec.acquire_time, Some(MicroTime(acquired_at)));
        assert_eq!(spec.renew_time, Some(MicroTime(renewed_at)));

        let spec = observed.desired(&key, "b", TIMING, renewed_at).spec.unwrap();
        assert_eq!(spec.lease_transitions, Some(1));
        assert_eq!(spec.acquire_time, Some(MicroTime(renewed_at)));
        assert_eq!(spec.holder_identity.as_deref(), Some("b"));

        let mut released = lease_held_by("", renewed_at);
        released.spec.as_mut().unwrap().holder_identity = Some(String::new());
        observed.update(released, now);
        assert!(!observed.is_held_by_another("b", now));
    }
}

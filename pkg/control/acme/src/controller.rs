//! The loop that starts what is due, and takes note of the results.
//!
//! Jobs are futures of this task, so they stop when the server loses its Lease. The loop itself never waits
//! for a peer: it must keep reading the watches, which other controllers share.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::NAMESPACE_SYSTEM;
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::controller::Events;
use svcnet_runtime::events::Recorder;
use svcnet_runtime::{Context, await_or_pending};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until};

use crate::certificate::Certificate;
use crate::clock::{now, sleep_duration, time};
use crate::config::Config;
use crate::dns::Record;
use crate::objects::Objects;
use crate::order::{Order, Outcome};
use crate::plan::{Cause, Error, Failure, Inputs, renew_at};
use crate::removal;
use crate::renewal_info::{self, Reply, Suggestions};
use crate::report::{Reporter, Snapshot};
use crate::schedule::{Candidate, Slots, yield_to_default};
use crate::state::{State, Store};
use crate::view::{Event, Request, Requests, View};

/// Collecting the requests covers all host names of the cluster, so frequent changes are coalesced.
const COLLECT_INTERVAL_MIN: Duration = Duration::from_millis(250);

struct Controller {
    config: Arc<Config>,
    objects: Objects,
    store: Arc<Store>,
    account: Arc<Semaphore>,
    view: View,
    suggestions: Suggestions,
    reporter: Reporter,
    slots: Slots,
    jobs: FuturesUnordered<BoxFuture<'static, Finished>>,
    /// The version of the DNS provider's Secret in the previous pass.
    dns_version: String,
    has_unsaved_changes: bool,
    is_saving: bool,
    is_fetching_suggestions: bool,
}

/// The result of a job.
enum Finished {
    Order(Box<FinishedOrder>),
    Removal {
        record: Record,
        started_at: i64,
        result: Result<(), Error>,
    },
    Suggestions(Vec<Reply>),
    Save,
}

struct FinishedOrder {
    secret: ObjectKey,
    inputs: Inputs,
    result: Result<Outcome, Error>,
}

pub(crate) async fn run(
    config: Arc<Config>,
    context: Context,
    recorder: Recorder,
    mut events: Events<Event>,
) {
    let objects = Objects(context.client.clone());
    let mut view = View::default();

    let mut loading = load(objects.clone(), config.clone()).boxed();
    let store = loop {
        tokio::select! {
            store = &mut loading => break store,
            Some(event) = events.next() => { view.observe(event); }
        }
    };

    let mut controller = Controller {
        config,
        objects,
        has_unsaved_changes: store.was_outdated,
        store: Arc::new(store),
        account: Arc::new(Semaphore::new(1)),
        view,
        suggestions: Suggestions::default(),
        reporter: Reporter::new(context, recorder),
        slots: Slots::default(),
        jobs: FuturesUnordered::new(),
        dns_version: String::new(),
        is_saving: false,
        is_fetching_suggestions: false,
    };

    loop {
        let next_pass_at = controller.pass(now());
        controller.wait(&mut events, next_pass_at).await;
    }
}

async fn load(objects: Objects, config: Arc<Config>) -> Store {
    let mut backoff = Backoff::default();
    loop {
        match Store::load(&objects, &config).await {
            Ok(store) => return store,
            Err(error) => sleep(backoff.failed_quietly("cannot start ACME, retrying", &error.reason)).await,
        }
    }
}

async fn save(store: Arc<Store>) -> Finished {
    let mut backoff = Backoff::default();
    while let Err(error) = store.save().await {
        sleep(backoff.failed("cannot store the state of ACME, retrying", &error.reason)).await;
    }
    Finished::Save
}

impl Controller {
    /// Starts the jobs that are due, and reports the state. Returns when the next one is due.
    fn pass(&mut self, now: i64) -> Option<i64> {
        let requests = self.view.requests(&self.config)?;

        let store = self.store.clone();
        let mut state = store.state.lock();
        state.prune_limits(now);
        self.slots.prune(&requests.by_secret);

        let dns_version = self
            .view
            .dns_provider()
            .map_or("", |provider| provider.version.as_str());
        if dns_version != self.dns_version {
            self.dns_version = dns_version.to_string();
            state.journal.retry_now();
        }

        // Removals come first, because a failing order would otherwise keep its name busy.
        let candidates = self.candidates(&requests, &mut state, now);
        let deadlines = [
            self.start_removals(&state, now),
            self.start_orders(&candidates, &state, now),
            self.start_suggestions(&state, now),
        ];

        if !self.is_saving && (self.has_unsaved_changes || self.view.lacks_announcement()) {
            self.is_saving = true;
            self.has_unsaved_changes = false;
            self.jobs.push(save(store.clone()).boxed());
        }

        self.reporter.report(&Snapshot {
            config: &self.config,
            view: &self.view,
            skipped: &requests.skipped,
            candidates: &candidates,
            state: &state,
            slots: &self.slots,
            now,
        });
        deadlines.into_iter().flatten().min()
    }

    /// Returns when something has changed or the deadline has come, but not before the shortest interval.
    async fn wait(&mut self, events: &mut Events<Event>, deadline: Option<i64>) {
        let earliest = Instant::now() + COLLECT_INTERVAL_MIN;
        let mut wake_at = deadline.map(|deadline| earliest.max(Instant::now() + sleep_duration(deadline)));

        loop {
            tokio::select! {
                Some(event) = events.next() => {
                    if self.view.observe(event) {
                        wake_at = Some(earliest);
                    }
                }
                Some(finished) = self.jobs.next() => {
                    self.finish(finished);
                    wake_at = Some(earliest);
                }
                () = await_or_pending(wake_at.map(sleep_until)) => break,
            }
        }

        while let Some(Some(event)) = events.next().now_or_never() {
            self.view.observe(event);
        }
    }

    /// Pairs each request with its certificate and its failure, and forgets outdated failures.
    fn candidates<'a>(&mut self, requests: &'a Requests, state: &mut State, now: i64) -> Vec<Candidate<'a>> {
        let mut candidates = Vec::new();
        let mut certificates = Vec::new();
        for (secret, request) in &requests.by_secret {
            let issued = self.view.issued.get(secret);
            let renew_at = renew_at(issued, &self.inputs(request));
            if let Some(issued) = issued
                && renew_at.is_some()
            {
                certificates.push((secret, issued));
            }

            candidates.push(Candidate {
                secret,
                request,
                renew_at,
                suggested_at: None,
                is_short_lived: renew_at.is_some() && issued.is_some_and(Certificate::is_short_lived),
                failure: None,
            });
        }
        self.suggestions.track(certificates.into_iter());

        let mut failures = std::mem::take(&mut state.failures);
        for candidate in &mut candidates {
            candidate.suggested_at = self.suggestions.renew_at(candidate.secret);

            let name = candidate.secret.to_string();
            if let Some(failure) = failures.remove(&name)
                && failure.inputs == self.inputs(candidate.request)
                && candidate.needed_at(&state.limits, now) <= now
            {
                candidate.failure = Some(failure.clone());
                state.failures.insert(name, failure);
            }
        }
        candidates
    }

    fn inputs(&self, request: &Request) -> Inputs {
        let mut dns_version = String::new();
        if !request.dns_hosts.is_empty() {
            dns_version.clone_from(&self.dns_version);
        }

        Inputs {
            hosts: request.hosts.clone(),
            server: self.config.server.clone(),
            dns_version,
        }
    }

    /// Returns when the next order is due. One that waits for a slot starts when a job finishes.
    fn start_orders(&mut self, candidates: &[Candidate<'_>], state: &State, now: i64) -> Option<i64> {
        let mut due = Vec::new();
        let mut deadlines = Vec::new();
        for candidate in candidates {
            let needed_at = candidate.needed_at(&state.limits, now);
            let due_at = candidate.due_at(&state.limits, now);

            // A limit becomes a problem when the certificate is needed.
            if needed_at > now {
                deadlines.push(needed_at);
            } else if due_at > now {
                deadlines.push(due_at);
            } else if candidate.request.dns_hosts.is_empty() || self.view.dns_provider().is_some() {
                due.push(candidate);
            }
        }

        yield_to_default(&mut due, candidates, &state.limits, now);
        while let Some(candidate) = self.slots.start_order(&due) {
            let Candidate { secret, request, .. } = *candidate;
            let mut provider = None;
            if !request.dns_hosts.is_empty() {
                provider = self.view.dns_provider().cloned();
            }

            let order = Order {
                config: self.config.clone(),
                objects: self.objects.clone(),
                store: self.store.clone(),
                account: self.account.clone(),
                secret: secret.clone(),
                urgency: candidate.urgency(),
                inputs: self.inputs(request),
                dns_hosts: request.dns_hosts.clone(),
                provider,
                outdated: self.view.issued.get(secret).cloned(),
            };
            self.jobs.push(Box::pin(async move {
                let result = order.run().await;
                Finished::Order(Box::new(FinishedOrder {
                    secret: order.secret,
                    inputs: order.inputs,
                    result,
                }))
            }));
        }
        deadlines.into_iter().min()
    }

    /// Returns when the next removal is due.
    fn start_removals(&mut self, state: &State, now: i64) -> Option<i64> {
        let allowed_at = state.limits.dns_pause.as_ref().map_or(0, |pause| pause.until);

        let mut deadlines = Vec::new();
        for entry in state.journal.entries() {
            let due_at = entry.due_at.max(allowed_at);
            if due_at > now {
                deadlines.push(due_at);
                continue;
            }
            if !self.slots.start_removal(&entry.record.domain) {
                continue;
            }

            let entry = entry.clone();
            let provider = self.view.dns_provider().cloned();
            let objects = self.objects.clone();
            self.jobs.push(Box::pin(async move {
                let result = removal::remove(&entry, provider, &objects).await;
                Finished::Removal {
                    record: entry.record,
                    started_at: now,
                    result,
                }
            }));
        }
        deadlines.into_iter().min()
    }

    /// Returns when the next request for renewal information is due.
    fn start_suggestions(&mut self, state: &State, now: i64) -> Option<i64> {
        if self.is_fetching_suggestions {
            return None;
        }

        let allowed_at = state.limits.ca_pause.as_ref().map_or(0, |pause| pause.until);
        let due_at = self.suggestions.check_at(now)?.max(allowed_at);
        if due_at > now {
            return Some(due_at);
        }

        self.is_fetching_suggestions = true;
        let replies = renewal_info::fetch(self.config.clone(), self.suggestions.due(now));
        self.jobs.push(replies.map(Finished::Suggestions).boxed());
        None
    }

    fn finish(&mut self, finished: Finished) {
        match finished {
            Finished::Order(order) => self.finish_order(*order),
            Finished::Removal {
                record,
                started_at,
                result,
            } => {
                self.slots.finish_removal(&record.domain);
                self.has_unsaved_changes = true;

                let mut state = self.store.state.lock();
                state.journal.removed(&record, &result, started_at, now());
                if let Err(error) = &result {
                    state.limits.pause_for(error, NAMESPACE_SYSTEM, now());
                }
            }
            Finished::Suggestions(replies) => {
                self.is_fetching_suggestions = false;
                for reply in &replies {
                    self.suggestions.observe(reply, now());
                }
            }
            Finished::Save => self.is_saving = false,
        }
    }

    fn finish_order(
        &mut self,
        FinishedOrder {
            secret,
            inputs,
            result,
        }: FinishedOrder,
    ) {
        let Some(request) = self.slots.finish_order(&secret) else {
            return;
        };
        let name = secret.to_string();

        let store = self.store.clone();
        let mut state = store.state.lock();
        state.validations.remove(&name);

        match result {
            Ok(Outcome::Postponed) => {}
            Ok(Outcome::Current(issued)) => {
                self.view.issued.set(secret, Some(issued));
            }
            Ok(Outcome::Issued(issued)) => {
                self.announce(&secret, &request, &issued);
                self.view.issued.set(secret, Some(issued));
                state.failures.remove(&name);
                self.has_unsaved_changes = true;
            }
            Err(error) => {
                let failure = Failure::new(&error, &inputs, state.failures.get(&name), now());
                state.failures.insert(name, failure);
                state.limits.pause_for(&error, &secret.namespace, now());

                // A Secret of another program is checked every minute, and is not an order.
                if error.cause != Cause::Foreign {
                    metrics::counter!("svcnet_acme_orders_total", "result" => "failed").increment(1);
                    self.has_unsaved_changes = true;
                }
            }
        }
    }

    fn announce(&mut self, secret: &ObjectKey, request: &Request, issued: &Certificate) {
        tracing::info!(
            object.kind = "Secret",
            object.ns = secret.namespace,
            object.name = secret.name,
            "issued a certificate"
        );
        metrics::counter!("svcnet_acme_orders_total", "result" => "issued").increment(1);

        let message = format!(
            "Stored a certificate in the Secret {}, valid until {}",
            secret.name,
            time(issued.not_after)
        );
        self.reporter
            .recorder
            .normal(request.object_ref.clone(), "CertificateIssued", message);
    }
}

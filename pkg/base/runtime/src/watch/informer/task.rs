//! The task of one watch: decodes its events, stores them in the journal, and delivers them to subscribers.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use kube::api::{ApiResource, ListParams};
use kube::runtime::watcher::{self, Event};
use kube::{Api, ResourceExt};
use svcnet_model::cluster_policy;
use tokio::sync::mpsc;

use super::settling::DeferredChanges;
use super::{Change, Informers, Scope, Watched};
use crate::await_or_pending;
use crate::watch::encoded::{self, Encoded};
use crate::watch::failures::{Failure, Report, Shared, WatchFailures, WatchedKind, until_recovered};
use crate::watch::journal::Journal;
use crate::watch::refusals::ForbiddenWatches;
use crate::watch::undecodable::{self, SkippedObjects};

/// Limits the memory for a list: the text of a page is buffered until all of it is decoded.
const PAGE_LENGTH: u32 = 1000;
/// The consequence if MetalLB's kinds without a Rust type are missing.
const NO_BGP: &str = "no BGP: the API does not serve MetalLB's kinds for it, or this user may not list them";
/// The consequence if ClusterNetworkPolicies, or their CustomResourceDefinition, cannot be watched.
const NO_CLUSTER_POLICIES: &str = "ClusterNetworkPolicies are not enforced: this user may not watch them or \
                                   their CustomResourceDefinition, or the API does not serve v1alpha2";

struct Task<K> {
    plural: String,
    senders: Vec<mpsc::Sender<Change<K>>>,
    journal: Option<Journal>,
    skipped: SkippedObjects,
    retries: WatchFailures,
    deferred: DeferredChanges<K>,
    delivered: Delivered,
    failures: Arc<Shared>,
    api: Api<Encoded>,
    /// Lists at most one of the watched objects, to probe whether the API has recovered.
    probe_params: ListParams,
    refusals: Option<Arc<ForbiddenWatches>>,
}

/// The kind of list that the subscribers have received so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Delivered {
    Nothing,
    /// The existing or the last known objects.
    Objects,
    /// An empty list, because the API does not serve the kind.
    EmptyList,
}

enum Next<E> {
    Event(E),
    /// The journal needs a new list.
    Relist,
}

/// An object that cannot be decoded.
struct DecodeFailure<K> {
    placeholder: Arc<K>,
    error: String,
}

impl Informers {
    /// Spawns the task that watches one kind.
    pub(super) fn spawn_watch<K: Watched>(
        &self,
        resource: ApiResource,
        journal: &str,
        senders: Vec<mpsc::Sender<Change<K>>>,
        scope: &Scope,
    ) {
        let mut config = watcher::Config::default().page_size(PAGE_LENGTH);
        config.label_selector = scope.labels.clone();
        config.field_selector = scope.field_selector();

        let kind = WatchedKind {
            plural: resource.plural.clone(),
            absence: match scope.resource {
                Some(name) if name.group == svcnet_model::metallb::GROUP => Some(NO_BGP),
                Some(name) if [cluster_policy::GROUP, "apiextensions.k8s.io"].contains(&name.group) => {
                    Some(NO_CLUSTER_POLICIES)
                }
                _ => K::ABSENCE,
            },
        };

        // Single objects may be refused on purpose, such as Secrets of other nodes.
        let refusals = if scope.fields.is_none() {
            Some(self.refusals.clone())
        } else {
            None
        };

        let task = Task {
            plural: kind.plural.clone(),
            skipped: SkippedObjects::new(kind.plural.clone(), self.undecodable.clone()),
            senders,
            journal: self.cache.as_ref().map(|cache| Journal::new(cache.file(journal))),
            retries: WatchFailures::new(kind, self.failures.clone()),
            deferred: DeferredChanges::new(self.renewals.clone()),
            delivered: Delivered::Nothing,
            failures: self.failures.clone(),
            api: Api::all_with(self.client.clone(), &resource),
            probe_params: ListParams {
                label_selector: config.label_selector.clone(),
                field_selector: config.field_selector.clone(),
                ..ListParams::default().limit(1)
            },
            refusals,
        };

        let shutdown = self.shutdown.clone();
        // Checks for shutdown first, because a server that stops with this process is not a failure.
        crate::task::spawn(async move { shutdown.run_until_cancelled(task.run(config)).await });
    }
}

impl<K: Watched> Task<K> {
    async fn run(mut self, config: watcher::Config) {
        self.replay().await;

        let mut events = encoded::watch(self.api.clone(), config.clone());
        let mut listed = Vec::new();
        while let Some(next) = self.next(&mut events).await {
            let Next::Event(event) = next else {
                events = encoded::watch(self.api.clone(), config.clone());
                // The next refusal stores the empty list again.
                if self.delivered == Delivered::EmptyList {
                    self.delivered = Delivered::Nothing;
                }
                continue;
            };

            match event {
                Err(error) => {
                    self.handle_failure(Failure::of(&error)).await;
                    continue;
                }
                // The list has not started or is incomplete, so this does not count as success yet.
                Ok(Event::Init) => {
                    listed = Vec::new();
                    continue;
                }
                Ok(Event::InitApply(object)) => {
                    if let Some(item) = self.decode(&object) {
                        listed.push(item);
                    }
                    continue;
                }
                Ok(Event::InitDone) => self.handle_list(std::mem::take(&mut listed)).await,
                Ok(Event::Apply(object)) => match self.decode(&object) {
                    Some(Ok(object)) => self.handle_change(object).await,
                    Some(Err(DecodeFailure { placeholder, error })) => {
                        self.skipped.insert(key(&*placeholder), error)
                    }
                    None => {}
                },
                Ok(Event::Delete(object)) => {
                    if let Some(last) = self.decode(&object) {
                        self.delete(last.unwrap_or_else(|failure| failure.placeholder))
                            .await;
                    }
                }
            }

            for report in self.retries.succeeded() {
                self.report(&report);
            }
        }
    }

    /// Waits for the next event, and meanwhile maintains the journal and delivers the deferred objects that
    /// are due.
    async fn next<E>(&mut self, events: &mut BoxStream<'static, E>) -> Option<Next<E>> {
        loop {
            tokio::select! {
                biased;
                () = await_or_pending(self.deferred.deadline().map(tokio::time::sleep_until)) => {}
                () = await_or_pending(self.journal.as_mut().map(Journal::maintain)) => {
                    return Some(Next::Relist);
                }
                event = events.next() => return event.map(Next::Event),
            }
            for object in self.deferred.release() {
                self.apply(object).await;
            }
        }
    }

    async fn handle_change(&mut self, object: Arc<K>) {
        if self.deferred.defer(&object, self.journal.as_ref()).is_none() {
            self.apply(object).await;
        }
    }

    /// `None` if not even a placeholder decodes, which means that `K` has required fields.
    fn decode(&self, object: &Encoded) -> Option<Result<Arc<K>, DecodeFailure<K>>> {
        let error = match object.decode() {
            Ok(object) => return Some(Ok(into_trimmed(object))),
            Err(error) => error.to_string(),
        };

        let Some(placeholder) = object.placeholder().map(Arc::new) else {
            tracing::warn!(
                kind = self.plural,
                reason = error,
                "cannot decode an object, skipping it"
            );
            return None;
        };
        Some(Err(DecodeFailure { placeholder, error }))
    }

    /// Delivers a complete list.
    async fn handle_list(&mut self, items: Vec<Result<Arc<K>, DecodeFailure<K>>>) {
        let mut objects = Vec::with_capacity(items.len());
        let mut errors = BTreeMap::new();
        let has_last_states = self
            .journal
            .as_ref()
            .is_some_and(|journal| !journal.is_discarded());
        self.deferred.on_relist();

        for item in items {
            match item {
                Ok(object) => {
                    let kept = self.deferred.defer(&object, self.journal.as_ref());
                    objects.push(kept.unwrap_or(object));
                }
                Err(DecodeFailure { placeholder, error }) => {
                    errors.insert(key(&*placeholder), error);
                    if !has_last_states {
                        objects.push(placeholder);
                    }
                }
            }
        }

        if !errors.is_empty()
            && let Some(journal) = &self.journal
            && let Ok(Some(known)) = journal.replay::<K>()
        {
            for object in known {
                if errors.contains_key(&key(&object)) {
                    objects.push(into_trimmed(object));
                }
            }
        }

        self.skipped.replace(errors);
        self.reset(objects).await;
    }

    async fn handle_failure(&mut self, failure: Failure) {
        tracing::debug!(kind = self.plural, ?failure, "watch failed");
        let not_served = failure == Failure::NotServed;
        let forbidden = matches!(failure, Failure::Forbidden(_));
        let refused = not_served || forbidden;

        if let Some(journal) = &self.journal
            && self.delivered == Delivered::Nothing
            && matches!(failure, Failure::Unreachable(_))
        {
            journal.file().set_awaited(true);
        }

        let failure = if forbidden && K::MAY_BE_REFUSED {
            Failure::NotServed
        } else {
            failure
        };
        let next = self.retries.failed(failure);
        for report in &next.reports {
            self.report(report);
        }

        if self.failures.should_poll_recovery() {
            let api = self.api.clone();
            let params = self.probe_params.clone();
            let failures = self.failures.clone();
            crate::task::spawn(async move {
                if let Some(report) = until_recovered(api, &params, &failures).await {
                    log(&report);
                }
            });
        }

        // Roles that wait for the list can continue without this kind. Known objects stay for a while,
        // because a starting API server serves custom kinds last.
        let is_missing = match self.delivered {
            Delivered::Nothing => refused,
            Delivered::Objects => not_served && next.is_persistent,
            Delivered::EmptyList => false,
        };
        if is_missing && K::ABSENCE.is_some() {
            self.reset(Vec::new()).await;
            self.delivered = Delivered::EmptyList;
        }

        tokio::time::sleep(next.delay).await;
    }

    fn report(&self, report: &Report) {
        log(report);
        if let Some(refusals) = &self.refusals {
            refusals.record(report);
        }
    }

    async fn replay(&mut self) {
        let Some(journal) = &self.journal else { return };
        match journal.replay::<K>() {
            Ok(None) => {}
            Ok(Some(known)) => {
                tracing::debug!(
                    kind = self.plural,
                    objects = known.len(),
                    "starting with the last known objects"
                );
                self.delivered = Delivered::Objects;
                self.send(Change::Reset(known.into_iter().map(into_trimmed).collect()))
                    .await;
            }
            Err(error) => tracing::warn!(kind = self.plural, %error, "cannot use the last known objects"),
        }
    }

    async fn reset(&mut self, objects: Vec<Arc<K>>) {
        // Roles that have no objects yet do not wait for the disk: there is no journal that could be
        // outdated.
        let is_first = self.delivered == Delivered::Nothing;
        self.delivered = Delivered::Objects;
        if is_first {
            self.send(Change::Reset(objects.clone())).await;
        }

        if let Some(journal) = &mut self.journal {
            journal.file().set_awaited(false);
            let cache = journal.file().cache().clone();
            if cache.needs_sweep() {
                _ = crate::task::spawn_blocking(move || cache.sweep()).await;
            }

            let decoded = objects
                .iter()
                .filter(|object| !undecodable::is_placeholder(object.meta()))
                .map(|object| (key(&**object), object.clone()))
                .collect();
            journal.reset(decoded).await;
        }

        if !is_first {
            self.send(Change::Reset(objects)).await;
        }
    }

    async fn apply(&mut self, object: Arc<K>) {
        let key = key(&*object);
        self.skipped.remove(&key);
        if let Some(journal) = &mut self.journal {
            journal.apply(&key, &*object);
        }
        self.send(Change::Apply(object)).await;
        self.compact().await;
    }

    async fn delete(&mut self, object: Arc<K>) {
        let key = key(&*object);
        self.skipped.remove(&key);
        self.deferred.on_delete(&key);
        if let Some(journal) = &mut self.journal {
            journal.delete(&key);
        }
        self.send(Change::Delete(object)).await;
        self.compact().await;
    }

    async fn compact(&mut self) {
        if let Some(journal) = &mut self.journal {
            journal.compact().await;
        }
    }

    async fn send(&self, change: Change<K>) {
        for sender in &self.senders {
            // Fails if the role has stopped.
            _ = sender.send(change.clone()).await;
        }
    }
}

pub(super) fn into_trimmed<K: Watched>(mut object: K) -> Arc<K> {
    object.trim();
    Arc::new(object)
}

pub(super) fn key<K: ResourceExt>(object: &K) -> String {
    match object.namespace() {
        Some(namespace) => format!("{namespace}/{}", object.name_any()),
        None => object.name_any(),
    }
}

fn log(report: &Report) {
    if report.is_recovery() {
        tracing::info!("{report}");
    } else {
        tracing::warn!("{report}");
    }
}

//! The controller of CustomResourceDefinitions: accepts their names, establishes them, and deletes their
//! objects before a definition is removed.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use serde_json::Value;
use svcnet_api::registry::by_kind;
use svcnet_api::{ApiError, Kind, Reason};
use svcnet_crd::definition::Definition;
use svcnet_crd::status::{self, CLEANUP_FINALIZER};
use svcnet_join::extensions::WebhookCaller;
use svcnet_store::{Entry, Watcher};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::catalog::Installed;
use super::{DeleteOptions, Registry, WriteRequest};
use crate::object::{self, Subresource, Verb, meta_text};

/// Interval of retries, and of checks for objects that finalizers hold.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Concurrent deletions, which share a flush of the store.
const DELETIONS_MAX: usize = 32;

/// Runs until shutdown.
pub(crate) async fn run(registry: Arc<Registry>, shutdown: CancellationToken) {
    let Some(kind) = by_kind("apiextensions.k8s.io/v1", "CustomResourceDefinition") else {
        return;
    };

    // The loops are separate, so that a long deletion does not delay new definitions.
    let loops = futures::future::join(status_loop(&registry, kind), deletion_loop(&registry, kind));
    shutdown.run_until_cancelled(loops).await;
}

async fn status_loop(registry: &Registry, kind: &'static Kind) {
    // The revisions whose status is up to date, by name.
    let mut reconciled: HashMap<String, u64> = HashMap::new();
    let mut is_failing = false;
    loop {
        let changes = registry.catalog.changes();
        let all = registry.catalog.all_installed();
        let before = std::mem::take(&mut reconciled);

        let mut failure = None;
        for installed in &all {
            let definition = &installed.definition;
            let revision = installed.entry.revision;

            // Another definition may have released a name.
            let is_waiting = definition.names != definition.accepted;
            if (is_waiting || before.get(&definition.name) != Some(&revision))
                && let Err(error) = ignore_missing(update_status(registry, kind, installed).await)
            {
                failure = Some((definition.name.clone(), error));
                continue;
            }
            reconciled.insert(definition.name.clone(), revision);
        }

        registry.outbound.forget(&|caller| match caller {
            WebhookCaller::Conversion { definition } => !has_conversion_webhook(&all, definition),
            _ => false,
        });
        drop(all);
        drop(before);

        is_failing = log_first_failure(
            failure,
            is_failing,
            "cannot write the status of a CustomResourceDefinition",
        );
        wait_for_change(changes, is_failing.then_some(RETRY_INTERVAL)).await;
    }
}

fn has_conversion_webhook(all: &[Arc<Installed>], name: &str) -> bool {
    all.iter()
        .any(|installed| installed.definition.name == name && installed.definition.conversion.is_some())
}

fn desired_status(registry: &Registry, own: &Definition, current: &Value) -> Value {
    let all = registry.catalog.all_installed();
    let others: Vec<&Definition> = all
        .iter()
        .map(|other| &other.definition)
        .filter(|other| other.group == own.group && other.name != own.name)
        .collect();
    status::desired(current, &others, &object::now())
}

async fn update_status(
    registry: &Registry,
    kind: &'static Kind,
    installed: &Installed,
) -> Result<(), ApiError> {
    let own = &installed.definition;
    let job = registry.budget.job();
    let comparison = pin!(async {
        job.prepare_read(&installed.entry.value).await?;
        let current = object::parse(&installed.entry)?;
        Ok::<_, ApiError>(desired_status(registry, own, &current) == current["status"])
    });
    if job.run(comparison).await? {
        return Ok(());
    }

    let request = WriteRequest {
        subresource: Subresource::Status,
        ..WriteRequest::internal(Verb::Update, kind, "", &own.name)
    };
    registry
        .modify(request, |current| {
            let mut new = current.clone();
            new["status"] = desired_status(registry, own, current);
            Ok(new)
        })
        .await?;
    Ok(())
}

async fn deletion_loop(registry: &Registry, kind: &'static Kind) {
    let mut is_failing = false;
    loop {
        let changes = registry.catalog.changes();
        let mut terminating = registry.catalog.all_installed();
        terminating.retain(|installed| installed.definition.is_terminating);

        let mut failure = None;
        for installed in &terminating {
            if let Err(error) = ignore_missing(clean_up(registry, kind, installed).await) {
                failure = Some((installed.definition.name.clone(), error));
            }
        }

        is_failing = log_first_failure(
            failure,
            is_failing,
            "cannot delete the objects of a CustomResourceDefinition",
        );
        let timeout = if terminating.is_empty() {
            None
        } else {
            Some(RETRY_INTERVAL)
        };
        wait_for_change(changes, timeout).await;
    }
}

/// Deletes the objects of a terminating definition, and releases it once they are gone. No object can be
/// created meanwhile: each write is guarded by the revision of its definition.
async fn clean_up(
    registry: &Registry,
    kind: &'static Kind,
    installed: &Arc<Installed>,
) -> Result<(), ApiError> {
    if let Some(stored) = installed.storage().map(|storage| storage.kind()) {
        let results: Vec<_> = futures::stream::iter(registry.entries(stored, None))
            .map(|entry| delete(registry, stored, entry))
            .buffer_unordered(DELETIONS_MAX)
            .collect()
            .await;
        results.into_iter().try_for_each(ignore_missing)?;
        if registry.entries(stored, None).next().is_some() {
            return Ok(());
        }
    }

    let definition = &installed.definition;
    let request = WriteRequest::internal(Verb::Update, kind, "", &definition.name);
    registry
        .modify(request, |current| Ok(without_finalizer(current, &definition.uid)))
        .await?;
    Ok(())
}

/// Keeps the finalizer if the definition has been recreated with another uid.
fn without_finalizer(current: &Value, uid: &str) -> Value {
    let mut new = current.clone();
    if meta_text(current, "uid") == uid
        && let Some(Value::Array(finalizers)) = new.pointer_mut("/metadata/finalizers")
    {
        finalizers.retain(|finalizer| finalizer != CLEANUP_FINALIZER);
    }
    new
}

async fn delete(registry: &Registry, kind: &'static Kind, entry: Entry) -> Result<(), ApiError> {
    let job = registry.budget.job();
    job.run(pin!(async {
        job.prepare_write(0, Some(entry.clone())).await?;
        let object = object::parse(&entry)?;
        delete_parsed(registry, kind, object).await
    }))
    .await
}

async fn delete_parsed(registry: &Registry, kind: &'static Kind, object: Value) -> Result<(), ApiError> {
    if object::is_terminating(&object) {
        return Ok(());
    }

    let namespace = meta_text(&object, "namespace");
    let name = meta_text(&object, "name");

    // As in Kubernetes, admission is skipped: an operator's webhook is usually gone by the time its
    // definitions are deleted.
    let request = WriteRequest {
        is_admitted: true,
        ..WriteRequest::internal(Verb::Delete, kind, namespace, name)
    };
    let options = DeleteOptions {
        uid: meta_text(&object, "uid").to_string(),
        ..DeleteOptions::default()
    };
    registry.delete(request, &options).await.map(drop)
}

pub(super) fn ignore_missing(result: Result<(), ApiError>) -> Result<(), ApiError> {
    match result {
        Err(error) if error.reason == Reason::NotFound => Ok(()),
        result => result,
    }
}

/// Logs the first of a series of failures. Returns whether there was one.
fn log_first_failure(failure: Option<(String, ApiError)>, was_failing: bool, message: &str) -> bool {
    if !was_failing && let Some((name, error)) = &failure {
        tracing::warn!(object.name = name, reason = %error, "{message}; retrying");
    }
    failure.is_some()
}

/// Waits for a change of any definition, or for the timeout.
async fn wait_for_change(changes: Option<Watcher>, timeout: Option<Duration>) {
    let Some(mut changes) = changes else {
        return sleep(RETRY_INTERVAL).await;
    };

    tokio::select! {
        changed = changes.next() => if changed.is_err() {
            sleep(RETRY_INTERVAL).await;
        },
        () = svcnet_runtime::await_or_pending(timeout.map(sleep)) => {}
    }
}

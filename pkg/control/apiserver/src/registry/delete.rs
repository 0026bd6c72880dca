//! Deletion: immediately, after a grace period, or when the last finalizer is removed (apiserver,
//! registry/rest/delete.go, registry/core/pod/kind.go).
//!
//! A pod on a node with a kubelet is only marked. The kubelet stops it, and then deletes it with a grace
//! period of zero. The server does not force the deletion unless the Node is gone: an unreachable node may
//! still run the pod, and a StatefulSet would start a second copy.
//!
//! Unlike in Kubernetes, pods may have no kubelet: they represent processes or containers of other programs,
//! or were written by hand. Their deletion might never be confirmed. They are deleted immediately if they
//! never started (`status.startTime`), and otherwise [`CONFIRMATION_TIMEOUT`] after the grace period.

use std::pin::pin;
use std::sync::LazyLock;

use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use svcnet_api::registry::{by_resource, stored_kinds};
use svcnet_api::wellknown::{ANNOTATION_NOT_FOR_KUBELETS, LABEL_CREATED_BY, is_kubelet};
use svcnet_api::{ApiError, Fields as _, Kind, Operation, Reason};
use svcnet_store::{Change, Write};

use super::attempt::{Attempt, WriteError};
use super::commit::ATTEMPTS_MAX;
use super::garbage_collector::Propagation;
use super::update::{bump_generation, check_preconditions, metadata_generation};
use super::{Outcome, Registry, WriteRequest, WriteResult, interception, rules};
use crate::object::projection::Projection;
use crate::object::{self, Verb, text};

/// How long after the grace period the server waits for confirmation of the deletion of a pod without a
/// kubelet.
const CONFIRMATION_TIMEOUT: SignedDuration = SignedDuration::from_secs(15);

/// The fields of a Node that the deletion of its pods depends on.
static NODE_FIELDS: LazyLock<Projection> =
    LazyLock::new(|| Projection::of_paths(["status.conditions", "status.nodeInfo.kubeletVersion"]));

/// `metav1.DeleteOptions`, from the body or the query of a deletion.
#[derive(Debug, Clone, Default)]
pub(crate) struct DeleteOptions {
    pub(crate) grace_period_seconds: Option<i64>,
    pub(crate) propagation: Option<Propagation>,
    /// Preconditions; empty if there are none.
    pub(crate) uid: String,
    pub(crate) revision: String,
    pub(crate) dry_run: bool,
}

impl DeleteOptions {
    pub(crate) fn of(options: &Value) -> Result<Self, ApiError> {
        // Go decodes a null in a list of strings as an empty string.
        let dry_runs: Vec<&str> = options
            .list("dryRun")
            .iter()
            .map(|value| value.as_str().unwrap_or_default())
            .collect();
        if let Some(error) = object::dry_run_error(&dry_runs) {
            return Err(object::invalid_options("DeleteOptions", &[error]));
        }

        // As in kube-apiserver, a negative period counts as one second.
        let seconds = options["gracePeriodSeconds"].as_i64();
        Ok(Self {
            grace_period_seconds: seconds.map(|s| if s < 0 { 1 } else { s }),
            propagation: Propagation::of(options)?,
            uid: precondition(options, "uid"),
            revision: precondition(options, "resourceVersion"),
            dry_run: !dry_runs.is_empty(),
        })
    }
}

/// Reads a precondition. An empty one is returned in quotes, so that it fails instead of counting as none.
fn precondition(options: &Value, name: &str) -> String {
    match options["preconditions"][name].as_str() {
        Some("") => "\"\"".to_string(),
        value => value.unwrap_or_default().to_string(),
    }
}

/// When an object may be deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
enum GracePeriod {
    /// The object may be deleted now.
    Elapsed,
    /// The deadline that an earlier deletion has set still applies.
    Pending,
    /// The object gets this deadline, and a grace period of this many seconds.
    Until(Timestamp, i64),
}

/// The grace period of an object that is being deleted, in seconds.
pub(super) fn grace_period(object: &Value) -> i64 {
    object["metadata"].number("deletionGracePeriodSeconds")
}

/// Whether a terminating object can be removed: it has no finalizers and no pending grace period.
pub(super) fn is_removable(object: &Value, kind: &Kind) -> bool {
    object::is_terminating(object)
        && grace_period(object) == 0
        && !object::has_finalizers(object, kind.finalize)
}

pub(super) fn deletion_time(object: &Value) -> Option<Timestamp> {
    object::meta_text(object, "deletionTimestamp").parse().ok()
}

/// Adds a duration that an object or a client has chosen, and that may therefore be out of range.
pub(super) fn saturating_add(time: Timestamp, by: SignedDuration) -> Timestamp {
    time.saturating_add(by).unwrap_or(Timestamp::MAX)
}

/// Whether a kubelet is responsible for a pod. That depends on the node's last reported status, not on
/// whether the node is reachable.
fn has_kubelet(pod: &Value, node: &Value) -> bool {
    let metadata = &pod["metadata"];
    // The first release did not annotate the Pods that its CNI daemon registered.
    let is_foreign = metadata["annotations"].has(ANNOTATION_NOT_FOR_KUBELETS)
        || metadata["labels"][LABEL_CREATED_BY] == "cni";
    !is_foreign && is_kubelet(text(node, "/status/nodeInfo/kubeletVersion"))
}

/// Whether the server deletes a terminating pod without a confirmation. `node` is `None` if the Node does not
/// exist.
fn is_overdue(pod: &Value, node: Option<&Value>, now: Timestamp) -> bool {
    if grace_period(pod) <= 0 {
        return false;
    }
    let Some(deadline) = deletion_time(pod) else {
        return false;
    };
    let Some(node) = node else {
        return true;
    };

    // A controller's pod may still be running on an unreachable node, and the controller would start a second
    // one.
    let owners = pod["metadata"].list("ownerReferences");
    let conditions = node["status"].list("conditions");
    let may_run_twice = owners.iter().any(|owner| owner.flag("controller"))
        && conditions
            .iter()
            .any(|c| c["type"] == "Ready" && c["status"] == "Unknown");

    !has_kubelet(pod, node) && !may_run_twice && now > saturating_add(deadline, CONFIRMATION_TIMEOUT)
}

fn grace_for_deletion(
    kind: &Kind,
    object: &Value,
    node: Option<&Value>,
    requested: Option<i64>,
    now: Timestamp,
) -> GracePeriod {
    if !kind.graceful {
        return GracePeriod::Elapsed;
    }

    if object::is_terminating(object) {
        let current = grace_period(object);
        let deadline = deletion_time(object).unwrap_or(now);
        return match requested {
            _ if current == 0 => GracePeriod::Elapsed,
            // A later deletion can only shorten the period.
            Some(0) => GracePeriod::Elapsed,
            Some(requested) if requested < current => {
                match saturating_add(deadline, SignedDuration::from_secs(requested - current)) {
                    // The shorter period has passed already, but only zero would skip the node's
                    // confirmation.
                    shortened if shortened < now => GracePeriod::Until(now, 1),
                    shortened => GracePeriod::Until(shortened, requested),
                }
            }
            _ => GracePeriod::Pending,
        };
    }

    // A kubelet may have started a pod without having reported it.
    let may_run =
        !text(object, "/status/startTime").is_empty() || node.is_some_and(|node| has_kubelet(object, node));
    let is_not_running = text(object, "/spec/nodeName").is_empty()
        || !may_run
        || matches!(text(object, "/status/phase"), "Failed" | "Succeeded");

    if is_not_running {
        return GracePeriod::Elapsed;
    }

    let own = object["spec"]["terminationGracePeriodSeconds"].as_i64();
    match requested.or(own).unwrap_or_default() {
        0 => GracePeriod::Elapsed,
        seconds => {
            let seconds = if seconds < 0 { 1 } else { seconds };
            GracePeriod::Until(saturating_add(now, SignedDuration::from_secs(seconds)), seconds)
        }
    }
}

/// The object, marked for deletion.
fn mark_for_deletion(mut object: Value, kind: &Kind, grace: &GracePeriod, now: Timestamp) -> Value {
    let is_first = !object::is_terminating(&object);
    let (at, seconds) = match grace {
        GracePeriod::Until(at, seconds) => (*at, *seconds),
        GracePeriod::Elapsed if is_first || kind.graceful => (now, 0),
        _ => return object,
    };

    let metadata = object::metadata(&mut object);
    metadata.insert("deletionTimestamp".to_string(), object::time(at).into());
    if kind.finalize {
        object["status"]["phase"] = "Terminating".into();
    } else {
        metadata.insert("deletionGracePeriodSeconds".to_string(), seconds.into());
    }

    if is_first && metadata_generation(&object).is_some() {
        bump_generation(&mut object);
    }
    object
}

impl Registry {
    /// Deletes an object, or only marks it if it has a grace period or a finalizer.
    pub(crate) async fn delete(
        &self,
        request: WriteRequest,
        options: &DeleteOptions,
    ) -> Result<WriteResult, ApiError> {
        let job = self.budget.job();
        job.run(pin!(async {
            for _ in 0..ATTEMPTS_MAX {
                match self.delete_once(&request, options).await {
                    Err(WriteError::Conflict) => self.sync_after_conflict().await?,
                    result => return result.map_err(WriteError::into_error),
                }
            }
            Err(WriteError::Conflict.into_error())
        }))
        .await
    }

    async fn delete_once(
        &self,
        request: &WriteRequest,
        options: &DeleteOptions,
    ) -> Result<WriteResult, WriteError> {
        let mut attempt = Attempt::begin(self, request, interception::Operation::Delete).await?;
        let mut stored = attempt.read(request)?;
        self.authorizer
            .admit(&request.user, &request.attributes(), Some(&stored.object), None)?;

        let kind = request.kind;
        if kind.undeletable.contains(&request.name.as_str()) {
            let why = format!("this {} may not be deleted", request.kind.singular);
            return Err(ApiError::forbidden(request.kind, &request.name, &why).into());
        }
        check_preconditions(request, &stored, options)?;

        if let Some(chain) = &attempt.chain {
            let old = attempt.in_requested_version(stored.object.clone()).await?;
            chain.mutate(self, request, Some(&old), None).await?;
            chain.validate(self, request, Some(&old), None).await?;
        }

        attempt.lock(Some(&stored)).await?;
        let now = Timestamp::now();
        let node = if kind.graceful {
            self.node_of(&stored.object)?
        } else {
            None
        };
        let grace = grace_for_deletion(
            kind,
            &stored.object,
            node.as_ref(),
            options.grace_period_seconds,
            now,
        );

        // The first deletion sets the timestamp, so only a later one can leave the object unchanged.
        let is_first = !object::is_terminating(&stored.object);
        let old = (!is_first).then(|| stored.object.clone());

        // A later deletion can change the policy, and so end a foreground deletion that is stuck.
        if let Some(propagation) = options.propagation
            && grace != GracePeriod::Pending
        {
            propagation.mark(&mut stored.object);
        }
        if is_first {
            rules::add_cleanup_finalizer(kind, &mut stored.object);
        }
        if grace == GracePeriod::Elapsed && !object::has_finalizers(&stored.object, kind.finalize) {
            return self.remove(request, attempt, stored).await;
        }

        let new = mark_for_deletion(stored.object, kind, &grace, now);
        let object = if request.dry_run || old.is_some_and(|old| old == new) {
            new.to_string().into()
        } else {
            // Neither admission nor validation depends on these changes.
            let write = Write {
                key: attempt.key.clone(),
                change: Change::Put(object::template(&new)),
                expect: Some(stored.entry.revision),
                guards: std::mem::take(&mut attempt.guards),
            };
            self.commit(request, Operation::Update, write, Vec::new(), &[])
                .await?
        };

        Ok(WriteResult::new(Outcome::Terminating, object))
    }

    /// Deletes the terminating pods whose deletion no kubelet will confirm.
    pub(crate) async fn delete_overdue(&self) {
        for kind in stored_kinds().filter(|kind| kind.graceful) {
            for entry in self.entries(kind, None) {
                // Few objects are being deleted: the others are not parsed.
                if !contains_bytes(&entry.value, b"\"deletionTimestamp\"") {
                    continue;
                }
                let Ok(object) = object::parse(&entry) else {
                    continue;
                };
                let Ok(node) = self.node_of(&object) else {
                    continue;
                };

                if is_overdue(&object, node.as_ref(), Timestamp::now()) {
                    self.delete_unconfirmed(kind, &object).await;
                }
            }
        }
    }

    /// The [`NODE_FIELDS`] of the Node that a pod is bound to, if it exists.
    fn node_of(&self, pod: &Value) -> Result<Option<Value>, ApiError> {
        let nodes = by_resource("", "v1", "nodes");
        let Some(entry) = nodes.and_then(|nodes| self.get(nodes, "", text(pod, "/spec/nodeName"))) else {
            return Ok(None);
        };

        let node = NODE_FIELDS
            .decode(&entry.value)
            .map_err(object::corrupt_object_error)?;
        Ok(Some(node))
    }

    async fn delete_unconfirmed(&self, kind: &'static Kind, object: &Value) {
        let namespace = object::meta_text(object, "namespace");
        let name = object::meta_text(object, "name");
        let request = WriteRequest::internal(Verb::Delete, kind, namespace, name);
        let options = DeleteOptions {
            grace_period_seconds: Some(0),
            uid: object::meta_text(object, "uid").to_string(),
            ..DeleteOptions::default()
        };

        match self.delete(request, &options).await {
            Ok(_) => {
                tracing::info!(
                    object.kind = kind.kind,
                    object.ns = namespace,
                    object.name = name,
                    "deleted without confirmation: its Node is gone, or it has no kubelet"
                );
            }
            Err(error) if matches!(error.reason, Reason::NotFound | Reason::Conflict) => {}
            Err(error) => {
                tracing::warn!(
                    object.kind = kind.kind, object.ns = namespace, object.name = name, reason = %error,
                    "cannot delete an object whose node did not confirm termination"
                );
            }
        }
    }
}

pub(super) fn contains_bytes(bytes: &Bytes, needle: &[u8]) -> bool {
    memchr::memmem::find(bytes, needle).is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use svcnet_api::registry::by_kind;

    use super::*;

    fn pod(spec: Value) -> Value {
        json!({
            "metadata": {"name": "p"},
            "spec": spec,
            "status": {"phase": "Running", "startTime": "2026-11-27T00:00:00Z"},
        })
    }

    fn period_from(start: Timestamp, seconds: i64) -> GracePeriod {
        GracePeriod::Until(start + SignedDuration::from_secs(seconds), seconds)
    }

    #[test]
    fn pods_on_nodes_have_a_grace_period() {
        let pods = by_kind("v1", "Pod").unwrap();
        let now: Timestamp = "2026-11-27T00:00:00Z".parse().unwrap();
        let bound = pod(json!({"nodeName": "n1", "terminationGracePeriodSeconds": 30}));

        for (object, requested, expected) in [
            (&bound, None, period_from(now, 30)),
            (&bound, Some(5), period_from(now, 5)),
            (&bound, Some(0), GracePeriod::Elapsed),
            (
                &pod(json!({"terminationGracePeriodSeconds": 30})),
                None,
                GracePeriod::Elapsed,
            ),
            (&pod(json!({"nodeName": "n1"})), None, GracePeriod::Elapsed),
        ] {
            assert_eq!(
                grace_for_deletion(pods, object, None, requested, now),
                expected,
                "{object} {requested:?}"
            );
        }

        let mut never_started = bound.clone();
        never_started["status"] = json!({"phase": "Running"});
        assert_eq!(
            grace_for_deletion(pods, &never_started, None, None, now),
            GracePeriod::Elapsed
        );

        let mut succeeded = bound.clone();
        succeeded["status"]["phase"] = "Succeeded".into();
        assert_eq!(
            grace_for_deletion(pods, &succeeded, None, None, now),
            GracePeriod::Elapsed
        );

        let terminating = mark_for_deletion(bound.clone(), pods, &period_from(now, 30), now);
        assert_eq!(
            terminating["metadata"],
            json!({
                "name": "p",
                "deletionTimestamp": "2026-11-27T00:00:30Z",
                "deletionGracePeriodSeconds": 30,
            })
        );

        let later = now + SignedDuration::from_secs(10);
        assert_eq!(
            grace_for_deletion(pods, &terminating, None, None, later),
            GracePeriod::Pending
        );
        assert_eq!(
            grace_for_deletion(pods, &terminating, None, Some(60), later),
            GracePeriod::Pending
        );
        assert_eq!(
            grace_for_deletion(pods, &terminating, None, Some(0), later),
            GracePeriod::Elapsed
        );
        assert_eq!(
            grace_for_deletion(pods, &terminating, None, Some(20), later),
            period_from(now, 20),
            "counted from the first deletion"
        );
        assert_eq!(
            grace_for_deletion(pods, &terminating, None, Some(5), later),
            GracePeriod::Until(later, 1)
        );

        assert_eq!(
            grace_for_deletion(pods, &bound, None, Some(i64::MAX), now),
            GracePeriod::Until(Timestamp::MAX, i64::MAX)
        );

        let services = by_kind("v1", "Service").unwrap();
        assert_eq!(
            grace_for_deletion(services, &bound, None, Some(30), now),
            GracePeriod::Elapsed
        );
    }

    fn node(version: &str, ready: &str) -> Option<Value> {
        let conditions = json!([{"type": "Ready", "status": ready}]);
        Some(json!({"status": {"nodeInfo": {"kubeletVersion": version}, "conditions": conditions}}))
    }

    fn terminating_pod(mut metadata: Value) -> Value {
        metadata["deletionTimestamp"] = "2026-11-27T00:00:30Z".into();
        metadata["deletionGracePeriodSeconds"] = 30.into();
        json!({"metadata": metadata})
    }

    /// When a terminating pod becomes overdue.
    #[derive(PartialEq)]
    enum Overdue {
        AtOnce,
        AfterTimeout,
        Never,
    }

    #[test]
    fn only_pods_without_a_kubelet_become_overdue() {
        let plain = terminating_pod(json!({}));
        let owned =
            terminating_pod(json!({"ownerReferences": [{"kind": "StatefulSet", "controller": true}]}));
        let process = terminating_pod(json!({"annotations": {ANNOTATION_NOT_FOR_KUBELETS: "true"}}));
        let soon = "2026-11-27T00:00:40Z".parse().unwrap();
        let late = "2027-01-01T00:00:00Z".parse().unwrap();

        for (pod, node, expected) in [
            (&owned, node("v1.34.3", "Unknown"), Overdue::Never),
            (&plain, node("v1.34.3", "True"), Overdue::Never),
            (&plain, node("v1.33.0+svcnet.lab", "Unknown"), Overdue::Never),
            (&owned, None, Overdue::AtOnce),
            (&process, node("v1.34.3", "Unknown"), Overdue::AfterTimeout),
            (&plain, node("v1.33.0+svcnet", "Unknown"), Overdue::AfterTimeout),
            (&owned, node("v1.33.0+svcnet", "True"), Overdue::AfterTimeout),
            (&owned, node("v1.33.0+svcnet", "Unknown"), Overdue::Never),
        ] {
            let node = node.as_ref();
            assert_eq!(
                is_overdue(pod, node, soon),
                expected == Overdue::AtOnce,
                "{pod} on {node:?}"
            );
            assert_eq!(
                is_overdue(pod, node, late),
                expected != Overdue::Never,
                "{pod} on {node:?}"
            );
        }
    }

    #[test]
    fn an_object_is_held_until_its_last_finalizer_is_removed() {
        let kind = by_kind("v1", "ConfigMap").unwrap();
        let now: Timestamp = "2026-11-27T00:00:00Z".parse().unwrap();
        let with_finalizers =
            json!({"metadata": {"name": "a", "finalizers": ["example.com/a", "example.com/b"]}});
        assert!(object::has_finalizers(&with_finalizers, false));
        assert!(!is_removable(&with_finalizers, kind), "nobody has deleted it");

        let mut terminating = mark_for_deletion(with_finalizers, kind, &GracePeriod::Elapsed, now);
        assert_eq!(
            terminating["metadata"],
            json!({
                "name": "a",
                "finalizers": ["example.com/a", "example.com/b"],
                "deletionTimestamp": "2026-11-27T00:00:00Z",
                "deletionGracePeriodSeconds": 0,
            })
        );

        let later = now + SignedDuration::from_secs(10);
        assert_eq!(
            mark_for_deletion(terminating.clone(), kind, &GracePeriod::Elapsed, later),
            terminating,
            "marked once"
        );
        assert!(!is_removable(&terminating, kind));

        terminating["metadata"]["finalizers"] = json!(["example.com/b"]);
        assert!(!is_removable(&terminating, kind));
        terminating["metadata"]["finalizers"] = json!([]);
        assert!(is_removable(&terminating, kind));
    }

    #[test]
    fn finalizers_in_the_spec_hold_a_namespace_too() {
        let kind = by_kind("v1", "Namespace").unwrap();
        let now: Timestamp = "2026-11-27T00:00:00Z".parse().unwrap();
        let namespace = json!({"metadata": {"name": "a"}, "spec": {"finalizers": ["kubernetes"]}});

        let mut terminating = mark_for_deletion(namespace, kind, &GracePeriod::Elapsed, now);
        assert_eq!(terminating["status"]["phase"], "Terminating");
        assert!(!is_removable(&terminating, kind));

        terminating["spec"]["finalizers"] = json!([]);
        assert!(is_removable(&terminating, kind));
    }
}

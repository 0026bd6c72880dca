//! Namespaces and CustomResourceDefinitions whose deletion does not finish. The causes come from their
//! finalizers, and from the conditions that Kubernetes defines.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_why::Cluster;

use crate::abbreviated_list;
use crate::catalogue::FindingId as Id;
use crate::extensions::{Definition, Extensions};
use crate::finding::{Finding, ObjectRef, Remedy};

/// The time after which a deletion is reported as stuck.
const TIMEOUT_SECONDS: i64 = 30;
/// The time after which a deletion is reported as stuck if its controller reports a failure.
const FAILURE_TIMEOUT_SECONDS: i64 = 5;
/// The finalizer with which the API server deletes the objects of a definition.
const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
/// The finalizer with which the namespace controller deletes the contents.
const CONTENTS_FINALIZER: &str = "kubernetes";
const FINALIZER_COLUMNS: &str = "-o custom-columns=KIND:.kind,NAMESPACE:.metadata.namespace,\
     NAME:.metadata.name,FINALIZERS:.metadata.finalizers";

/// Why a deletion does not finish, and how to resolve that.
struct Blocker {
    cause: String,
    remedy: Remedy,
}

pub(super) fn check(cluster: &Cluster, extensions: &Extensions) -> Vec<Finding> {
    let namespaces = cluster
        .namespaces
        .iter()
        .filter_map(|namespace| check_namespace(cluster, namespace));
    let definitions = extensions
        .definitions
        .iter()
        .flatten()
        .filter_map(|definition| check_definition(definition, cluster.now));
    namespaces.chain(definitions).collect()
}

fn check_namespace(cluster: &Cluster, namespace: &Namespace) -> Option<Finding> {
    let name = namespace.metadata.name.as_deref()?;
    let since = namespace.metadata.deletion_timestamp.as_ref()?.0;

    let Blocker { cause, remedy } = match controller_failure(namespace, name) {
        Some(failure) if is_older(since, FAILURE_TIMEOUT_SECONDS, cluster.now) => failure,
        _ if !is_older(since, TIMEOUT_SECONDS, cluster.now) || has_terminating_pods(cluster, name) => {
            return None;
        }
        _ => find_blocker(namespace, name),
    };

    let cause = format!("namespace {name} has been terminating since {since}: {cause}");
    Some(Finding::new(Id::NamespaceStuck, ObjectRef::new("Namespace", name), cause).remedy(remedy))
}

/// The error that the namespace controller reports, and its remedy.
fn controller_failure(namespace: &Namespace, name: &str) -> Option<Blocker> {
    let discovery = condition_message(namespace, "NamespaceDeletionDiscoveryFailure")
        .or_else(|| condition_message(namespace, "NamespaceDeletionGroupVersionParsingFailure"));
    if let Some(cause) = discovery {
        let remedy = Remedy::with_command(
            "repair or delete the APIService that is not available",
            "kubectl get apiservices",
        );
        return Some(Blocker {
            cause: cause.to_string(),
            remedy,
        });
    }

    let cause = condition_message(namespace, "NamespaceDeletionContentFailure")?;
    let remedy = Remedy::with_command(
        "repair what rejects the deletion, such as a webhook",
        format!("kubectl describe namespace {name}"),
    );
    Some(Blocker {
        cause: cause.to_string(),
        remedy,
    })
}

/// Finds the objects or finalizers that the deletion waits for.
fn find_blocker(namespace: &Namespace, name: &str) -> Blocker {
    let remaining: Vec<&str> = ["NamespaceContentRemaining", "NamespaceFinalizersRemaining"]
        .into_iter()
        .filter_map(|type_| condition_message(namespace, type_))
        .collect();
    if !remaining.is_empty() {
        let advice =
            "repair the controllers of the remaining objects, or remove their finalizers. To list them";
        let command = format!(
            "kubectl -n {name} get \"$(kubectl api-resources --namespaced --verbs=delete,list -o name | \
             paste -sd,)\" {FINALIZER_COLUMNS}"
        );
        return Blocker {
            cause: remaining.join(". "),
            remedy: Remedy::with_command(advice, command),
        };
    }

    let foreign: Vec<&String> = namespace
        .spec
        .iter()
        .flat_map(|spec| spec.finalizers.iter().flatten())
        .filter(|finalizer| *finalizer != CONTENTS_FINALIZER)
        .collect();
    if !foreign.is_empty() {
        let remedy = Remedy::with_command(
            "repair its controller, or remove it from spec.finalizers",
            format!("kubectl replace --raw /api/v1/namespaces/{name}/finalize -f FILE"),
        );
        return Blocker {
            cause: finalizer_cause(foreign),
            remedy,
        };
    }

    match namespace.metadata.finalizers.as_deref() {
        None | Some([]) => Blocker {
            cause: "no controller reports progress".to_string(),
            remedy: "check that svcnet server (or kube-controller-manager) is running, and read its log"
                .into(),
        },
        Some(finalizers) => Blocker {
            cause: finalizer_cause(finalizers),
            remedy: Remedy::with_command(
                "repair its controller, or remove it",
                format!("kubectl edit namespace {name}"),
            ),
        },
    }
}

/// The message of a condition that is true.
fn condition_message<'a>(namespace: &'a Namespace, type_: &str) -> Option<&'a str> {
    let conditions = namespace.status.as_ref()?.conditions.as_ref()?;
    let condition = conditions
        .iter()
        .find(|condition| condition.type_ == type_ && ConditionStatus::True.matches(&condition.status))?;
    Some(condition.message.as_deref().unwrap_or(&condition.type_))
}

/// Whether a pod is still in its grace period. The `deletionTimestamp` of a pod is the end of that period.
fn has_terminating_pods(cluster: &Cluster, namespace: &str) -> bool {
    cluster
        .pods
        .iter()
        .map(|pod| &pod.metadata)
        .filter(|pod| pod.namespace.as_deref() == Some(namespace))
        .filter_map(|pod| pod.deletion_timestamp.as_ref())
        .any(|deadline| !is_older(deadline.0, TIMEOUT_SECONDS, cluster.now))
}

fn check_definition(definition: &Definition, now: Timestamp) -> Option<Finding> {
    let name = &definition.metadata.name;
    let finalizers = &definition.metadata.finalizers;
    let since = definition.metadata.deletion_timestamp.as_ref()?.0;

    let failure = definition.deletion_failure();
    let timeout_seconds = if failure.is_some() {
        FAILURE_TIMEOUT_SECONDS
    } else {
        TIMEOUT_SECONDS
    };
    if !is_older(since, timeout_seconds, now) {
        return None;
    }

    let Blocker { cause, remedy } = if finalizers.iter().any(|finalizer| finalizer == CLEANUP_FINALIZER) {
        let detail = failure.map(|message| format!(": {message}"));
        Blocker {
            cause: format!("some of its objects remain{}", detail.unwrap_or_default()),
            remedy: Remedy::with_command(
                "repair their operator, or remove their finalizers. To list them",
                format!("kubectl get {name} -A {FINALIZER_COLUMNS}"),
            ),
        }
    } else {
        Blocker {
            cause: finalizer_cause(finalizers),
            remedy: Remedy::with_command(
                "repair its controller, or remove it",
                format!("kubectl edit crd {name}"),
            ),
        }
    };

    let cause = format!("CustomResourceDefinition {name} has been terminating since {since}: {cause}");
    let object = ObjectRef::new("CustomResourceDefinition", name);
    Some(Finding::new(Id::DefinitionStuck, object, cause).remedy(remedy))
}

fn finalizer_cause<T: ToString>(finalizers: impl IntoIterator<Item = T>) -> String {
    format!("it waits for the finalizer {}", abbreviated_list(finalizers))
}

fn is_older(time: Timestamp, seconds: i64, now: Timestamp) -> bool {
    now.duration_since(time).as_secs() >= seconds
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    const SINCE: &str = "1970-01-01T00:00:00Z";

    /// The texts of the findings, `age` seconds after the deletion.
    fn texts(mut cluster: Cluster, extensions: &Extensions, age: i64) -> String {
        cluster.now = Timestamp::from_second(age).unwrap();
        check(&cluster, extensions)
            .into_iter()
            .map(|finding| finding.text)
            .collect()
    }

    fn terminating(finalizers: Value, condition: &str) -> Cluster {
        let namespace = json!({
            "metadata": {"name": "shop", "deletionTimestamp": SINCE, "finalizers": finalizers},
            "spec": {"finalizers": ["kubernetes"]},
            "status": {"conditions": [
                {"type": "NamespaceDeletionContentFailure", "status": "False", "message": "all is well"},
                {"type": condition, "status": "True", "message": "the message"},
            ]},
        });
        Cluster {
            namespaces: vec![from_value(namespace).unwrap()],
            ..Cluster::default()
        }
    }

    /// Asserts that a finding with the `expected` text appears `age` seconds after the deletion.
    #[track_caller]
    fn assert_reported_at(age: i64, cluster: Cluster, extensions: &Extensions, expected: &str) {
        assert_eq!(texts(cluster.clone(), extensions, age - 1), "");

        let text = texts(cluster, extensions, age);
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn a_namespace_is_reported_with_what_it_waits_for() {
        let none = Extensions::default();

        let cluster = terminating(json!([]), "NamespaceDeletionDiscoveryFailure");
        assert_reported_at(5, cluster, &none, "the message; repair or delete the APIService");

        let cluster = terminating(json!([]), "NamespaceDeletionContentFailure");
        assert_reported_at(5, cluster, &none, "the message; repair what rejects");

        let cluster = terminating(json!([]), "NamespaceFinalizersRemaining");
        assert_reported_at(30, cluster, &none, "the message; repair the controllers");

        let cluster = terminating(json!(["shop.test/keep"]), "Other");
        assert_reported_at(30, cluster, &none, "the finalizer shop.test/keep");

        let cluster = terminating(json!([]), "Other");
        assert_reported_at(30, cluster, &none, "no controller reports progress");
    }

    #[test]
    fn a_namespace_may_wait_for_the_grace_period_of_its_pods() {
        let mut cluster = terminating(json!([]), "NamespaceContentRemaining");
        let pod = json!({"metadata": {"namespace": "shop", "deletionTimestamp": "1970-01-01T01:00:00Z"}});
        cluster.pods.push(from_value(pod).unwrap());

        assert_eq!(texts(cluster.clone(), &Extensions::default(), 3000), "");
        assert!(texts(cluster, &Extensions::default(), 4000).contains("namespace shop"));
    }

    fn terminating_definition(finalizer: &str, reason: &str) -> Extensions {
        let definition = json!({
            "metadata": {
                "name": "carts.shop.test",
                "deletionTimestamp": SINCE,
                "finalizers": [finalizer],
            },
            "status": {
                "conditions": [{"type": "Terminating", "reason": reason, "message": "the message"}],
            },
        });
        Extensions {
            definitions: Some(vec![from_value(definition).unwrap(), Definition::default()]),
            ..Extensions::default()
        }
    }

    #[test]
    fn a_definition_is_reported_with_what_it_waits_for() {
        let in_progress = terminating_definition(CLEANUP_FINALIZER, "InstanceDeletionInProgress");
        assert_reported_at(
            30,
            Cluster::default(),
            &in_progress,
            "kubectl get carts.shop.test -A",
        );

        let failed = terminating_definition(CLEANUP_FINALIZER, "InstanceDeletionFailed");
        assert_reported_at(5, Cluster::default(), &failed, "objects remain: the message");

        let completed = terminating_definition("shop.test/keep", "InstanceDeletionCompleted");
        assert_reported_at(30, Cluster::default(), &completed, "the finalizer shop.test/keep");
    }
}

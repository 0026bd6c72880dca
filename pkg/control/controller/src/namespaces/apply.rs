//! Deletes the content of a namespace, and then removes the namespace's finalizer.
//!
//! Pods are deleted first (KEP-5080), so that they keep their NetworkPolicies, Secrets and other dependencies
//! for as long as they exist.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::PostParams;
use kube::core::{ApiResource, Status};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use svcnet_runtime::reason;

use super::conditions::RemainingContent;
use super::content::Content;
use super::discovery::{Discovery, is_pod};
use super::{FINALIZER, Plan};
use crate::requests::{ignore_not_found, merge_status};
use crate::versioned_index::Version;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Done,
    /// Grace periods or finalizers keep some objects.
    Waiting,
}

pub(super) async fn apply(client: &Client, plan: &Plan) -> Result<Progress, kube::Error> {
    let discovery = discover(client).await?;
    let mut remaining = RemainingContent {
        undiscovered: discovery.stale,
        ..RemainingContent::default()
    };

    for kind in discovery.kinds {
        if let Err(error) = delete_all(client, &plan.namespace, &kind, &mut remaining).await {
            // Continue with the other kinds.
            let failure = format!("{}: {}", resource(&kind), message(&error));
            remaining.failures.push(failure);
        }
        if is_pod(&kind) && remaining.has_content() {
            break;
        }
    }

    let namespaces: Api<Namespace> = Api::all(client.clone());
    let Some(namespace) = namespaces.get_opt(&plan.namespace).await? else {
        return Ok(Progress::Done);
    };
    if namespace.metadata.uid.as_ref() != Some(&plan.uid) {
        return Ok(Progress::Done);
    }

    if remaining.is_empty() {
        finalize(&namespaces, namespace).await?;
        return Ok(Progress::Done);
    }

    let status = namespace.status.unwrap_or_default();
    let observed = status.conditions.unwrap_or_default();
    if let Some(conditions) = remaining.conditions(&observed, Timestamp::now()) {
        // The patch replaces the whole list, which may have conditions of other controllers.
        let patch =
            Version::of(&namespace.metadata).conditional(json!({"status": {"conditions": conditions}}));
        merge_status(&namespaces, &plan.namespace, patch).await?;
    }

    if remaining.failures.is_empty() && remaining.undiscovered.is_empty() {
        return Ok(Progress::Waiting);
    }

    let message = format!(
        "cannot delete the content of namespace {}, see its conditions",
        plan.namespace
    );
    Err(kube::Error::Api(
        Status::failure(&message, "Conflict").with_code(409).boxed(),
    ))
}

/// In the form that Kubernetes uses here: `configmaps.`, `networkpolicies.networking.k8s.io`.
fn resource(kind: &ApiResource) -> String {
    format!("{}.{}", kind.plural, kind.group)
}

fn message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => reason(other),
    }
}

async fn discover(client: &Client) -> Result<Discovery, kube::Error> {
    let core = client.list_core_api_versions_aggregated().await?;
    let others = client.list_api_groups_aggregated().await?;

    // A server without aggregated discovery returns a document without items. The namespace is not empty
    // then.
    if core.items.is_empty() {
        let status = Status::failure(
            "the API server does not serve aggregated discovery",
            "NotAcceptable",
        );
        return Err(kube::Error::Api(status.with_code(406).boxed()));
    }

    Ok(Discovery::new(core.items.into_iter().chain(others.items)))
}

/// Deletes all objects of a kind, and counts those that finalizers or grace periods keep.
async fn delete_all(
    client: &Client,
    namespace: &str,
    kind: &ApiResource,
    remaining: &mut RemainingContent,
) -> Result<(), kube::Error> {
    let content = Content::new(client, namespace, kind);
    let mut was_empty = true;

    let mut pages = content.pages();
    while let Some(objects) = pages.next().await? {
        for object in objects {
            was_empty = false;
            ignore_not_found(content.delete(&object).await)?;
        }
    }

    if was_empty {
        return Ok(());
    }

    // The response of an extension API server to a deletion need not say whether the object is gone.
    let mut pages = content.pages();
    while let Some(objects) = pages.next().await? {
        for object in objects {
            *remaining.objects.entry(resource(kind)).or_default() += 1;
            for finalizer in object.metadata.finalizers.unwrap_or_default() {
                *remaining.finalizers.entry(finalizer).or_default() += 1;
            }
        }
    }
    Ok(())
}

async fn finalize(namespaces: &Api<Namespace>, mut namespace: Namespace) -> Result<(), kube::Error> {
    if let Some(finalizers) = namespace.spec.as_mut().and_then(|spec| spec.finalizers.as_mut()) {
        finalizers.retain(|finalizer| finalizer != FINALIZER);
    }

    let name = namespace.name_any();
    let response = namespaces
        .replace_subresource("finalize", &name, &PostParams::default(), &namespace)
        .await;
    ignore_not_found(response)?;

    tracing::info!(
        object.kind = "Namespace",
        object.name = name,
        "deleted the namespace and its content"
    );
    Ok(())
}

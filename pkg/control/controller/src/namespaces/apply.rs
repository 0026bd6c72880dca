//! Deletes the content of a namespace, and then removes the namespace's finalizer.
//!
//! Pods are deleted first (KEP-5080), so that they keep their NetworkPolicies, Secrets and other dependencies
//! for as long as they exist.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::{DeleteParams, DynamicObject, ListParams, PostParams, Preconditions};
use kube::core::{ApiResource, Status};
use kube::{Api, Client, ResourceExt};
use serde_json::json;

use super::conditions::RemainingContent;
use super::discovery::{Discovered, is_pod};
use super::{FINALIZER, Plan};
use crate::requests::{ignore_not_found, merge_status};

/// Objects in one page of a list.
const PAGE: u32 = 500;

pub(super) async fn apply(client: &Client, plan: &Plan) -> Result<(), kube::Error> {
    let discovered = discover(client).await?;
    let mut remaining = RemainingContent {
        undiscovered: discovered.stale,
        ..RemainingContent::default()
    };
    for kind in discovered.kinds {
        if let Err(error) = empty(client, &plan.namespace, &kind, &mut remaining).await {
            // Continue with the other kinds.
            remaining.failures.push(format!("{}: {error}", resource(&kind)));
        }
        if is_pod(&kind) && remaining.has_content() {
            break;
        }
    }

    let namespaces: Api<Namespace> = Api::all(client.clone());
    let Some(namespace) = namespaces.get_opt(&plan.namespace).await? else {
        return Ok(());
    };
    if namespace.metadata.uid.as_ref() != Some(&plan.uid) {
        return Ok(());
    }
    if remaining.is_empty() {
        return finalize(&namespaces, namespace).await;
    }
    let status = namespace.status.unwrap_or_default();
    let present = status.conditions.unwrap_or_default();
    if let Some(conditions) = remaining.conditions(&present, Timestamp::now()) {
        let patch = json!({"metadata": {"uid": plan.uid}, "status": {"conditions": conditions}});
        merge_status(&namespaces, &plan.namespace, patch).await?;
    }
    // Return an error so that the queue retries: the remaining objects have finalizers.
    let message = format!(
        "namespace {} still has content, see its conditions",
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

async fn discover(client: &Client) -> Result<Discovered, kube::Error> {
    let core = client.list_core_api_versions_aggregated().await?;
    let others = client.list_api_groups_aggregated().await?;
    // A server without aggregated discovery returns a document without items. The namespace is not empty then.
    if core.items.is_empty() {
        let status = Status::failure(
            "the API server does not serve aggregated discovery",
            "NotAcceptable",
        );
        return Err(kube::Error::Api(status.with_code(406).boxed()));
    }
    Ok(Discovered::new(core.items.into_iter().chain(others.items)))
}

/// Deletes all objects of a kind, and counts those that finalizers block.
async fn empty(
    client: &Client,
    namespace: &str,
    kind: &ApiResource,
    remaining: &mut RemainingContent,
) -> Result<(), kube::Error> {
    let api: Api<DynamicObject> = Api::namespaced_with(client.clone(), namespace, kind);
    let mut page = ListParams::default().limit(PAGE);
    loop {
        let list = api.list(&page).await?;
        for object in list.items {
            let params = DeleteParams::default().preconditions(Preconditions {
                uid: object.uid(),
                resource_version: None,
            });
            match api.delete(&object.name_any(), &params).await {
                Ok(answer) => {
                    if let Some(held) = answer.left().filter(is_held) {
                        *remaining.objects.entry(resource(kind)).or_default() += 1;
                        for finalizer in held.finalizers() {
                            *remaining.finalizers.entry(finalizer.clone()).or_default() += 1;
                        }
                    }
                }
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                Err(error) => return Err(error),
            }
        }
        match list.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => page = page.continue_token(&token),
            None => return Ok(()),
        }
    }
}

/// Whether a deleted object still exists: because of its finalizers, or for the grace period of a running
/// pod.
fn is_held(object: &DynamicObject) -> bool {
    let metadata = &object.metadata;
    let has_grace_period = metadata.deletion_grace_period_seconds.unwrap_or_default() > 0;
    metadata.deletion_timestamp.is_some() && (has_grace_period || !object.finalizers().is_empty())
}

async fn finalize(namespaces: &Api<Namespace>, mut namespace: Namespace) -> Result<(), kube::Error> {
    if let Some(finalizers) = namespace.spec.as_mut().and_then(|spec| spec.finalizers.as_mut()) {
        finalizers.retain(|finalizer| finalizer != FINALIZER);
    }
    let (name, params) = (namespace.name_any(), PostParams::default());
    let answer = namespaces.replace_subresource("finalize", &name, &params, &namespace);
    ignore_not_found(answer.await)?;
    tracing::info!(
        object.kind = "Namespace",
        object.name = name,
        "deleted the namespace and its content"
    );
    Ok(())
}

//! The test pod of a node: a Pod and a Service with which `svcnet install` checks that the node runs
//! containers.
//!
//! Nodes may create neither kind, so the server creates both from a fixed template. The caller only
//! chooses among the images that it has, and each node has at most one pair.

use std::time::Duration;

use serde_json::{Value, json};
use svcnet_api::registry::by_resource;
use svcnet_api::wellknown::NAMESPACE_NODE_LEASE;
use svcnet_api::{ApiError, Kind, Reason};

use crate::object::{self, Verb};
use crate::pki::hex;
use crate::registry::{DeleteOptions, Registry, WriteRequest};

/// The namespace of test pods. It is not `kube-system`, whose default ServiceAccount is often granted
/// permissions, because a node can request tokens for the ServiceAccount of its pods.
const NAMESPACE: &str = NAMESPACE_NODE_LEASE;
const PORT: u16 = 8080;
const LABEL: &str = "svcnet.io/test-pod";
/// The age at which the server deletes the objects that an interrupted caller has left behind.
const TTL: Duration = Duration::from_secs(15 * 60);
/// The length of the part of an object's name that identifies the node. Service names have at most 63
/// characters, node names 253.
const NAME_HASH_BYTES: usize = 8;

/// Creates the objects that do not exist yet, and returns their state.
pub(crate) async fn ensure(registry: &Registry, node: &str, image: &str) -> Result<Value, ApiError> {
    let name = name_for(node);
    let service = get_or_create(registry, "services", &name, service(&name)).await?;
    let pod = get_or_create(registry, "pods", &name, pod(&name, node, image)).await?;

    let status = &pod["status"];
    Ok(json!({
        "namespace": NAMESPACE,
        "name": name,
        "phase": status["phase"],
        "message": status["message"],
        "waiting": status["containerStatuses"][0]["state"]["waiting"],
        "podIP": status["podIP"],
        "clusterIP": service["spec"]["clusterIP"],
        "port": PORT,
    }))
}

pub(crate) async fn remove(registry: &Registry, node: &str) -> Result<(), ApiError> {
    let name = name_for(node);
    for plural in ["pods", "services"] {
        let kind = kind(plural)?;
        delete(registry, kind, &name, "").await?;
    }
    Ok(())
}

/// Deletes the objects that have outlived their callers.
pub(crate) async fn delete_expired(registry: &Registry) {
    for plural in ["pods", "services"] {
        let Ok(kind) = kind(plural) else { continue };
        let expired: Vec<Value> = registry
            .objects(Some(kind), Some(NAMESPACE))
            .filter(is_expired)
            .collect();

        for object in expired {
            let name = object::meta_text(&object, "name");
            let uid = object::meta_text(&object, "uid");
            if let Err(error) = delete(registry, kind, name, uid).await {
                tracing::debug!(%error, name, "cannot delete an expired test pod");
            }
        }
    }
}

fn is_expired(object: &Value) -> bool {
    if object["metadata"]["labels"][LABEL].is_null() {
        return false;
    }
    let created = object::meta_text(object, "creationTimestamp").parse::<jiff::Timestamp>();
    created.is_ok_and(|created| jiff::Timestamp::now().duration_since(created).unsigned_abs() > TTL)
}

fn kind(plural: &str) -> Result<&'static Kind, ApiError> {
    by_resource("", "v1", plural).ok_or_else(|| ApiError::new(Reason::NotFound, format!("no kind {plural}")))
}

fn name_for(node: &str) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, node.as_bytes());
    format!("svcnet-test-{}", hex(&hash.as_ref()[..NAME_HASH_BYTES]))
}

async fn get_or_create(
    registry: &Registry,
    plural: &str,
    name: &str,
    template: Value,
) -> Result<Value, ApiError> {
    let kind = kind(plural)?;
    if registry.get(kind, NAMESPACE, name).is_none() {
        let request = WriteRequest::housekeeping(Verb::Create, kind, NAMESPACE, name);
        registry.create(request, template).await?;
    }

    let entry = registry
        .get(kind, NAMESPACE, name)
        .ok_or_else(|| ApiError::new(Reason::Conflict, format!("{name} was deleted")))?;
    object::parse(&entry)
}

/// Deletes without a grace period, so that the next test gets a new pod. An empty `uid` matches any object.
async fn delete(registry: &Registry, kind: &'static Kind, name: &str, uid: &str) -> Result<(), ApiError> {
    if registry.get(kind, NAMESPACE, name).is_none() {
        return Ok(());
    }

    let options = DeleteOptions {
        grace_period_seconds: Some(0),
        uid: uid.to_string(),
        ..DeleteOptions::default()
    };
    let request = WriteRequest::housekeeping(Verb::Delete, kind, NAMESPACE, name);
    registry.delete(request, &options).await?;
    Ok(())
}

fn metadata(name: &str) -> Value {
    json!({"name": name, "namespace": NAMESPACE, "labels": {LABEL: name}})
}

fn service(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": metadata(name),
        "spec": {"selector": {LABEL: name}, "ports": [{"port": PORT}]},
    })
}

/// The pod satisfies the restricted Pod Security Standard, and tolerates all taints.
fn pod(name: &str, node: &str, image: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata(name),
        "spec": {
            "nodeName": node,
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "terminationGracePeriodSeconds": 1,
            "tolerations": [{"operator": "Exists"}],
            "containers": [{
                "name": "test",
                "image": image,
                "imagePullPolicy": "Never",
                "args": ["serve", PORT.to_string()],
                "securityContext": {
                    "runAsNonRoot": true,
                    "runAsUser": 65535,
                    "allowPrivilegeEscalation": false,
                    "capabilities": {"drop": ["ALL"]},
                    "seccompProfile": {"type": "RuntimeDefault"},
                },
            }],
        },
    })
}

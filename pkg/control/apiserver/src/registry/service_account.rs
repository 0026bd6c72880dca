//! The ServiceAccount of a new Pod, whose token the kubelet puts into the containers (kube-apiserver's
//! admission plugin `ServiceAccount`).

use anyhow::ensure;
use serde_json::{Value, json};
use svcnet_api::registry::by_resource;
use svcnet_api::wellknown::{ANNOTATION_MIRROR, ANNOTATION_NOT_FOR_KUBELETS};
use svcnet_api::{ApiError, Fields as _};

use super::mountable_secrets::MountableSecrets;
use super::{Registry, WriteRequest};
use crate::auth::refers_to_secrets;
use crate::object::{self, Subresource, generated_name};

/// The account that every namespace has.
pub(crate) const DEFAULT: &str = "default";
/// Mount path of the token.
const PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const VOLUME_PREFIX: &str = "kube-api-access-";
/// Lifetime of a token. The kubelet renews it before it expires.
const TOKEN_TTL_SECONDS: u32 = 3607;

/// Applies the ServiceAccount to a new Pod: its token and its image pull Secrets.
pub(super) fn set(registry: &Registry, request: &WriteRequest, new: &mut Value) -> Result<(), ApiError> {
    if !request.kind.is_pod() {
        return Ok(());
    }

    let annotations = &new["metadata"]["annotations"];
    let is_already_running = request.user.node().is_some()
        || annotations.has(ANNOTATION_MIRROR)
        || annotations.has(ANNOTATION_NOT_FOR_KUBELETS);
    if is_already_running {
        return Ok(());
    }

    let name = new["spec"].text("serviceAccountName").to_string();
    let account = find(registry, request, &name)?;

    let spec = &mut new["spec"];
    // The deprecated name of the field. It also records this admission, without which the pod gets no token
    // (`auth::node::has_identity`).
    spec["serviceAccount"] = name.into();

    if spec.list("imagePullSecrets").is_empty() && !account.list("imagePullSecrets").is_empty() {
        spec["imagePullSecrets"] = account["imagePullSecrets"].clone();
    }

    let field = "automountServiceAccountToken";
    let chosen = spec[field].as_bool().or(account[field].as_bool());
    if chosen.unwrap_or(true) {
        mount(spec);
    }
    Ok(())
}

/// Checks the Secrets and the account that a new Pod or its ephemeral containers refer to.
pub(super) fn check(
    registry: &Registry,
    request: &WriteRequest,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), ApiError> {
    let adds_containers = old.is_none() || request.subresource == Subresource::EphemeralContainers;
    // NodeRestriction allows a node's pods no references. One that a policy adds must not stop the ingress.
    if !request.kind.is_pod() || !adds_containers || request.user.node().is_some() {
        return Ok(());
    }

    let spec = &new["spec"];
    let forbidden = |why: anyhow::Error| ApiError::forbidden(request.kind, &request.name, &why.to_string());
    if old.is_none() && new["metadata"]["annotations"].has(ANNOTATION_MIRROR) {
        return check_mirror(spec).map_err(forbidden);
    }

    // A pod that is not for kubelets is checked too, because its annotation can be removed later.
    let name = match spec.text("serviceAccountName") {
        "" => DEFAULT,
        name => name,
    };
    let account = find(registry, request, name)?;
    match (MountableSecrets::of(&account), old) {
        (Some(secrets), None) => secrets.check_new(spec).map_err(forbidden),
        (Some(secrets), Some(_)) => secrets.check_ephemeral(spec).map_err(forbidden),
        (None, _) => Ok(()),
    }
}

fn check_mirror(spec: &Value) -> anyhow::Result<()> {
    ensure!(
        spec.text("serviceAccountName").is_empty(),
        "a mirror pod may not reference service accounts"
    );
    ensure!(!refers_to_secrets(spec), "a mirror pod may not reference secrets");

    let has_token = spec
        .list("volumes")
        .iter()
        .flat_map(|volume| volume["projected"].list("sources"))
        .any(|source| source.has("serviceAccountToken"));
    ensure!(
        !has_token,
        "a mirror pod may not use ServiceAccountToken volume projections"
    );
    Ok(())
}

/// The account of a pod. Null stands for the default account, which is created shortly after its namespace.
fn find(registry: &Registry, request: &WriteRequest, name: &str) -> Result<Value, ApiError> {
    let namespace = &request.namespace;
    let accounts = by_resource("", "v1", "serviceaccounts");
    match accounts.and_then(|kind| registry.get(kind, namespace, name)) {
        Some(entry) => object::parse(&entry),
        None if name == DEFAULT => Ok(Value::Null),
        None => {
            let why = format!(
                "error looking up service account {namespace}/{name}: serviceaccount \"{name}\" not found"
            );
            Err(ApiError::forbidden(request.kind, &request.name, &why))
        }
    }
}

/// Mounts the token into all containers that mount nothing else there.
fn mount(spec: &mut Value) {
    let existing = spec
        .list("volumes")
        .iter()
        .map(|volume| volume.text("name"))
        .find(|name| name.starts_with(VOLUME_PREFIX))
        .map(str::to_string);
    let volume = existing.clone().unwrap_or_else(|| generated_name(VOLUME_PREFIX));

    let mut is_used = false;
    for list in ["containers", "initContainers"] {
        for container in spec
            .get_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            if container
                .list("volumeMounts")
                .iter()
                .any(|mount| mount.text("mountPath") == PATH)
            {
                continue;
            }

            is_used = true;
            push(
                container,
                "volumeMounts",
                json!({"name": volume, "readOnly": true, "mountPath": PATH}),
            );
        }
    }

    if !is_used || existing.is_some() {
        return;
    }

    let namespace =
        json!({"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}});
    let sources = json!([
        {"serviceAccountToken": {"expirationSeconds": TOKEN_TTL_SECONDS, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [namespace]}},
    ]);
    push(
        spec,
        "volumes",
        json!({"name": volume, "projected": {"sources": sources, "defaultMode": 0o644}}),
    );
}

fn push(object: &mut Value, field: &str, item: Value) {
    match object[field].as_array_mut() {
        Some(list) => list.push(item),
        None => object[field] = json!([item]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_list_does_not_become_null() {
        let mut spec = json!({"containers": [{"name": "c"}]});
        mount(&mut spec);
        assert_eq!(spec.get("initContainers"), None);
    }

    #[test]
    fn containers_get_the_token_unless_they_have_another_volume_there() {
        let own = json!([{"name": "own", "mountPath": PATH}]);
        let mut spec = json!({
            "containers": [{"name": "a"}, {"name": "b", "volumeMounts": own}],
            "initContainers": [{"name": "i"}],
        });
        mount(&mut spec);

        let volume = spec["volumes"][0]["name"].clone();
        assert!(volume.as_str().unwrap().starts_with(VOLUME_PREFIX));
        assert_eq!(spec["containers"][0]["volumeMounts"][0]["name"], volume);
        assert_eq!(spec["initContainers"][0]["volumeMounts"][0]["name"], volume);
        assert_eq!(spec["containers"][1]["volumeMounts"], own);

        // The spec of another pod, as `kubectl get -o yaml` shows it.
        let before = spec.clone();
        mount(&mut spec);
        assert_eq!(spec, before);

        let mut without_token = json!({"containers": [{"name": "b", "volumeMounts": own}]});
        mount(&mut without_token);
        assert_eq!(without_token["volumes"], Value::Null);
    }
}

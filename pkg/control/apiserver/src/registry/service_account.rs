//! The ServiceAccount of a new Pod, whose token the kubelet puts into the containers (kube-apiserver's
//! admission plugin `ServiceAccount`).

use serde_json::{Value, json};
use svcnet_api::registry::by_resource;
use svcnet_api::wellknown::{ANNOTATION_MIRROR, ANNOTATION_NOT_FOR_KUBELETS};
use svcnet_api::{ApiError, Fields as _};

use super::{Registry, WriteRequest};
use crate::object::{self, generated_name};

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
    let Some(accounts) = by_resource("", "v1", "serviceaccounts") else {
        return Ok(());
    };

    let annotations = &new["metadata"]["annotations"];
    let is_already_running = request.user.node().is_some()
        || annotations.has(ANNOTATION_MIRROR)
        || annotations.has(ANNOTATION_NOT_FOR_KUBELETS);
    if is_already_running {
        return Ok(());
    }

    let namespace = &request.namespace;
    let name = new["spec"].text("serviceAccountName").to_string();

    let account = match registry.get(accounts, namespace, &name) {
        Some(entry) => object::parse(&entry)?,
        // The default account is created shortly after its namespace.
        None if name == DEFAULT => Value::Null,
        None => {
            let why = format!(
                "error looking up service account {namespace}/{name}: serviceaccount \"{name}\" not found"
            );
            return Err(ApiError::forbidden(request.kind, &request.name, &why));
        }
    };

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

//! NodeRestriction for tokens: a kubelet may only request the tokens that its own pods' volumes need.

use anyhow::bail;
use serde_json::Value;
use svcnet_api::Fields as _;

use super::{NodeAuthorizer, STORAGE, references};

/// Checks the `spec` of a node's TokenRequest. `may_request` returns whether RBAC grants the node an
/// audience. The caller checks that the pod exists, and that it has the uid and the ServiceAccount of the
/// request.
pub(crate) fn restrict_token(
    nodes: &NodeAuthorizer,
    node: &str,
    namespace: &str,
    spec: &Value,
    may_request: impl FnOnce(&str) -> bool,
) -> anyhow::Result<()> {
    let bound = &spec["boundObjectRef"];
    if bound.text("apiVersion") != "v1" || bound.text("kind") != "Pod" || bound.text("name").is_empty() {
        bail!("node requested token not bound to a pod");
    }
    if bound.text("uid").is_empty() {
        bail!("node requested token with a pod binding without a uid");
    }

    let pod = nodes.object("pods", namespace, bound.text("name"));
    let Some(pod) = pod.filter(|pod| pod["spec"].text("nodeName") == node) else {
        bail!("node requested token bound to a pod scheduled on a different node");
    };

    // The empty audience means the API server.
    let audience = match spec.list("audiences") {
        [] => "",
        [only] => only.as_str().unwrap_or_default(),
        _ => bail!("node may only request 0 or 1 audiences"),
    };

    let volumes = pod["spec"].list("volumes");
    let is_needed = volumes
        .iter()
        .any(|volume| needs_audience(nodes, &pod, volume, audience));
    if is_needed || may_request(audience) {
        return Ok(());
    }

    bail!(
        "audience {audience:?} not found in pod spec volume, system:node:{node} is not authorized to request \
         tokens for this audience"
    )
}

/// Whether the volume projects a token for the audience, or its CSI driver requests one.
fn needs_audience(nodes: &NodeAuthorizer, pod: &Value, volume: &Value, audience: &str) -> bool {
    let projections = volume["projected"].list("sources");
    if projections
        .iter()
        .any(|source| is_for_audience(&source["serviceAccountToken"], audience))
    {
        return true;
    }

    let driver = csi_driver(nodes, pod, volume)
        .and_then(|name| nodes.object(&format!("csidrivers.{STORAGE}"), "", &name));
    driver.is_some_and(|driver| {
        driver["spec"]
            .list("tokenRequests")
            .iter()
            .any(|request| is_for_audience(request, audience))
    })
}

fn is_for_audience(request: &Value, audience: &str) -> bool {
    request.is_object() && request.text("audience") == audience
}

fn csi_driver(nodes: &NodeAuthorizer, pod: &Value, volume: &Value) -> Option<String> {
    let Some(claim) = references::claim(pod, volume) else {
        return volume["csi"]["driver"].as_str().map(str::to_string);
    };

    let claim = nodes.object(
        "persistentvolumeclaims",
        pod["metadata"].text("namespace"),
        &claim,
    )?;
    let volume = nodes.object("persistentvolumes", "", claim["spec"].text("volumeName"))?;
    volume["spec"]["csi"]["driver"].as_str().map(str::to_string)
}

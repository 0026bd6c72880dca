//! `kubectl port-forward` to the Pod that represents a node's ingress. No kubelet runs it, so this server
//! serves the streams itself, and connects to the ingress at the node's address.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::anyhow;
use axum::body::Body;
use axum::response::Response;
use http::Request;
use serde_json::Value;
use svcnet_api::ingress_names::{CONTROLLER, NAMESPACE};
use svcnet_api::wellknown::ANNOTATION_ROLES;
use svcnet_api::{ApiError, Fields as _};
use svcnet_streams::port_forward;
use tokio::net::TcpStream;

use super::tunnel::{self, Client};
use super::{agents, kubelet};
use crate::object::meta_text;
use crate::outbound::dial::{self, DialError};
use crate::server::Server;

/// The ports of the ingress. Users who can write Pods in its namespace must not reach other ports of the
/// node.
const PORTS: [u16; 4] = [80, 443, 10080, 10443];

/// The addresses of each of the Pod's ports.
type Ports = BTreeMap<u16, Vec<SocketAddr>>;

/// Whether the Pod has the namespace and name of a node's ingress Pod. Any user can add the ingress's
/// annotations to a Pod, and must not reach the node's ports that way.
pub(super) fn is_node_ingress(pod: &Value) -> bool {
    meta_text(pod, "namespace") == NAMESPACE
        && meta_text(pod, "name") == format!("{CONTROLLER}-{}", pod["spec"].text("nodeName"))
}

/// Serves an authorized request.
pub(super) fn forward(
    server: &Arc<Server>,
    pod: &Value,
    client: Client,
    request: &Request<Body>,
) -> Result<Response, ApiError> {
    let negotiated = svcnet_streams::negotiate(request, port_forward::PROTOCOLS)
        .map_err(|error| ApiError::bad_request(error.to_string()))?;

    let node = kubelet::node(server, pod["spec"].text("nodeName"))?;
    let mut ports = Ports::new();
    for port in allowed_ports(pod, &node) {
        ports.insert(port, kubelet::addresses(&node, port)?);
    }

    let name = meta_text(pod, "name").to_string();
    let is_websocket = negotiated.is_websocket;
    tunnel::serve(server, client, async move |socket| {
        port_forward::serve(socket, is_websocket, &name, |port| connect(&ports, port)).await;
    })?;
    Ok(agents::switching_protocols(negotiated.headers))
}

fn allowed_ports(pod: &Value, node: &Value) -> Vec<u16> {
    let roles = node["metadata"]["annotations"].text(ANNOTATION_ROLES);
    if !roles.split(',').any(|role| role == "ingress") {
        return Vec::new();
    }

    let declared = pod["spec"]["containers"][0].list("ports");
    PORTS
        .into_iter()
        .filter(|port| declared.iter().any(|entry| entry["containerPort"] == *port))
        .collect()
}

async fn connect(ports: &Ports, port: u16) -> anyhow::Result<TcpStream> {
    let addresses = ports.get(&port).map(Vec::as_slice).unwrap_or_default();
    match dial::connect_any(addresses).await {
        Ok((_, stream)) => Ok(stream),
        Err(DialError::Failed { address, reason }) => Err(anyhow!("{address}: {reason}")),
        Err(_) => Err(anyhow!(
            "only the ports {:?} of this ingress are forwarded",
            ports.keys()
        )),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(roles: &str) -> Value {
        json!({"metadata": {"annotations": {ANNOTATION_ROLES: roles}}})
    }

    #[test]
    fn only_the_ports_of_a_running_ingress_are_forwarded() {
        let pod =
            json!({"spec": {"containers": [{"ports": [{"containerPort": 22}, {"containerPort": 10080}]}]}});

        assert_eq!(allowed_ports(&pod, &node("proxy,ingress")), [10080]);
        assert_eq!(allowed_ports(&pod, &node("proxy")), [0_u16; 0]);
    }
}

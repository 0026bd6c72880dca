//! Forwards `kubectl exec`, `attach`, `cp`, `port-forward` and `logs` to the kubelet of a pod's node. Paths
//! and parameters are those of kube-apiserver's requests to kubelets (pkg/registry/core/pod/strategy.go).
//!
//! kubectl's WebSocket protocols are translated. All others are relayed, and so is a kubelet's refusal of
//! them.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use form_urlencoded::Serializer;
use futures::StreamExt as _;
use http::{Method, Request, StatusCode, header};
use serde_json::Value;
use svcnet_api::{ApiError, Fields as _, Kind, Reason};
use tokio_util::sync::CancellationToken;

use super::agent_logs::{self, Runner};
use super::kubelet::{self, TlsVerification};
use super::translation::Translation;
use super::tunnel::Client;
use super::{agents, ingress_pod, outgoing, requests_upgrade};
use crate::auth::agent_of;
use crate::http::response::response_info;
use crate::http::{Query, RequestInfo};
use crate::object;
use crate::object::Subresource;
use crate::server::Server;

/// Serves an authorized request for `attach`, `exec`, `log` or `portforward` of a pod.
pub(in crate::handlers) async fn serve(
    server: &Arc<Server>,
    info: &RequestInfo,
    query: &Query,
    client: Client,
    request: Request<Body>,
) -> Result<Response, ApiError> {
    if let Some(node) = agent_of(&info.attributes()) {
        return agents::forward(server, node, query, client, request).await;
    }

    let pod = match server.registry.get(info.kind, &info.namespace, &info.name) {
        Some(entry) => object::parse(&entry)?,
        None => return Err(ApiError::not_found(info.kind, &info.name)),
    };

    let is_log = info.subresource == Subresource::Log;
    if !is_log && !requests_upgrade(request.headers()) {
        return Err(ApiError::bad_request("Upgrade request required"));
    }

    let path = path(info, &pod, query)?;
    let node = pod["spec"].text("nodeName");
    if node.is_empty() {
        // A container that has not started has no logs.
        if is_log {
            return Ok(Response::default());
        }
        let why = format!("pod {} does not have a host assigned", info.name);
        return Err(ApiError::bad_request(why));
    }

    let closing = client.connection.closing.started.clone();
    let runner = Runner::of(&pod);
    if is_log && let Some(route) = runner.and_then(Runner::log_route) {
        let options = path.split_once('?').map_or("", |(_, options)| options);
        let response = agent_logs::request(server, route, &pod, options).await?;
        return log(info.kind, query, response, closing).await;
    }

    if runner == Some(Runner::Ingress)
        && info.subresource == Subresource::PortForward
        && ingress_pod::is_node_ingress(&pod)
    {
        return ingress_pod::forward(server, &pod, client, &request);
    }
    if let Some(runner) = runner {
        return Err(runner.unsupported(&info.name, alternative(&info.subresource)));
    }

    let verification = if is_log && query.flag("insecureSkipTLSVerifyBackend") {
        TlsVerification::Skipped
    } else {
        TlsVerification::Verified
    };
    let upstream = kubelet::of_name(server, node, verification, alternative(&info.subresource))?;
    if let Some(translation) = Translation::of(&info.subresource, query, &request) {
        return translation.serve(server, client, upstream, path).await;
    }

    let uri = request.uri().clone();
    let request = if is_log { without_headers(request) } else { request };
    let (_, mut response) = upstream
        .send(server, client, |address| outgoing(request, address, &path, &uri))
        .await?;
    if response.status() == StatusCode::UNAUTHORIZED {
        return Err(kubelet::unauthorized_error(&upstream));
    }
    if is_log {
        return log(info.kind, query, response, closing).await;
    }

    response_info(&mut response).is_forwarded = true;
    Ok(response)
}

/// Strips the client's headers: this server terminates a WebSocket for logs, and the kubelet sends plain
/// text.
fn without_headers(request: Request<Body>) -> Request<Body> {
    let mut plain = Request::new(Body::empty());
    *plain.method_mut() = Method::GET;
    *plain.uri_mut() = request.uri().clone();
    plain
}

/// Streams the log, or returns the kubelet's message as an error. A followed log ends at `closing`.
async fn log(
    kind: &Kind,
    query: &Query,
    response: Response,
    closing: CancellationToken,
) -> Result<Response, ApiError> {
    if response.status().is_success() {
        let mut body = response.into_body();
        if query.flag("follow") {
            body = Body::from_stream(body.into_data_stream().take_until(closing.cancelled_owned()));
        }

        let mut text = Response::new(body);
        let plain = header::HeaderValue::from_static("text/plain");
        text.headers_mut().insert(header::CONTENT_TYPE, plain);
        response_info(&mut text).is_output = true;
        return Ok(text);
    }

    let mut error = kubelet::error_from_response(response).await;
    error.details = Some(serde_json::json!({"kind": kind.plural}));
    Err(error)
}

/// The suggested alternative on a node without a kubelet.
fn alternative(subresource: &Subresource) -> &'static str {
    match subresource {
        Subresource::Log => {
            "use the node's container runtime (crictl logs), or in a lab: svcnet lab logs POD"
        }
        Subresource::PortForward => {
            "connect to the pod's address, which is reachable from every node, or create a Service of \
             type NodePort"
        }
        _ => "use the node's container runtime (crictl exec), or in a lab: svcnet lab exec POD -- COMMAND",
    }
}

/// The kubelet's path with its parameters.
fn path(info: &RequestInfo, pod: &Value, query: &Query) -> Result<String, ApiError> {
    let mut parameters = Serializer::new(String::new());
    let (action, container) = match &info.subresource {
        Subresource::PortForward => {
            for port in query.all("ports") {
                parameters.append_pair("port", port);
            }
            ("portForward", None)
        }

        Subresource::Log => {
            log_parameters(&info.name, query, &mut parameters)?;
            ("containerLogs", Some(container(pod, query)?))
        }

        action => {
            let streams = [
                ("stdin", "input"),
                ("stdout", "output"),
                ("stderr", "error"),
                ("tty", "tty"),
            ];

            for (_, name) in streams.into_iter().filter(|(requested, _)| query.flag(requested)) {
                parameters.append_pair(name, "1");
            }
            if *action == Subresource::Exec {
                parameters.extend_pairs(query.all("command").map(|word| ("command", word)));
            }
            (action.as_str(), Some(container(pod, query)?))
        }
    };

    let parameters = parameters.finish();
    let container_segment = container.map_or(String::new(), |name| format!("/{name}"));
    let separator = if parameters.is_empty() { "" } else { "?" };
    let RequestInfo { namespace, name, .. } = info;
    Ok(format!(
        "/{action}/{namespace}/{name}{container_segment}{separator}{parameters}"
    ))
}

/// Validates the log parameters, because the kubelet rejects invalid numbers without identifying them.
fn log_parameters(pod: &str, query: &Query, parameters: &mut Serializer<'_, String>) -> Result<(), ApiError> {
    for name in ["follow", "previous", "timestamps"] {
        if query.flag(name) {
            parameters.append_pair(name, "true");
        }
    }

    for (name, min) in [("limitBytes", 1), ("sinceSeconds", 1), ("tailLines", 0)] {
        let Some(value) = query.get(name) else { continue };
        if value.parse::<i64>().is_ok_and(|number| number >= min) {
            parameters.append_pair(name, value);
        } else {
            let why = format!("must be a number greater than or equal to {min}");
            return Err(invalid_log_option(pod, name, value, &why));
        }
    }

    if query.get("sinceSeconds").is_some() && query.get("sinceTime").is_some() {
        let why = "at most one of `sinceTime` or `sinceSeconds` may be specified";
        return Err(invalid_log_option(pod, "sinceSeconds", "", why));
    }

    for name in ["sinceTime", "stream"] {
        if let Some(value) = query.get(name) {
            parameters.append_pair(name, value);
        }
    }

    Ok(())
}

fn invalid_log_option(pod: &str, field: &str, value: &str, why: &str) -> ApiError {
    let why = format!("PodLogOptions \"{pod}\" is invalid: {field}: Invalid value: {value}: {why}");
    ApiError::new(Reason::Invalid, why)
}

/// The container that the client specifies, or the pod's only container.
fn container<'a>(pod: &'a Value, query: &Query) -> Result<&'a str, ApiError> {
    let regular = container_names(pod, "containers");
    let init = container_names(pod, "initContainers");
    let ephemeral = container_names(pod, "ephemeralContainers");
    let pod = object::meta_text(pod, "name");

    if let Some(requested) = query.get("container") {
        return regular
            .into_iter()
            .chain(init)
            .chain(ephemeral)
            .find(|name| *name == requested)
            .ok_or_else(|| {
                ApiError::bad_request(format!("container {requested} is not valid for pod {pod}"))
            });
    }
    if let [only] = regular[..] {
        return Ok(only);
    }

    let mut why = format!("a container name must be specified for pod {pod}, choose one of: ");
    for (label, names) in [
        ("", regular),
        (" or one of the init containers: ", init),
        (" or one of the ephemeral containers: ", ephemeral),
    ] {
        if !names.is_empty() {
            why += &format!("{label}[{}]", names.join(" "));
        }
    }
    Err(ApiError::bad_request(why))
}

fn container_names<'a>(pod: &'a Value, list: &str) -> Vec<&'a str> {
    pod["spec"]
        .list(list)
        .iter()
        .map(|container| container.text("name"))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use svcnet_api::registry::by_resource;

    use super::*;
    use crate::object::Verb;

    fn kubelet_path(subresource: Subresource, query: &str, pod: &Value) -> Result<String, ApiError> {
        let info = RequestInfo {
            verb: Verb::Get,
            kind: by_resource("", "v1", "pods").unwrap(),
            namespace: "d".to_string(),
            name: "web".to_string(),
            subresource,
            is_from_kubelet: false,
        };
        path(&info, pod, &Query::parse(Some(query)))
    }

    #[test]
    fn kubelets_get_their_own_paths_and_parameters() {
        let pod = json!({"metadata": {"name": "web"}, "spec": {"containers": [{"name": "c"}]}});

        for (subresource, query, path) in [
            (
                Subresource::Exec,
                "command=sh&command=-c&command=echo+%22a+b%22+%26&\
                 container=c&stdin=true&stdout=true&tty=false",
                "/exec/d/web/c?input=1&output=1&command=sh&command=-c&command=echo+%22a+b%22+%26",
            ),
            (
                Subresource::Attach,
                "stdout=1&stderr=1&tty=1",
                "/attach/d/web/c?output=1&error=1&tty=1",
            ),
            (
                Subresource::PortForward,
                "ports=80&ports=81",
                "/portForward/d/web?port=80&port=81",
            ),
            (Subresource::PortForward, "", "/portForward/d/web"),
            (Subresource::Log, "", "/containerLogs/d/web/c"),
            (
                Subresource::Log,
                "follow=true&tailLines=0&sinceTime=2026-01-01T00%3A00%3A00Z&previous=false",
                "/containerLogs/d/web/c?follow=true&tailLines=0&sinceTime=2026-01-01T00%3A00%3A00Z",
            ),
        ] {
            assert_eq!(kubelet_path(subresource, query, &pod).as_deref(), Ok(path));
        }

        let error = kubelet_path(Subresource::Log, "tailLines=-1", &pod).unwrap_err();
        assert!(error.message.contains("tailLines: Invalid value: -1"), "{error}");
        assert!(
            kubelet_path(
                Subresource::Log,
                "sinceSeconds=5&sinceTime=2026-01-01T00%3A00%3A00Z",
                &pod
            )
            .is_err()
        );
    }

    #[tokio::test]
    async fn only_a_followed_log_ends_when_its_connection_closes() {
        let kind = by_resource("", "v1", "pods").unwrap();
        let closing = CancellationToken::new();
        closing.cancel();

        for (query, expected) in [("follow=true", ""), ("", "line")] {
            let query = Query::parse(Some(query));
            let response = Response::new(Body::from("line"));
            let response = log(kind, &query, response, closing.clone()).await.unwrap();
            let text = axum::body::to_bytes(response.into_body(), usize::MAX).await;
            assert_eq!(text.unwrap(), expected);
        }
    }

    #[test]
    fn a_pod_with_several_containers_needs_a_choice() {
        let pod = json!({
            "metadata": {"name": "web"},
            "spec": {
                "containers": [{"name": "a"}, {"name": "b"}],
                "initContainers": [{"name": "i"}],
                "ephemeralContainers": [{"name": "debugger-x"}],
            },
        });

        assert_eq!(
            kubelet_path(Subresource::Log, "", &pod).unwrap_err().message,
            "a container name must be specified for pod web, choose one of: [a b] or one of the init \
             containers: [i] or one of the ephemeral containers: [debugger-x]"
        );
        assert_eq!(
            kubelet_path(Subresource::Attach, "container=debugger-x", &pod).as_deref(),
            Ok("/attach/d/web/debugger-x")
        );
        assert_eq!(
            kubelet_path(Subresource::Exec, "container=..", &pod)
                .unwrap_err()
                .message,
            "container .. is not valid for pod web"
        );
    }
}

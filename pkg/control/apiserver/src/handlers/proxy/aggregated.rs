//! Forwards requests to extension API servers (kube-aggregator, pkg/apiserver/handler_proxy.go).
//!
//! This server authenticates and authorizes the caller. The backend receives the caller's identity in the
//! front-proxy headers instead of its credentials.

use std::fmt::Display;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use http::header::{LOCATION, RETRY_AFTER};
use http::{HeaderValue, Method, StatusCode, Uri};
use percent_encoding::percent_decode_str;
use svcnet_api::{ApiError, Reason};

use super::{CORS, Client, outgoing, remove_hop_by_hop, tunnel};
use crate::aggregation::{Remote, set_identity};
use crate::auth::{Attributes, Caller, User};
use crate::budget::Allowance;
use crate::handlers::{read, watch};
use crate::http::errors::not_found;
use crate::http::query::well_formed_pairs;
use crate::http::response::{self, response_info};
use crate::http::{
    AuditLevel, AuditTrail, Connection, Deadline, ErrorResponse, ObjectRef, Query, RequestKind,
};
use crate::object::{Subresource, Verb};
use crate::outbound::forward::Reuse;
use crate::server::Server;

/// The buffers of a response whose client does not read: those of the backend's connection, and of the
/// client's.
const STREAM_BYTES: usize = 512 << 10;
const TEXT: &str = "text/plain; charset=utf-8";
/// Maximum parameters of a request. A backend that ignored a longer query would not apply its selectors.
const PARAMETERS_MAX: usize = 10_000;

/// A request for a group version that a remote APIService provides.
pub(in crate::handlers) struct DelegatedRequest {
    remote: Arc<Remote>,
    /// `None` for the discovery and OpenAPI documents.
    resource: Option<(Verb, ObjectRef)>,
    /// The parameters that are authorized and forwarded. The backend must not see fewer: without its
    /// `fieldSelector`, a request that was authorized for one name would list all objects.
    query: String,
    /// The timeout of the response's head.
    deadline: Deadline,
    is_openapi: bool,
}

impl DelegatedRequest {
    /// Returns `None` for a request that this server answers itself.
    pub(in crate::handlers) fn parse(
        server: &Server,
        method: &Method,
        uri: &Uri,
    ) -> Result<Option<Self>, ApiError> {
        let path = uri.path();
        let openapi = path.strip_prefix("/openapi/v3");
        let Some(group_path) = openapi.unwrap_or(path).strip_prefix("/apis/") else {
            return Ok(None);
        };

        let mut parts = group_path.splitn(3, '/');
        let group = parts.next().unwrap_or_default();
        let version = parts.next().unwrap_or_default();
        let rest = parts.next().unwrap_or_default();
        let Some(remote) = server.aggregator.remote(group, version) else {
            return Ok(None);
        };
        if openapi.is_some() && !rest.is_empty() {
            return Ok(None);
        }

        let parameters = well_formed_pairs(uri.query().unwrap_or_default());
        if parameters.len() > PARAMETERS_MAX {
            let why = format!("the request has more than {PARAMETERS_MAX} parameters");
            return Err(ApiError::bad_request(why));
        }
        let forwarded = parameters.join("&");
        let query = &Query::parse(Some(&forwarded));

        let mut resource = resource(method, rest, query)?;
        if let Some((_, object)) = &mut resource {
            object.group = group.to_string();
            object.version = version.to_string();
        }

        let mut delegated = Self {
            remote,
            resource,
            query: forwarded,
            deadline: Deadline::Never,
            is_openapi: openapi.is_some(),
        };

        // A watch has no deadline once it has begun, and the parameters of `proxy` belong to the backend.
        let limit = server.config.limits.request_max;
        let no_parameters = Query::default();
        let query = if delegated.is_long_running() {
            &no_parameters
        } else {
            query
        };
        delegated.deadline = Deadline::of(&Method::GET, None, query, limit)?;
        Ok(Some(delegated))
    }

    pub(in crate::handlers) fn audit(&self, trail: &AuditTrail) {
        if let Some((verb, object)) = &self.resource {
            trail.set_object(verb.as_str(), object.clone(), AuditLevel::Default);
            if Subresource::from_name(&object.subresource).is_pod_or_node_access() {
                trail.set_side_effects();
            }
        }
    }

    fn is_long_running(&self) -> bool {
        self.resource.as_ref().is_some_and(|(verb, object)| {
            *verb == Verb::Watch || Subresource::from_name(&object.subresource).is_long_running()
        })
    }

    pub(in crate::handlers) async fn serve(
        self,
        server: &Arc<Server>,
        connection: Arc<Connection>,
        caller: Caller,
        request: Request,
    ) -> Response {
        self.forward(server, connection, caller, request)
            .await
            .unwrap_or_else(|error| {
                let is_throttled = error.reason == Reason::TooManyRequests;
                let mut response = ErrorResponse(error).into_response();
                // Otherwise clients retry ten times before they report the backend's failure.
                if !is_throttled {
                    response.headers_mut().remove(RETRY_AFTER);
                }
                response
            })
    }

    async fn forward(
        &self,
        server: &Arc<Server>,
        connection: Arc<Connection>,
        caller: Caller,
        mut request: Request,
    ) -> Result<Response, ApiError> {
        let kind = if self.is_long_running() {
            RequestKind::Watch
        } else {
            RequestKind::Request
        };

        let client_user = caller.impersonator.as_ref().unwrap_or(&caller.user);
        let from = connection.from.map(|from| from.ip());
        let allowance = server
            .registry
            .budget
            .allowance(client_user, from, connection.abort.clone());

        let permit = server.in_flight.enter(client_user, from, kind)?;
        let permit = Arc::new(permit.reserve_memory(&allowance, &request)?);

        let is_read = request.method() == Method::GET;
        self.authorize(server, &caller.user, &request)?;
        if !self.remote.observed().is_available {
            return Ok(response::new(503, TEXT, "service unavailable\n"));
        }

        let upgrade = request.extensions_mut().remove();
        let request = self.outgoing(request, &caller.user, &connection)?;
        let sending = self
            .deadline
            .within(self.remote.send(&server.registry, request, Reuse::Allowed));
        let Some(sent) = server.shutdown.run_until_cancelled(sending).await else {
            return Err(unreachable_service(&"the server is shutting down"));
        };
        let mut backend_response = sent?.map_err(|error| unreachable_service(&error))?;

        // A client would follow the redirect with its credentials.
        if backend_response.status().is_redirection() && backend_response.headers().contains_key(LOCATION) {
            let refusal = "the backend attempted to redirect this request, which is not permitted";
            return Ok(response::new(502, TEXT, refusal));
        }

        let mut response = if backend_response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let client = Client {
                user: caller.user,
                connection,
                upgrade,
                permit: Some(permit),
            };
            tunnel::open(server, client, hyper::upgrade::on(&mut backend_response))?;
            backend_response.map(|_| Body::empty())
        } else {
            remove_hop_by_hop(backend_response.headers_mut());
            for name in CORS {
                backend_response.headers_mut().remove(name);
            }

            let mut response = backend_response.map(Body::new);
            let mut timeout = None;
            if kind == RequestKind::Request {
                response = reserve_stream_buffers(response, &allowance, is_read).await?;
                timeout = Some(server.config.limits.request_max);
            }
            permit.hold(
                response.map(|body| with_cutoff(body, server.clone(), connection, caller.user, timeout)),
            )
        };

        response_info(&mut response).is_forwarded = true;
        Ok(response)
    }

    fn authorize(&self, server: &Server, user: &User, request: &Request) -> Result<(), ApiError> {
        let authorizer = &server.registry.authorizer;
        let Some((verb, object)) = &self.resource else {
            let verb = request.method().as_str().to_lowercase();
            return authorizer.authorize_path(user, request.uri().path(), &verb);
        };

        let attributes = Attributes::new(verb.as_str(), &object.group, &object.resource)
            .with_subresource(&object.subresource)
            .with_namespace(&object.namespace)
            .with_name(&object.name);
        authorizer.authorize(user, &attributes)
    }

    fn outgoing(&self, request: Request, user: &User, connection: &Connection) -> Result<Request, ApiError> {
        let uri = request.uri().clone();
        // A backend redirects a request for an OpenAPI document whose hash is outdated.
        let target = if self.is_openapi || self.query.is_empty() {
            uri.path().to_string()
        } else {
            format!("{}?{}", uri.path(), self.query)
        };
        // `Remote::send` sets the host.
        let placeholder = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let mut request = outgoing(request, placeholder, &target, &uri)?;

        let headers = request.headers_mut();
        set_identity(headers, &user.info())?;
        if let Some(from) = connection.from
            && let Ok(from) = HeaderValue::from_bytes(from.ip().to_canonical().to_string().as_bytes())
        {
            headers.insert("x-forwarded-for", from);
        }
        Ok(request)
    }
}

fn unreachable_service(why: &dyn Display) -> ApiError {
    let message = format!("error trying to reach service: {why}");
    ApiError::new(Reason::ServiceUnavailable, message)
}

/// The verb and object of the path below a group version, as the backend will parse it (k8s.io/apiserver,
/// pkg/endpoints/request). `None` for an empty path.
fn resource(method: &Method, path: &str, query: &Query) -> Result<Option<(Verb, ObjectRef)>, ApiError> {
    if path.is_empty() {
        return Ok(None);
    }
    let path = percent_decode_str(path).decode_utf8().map_err(|_| not_found())?;
    let parts: Vec<&str> = path.strip_suffix('/').unwrap_or(&path).split('/').collect();
    // A backend that normalizes the path would serve another object than the one that was authorized.
    if parts.iter().any(|part| matches!(*part, "" | "." | "..")) {
        return Err(not_found());
    }

    let (path_verb, parts) = match parts[..] {
        ["watch", _, ..] => (Some(Verb::Watch), &parts[1..]),
        ["proxy", _, ..] => (Some(Verb::Proxy), &parts[1..]),
        _ => (None, &parts[..]),
    };
    let (namespace, parts) = match *parts {
        ["namespaces", namespace] | ["namespaces", namespace, "status" | "finalize", ..] => {
            (namespace, parts)
        }
        ["namespaces", namespace, ref rest @ ..] => (namespace, rest),
        _ => ("", parts),
    };

    let mut parts = parts.iter().map(ToString::to_string);
    let mut object = ObjectRef {
        namespace: namespace.to_string(),
        resource: parts.next().unwrap_or_default(),
        name: parts.next().unwrap_or_default(),
        subresource: parts.next().unwrap_or_default(),
        ..ObjectRef::default()
    };

    let is_named = !object.name.is_empty();
    let verb = path_verb.unwrap_or(match *method {
        Method::GET | Method::HEAD if is_named => Verb::Get,
        Method::GET | Method::HEAD if query.flag("watch") => Verb::Watch,
        Method::GET | Method::HEAD => Verb::List,
        Method::POST => Verb::Create,
        Method::PUT => Verb::Update,
        Method::PATCH => Verb::Patch,
        Method::DELETE if is_named => Verb::Delete,
        Method::DELETE => Verb::DeleteCollection,
        _ => Verb::Unsupported,
    });
    if path_verb.is_none() && matches!(verb, Verb::List | Verb::Watch) {
        object.name = read::selected_name(query).unwrap_or_default();
    }

    Ok(Some((verb, object)))
}

/// Reserves memory for the buffers through which a backend's response is streamed. Only a read waits for it
/// and may get 429, because a write has already happened.
async fn reserve_stream_buffers(
    response: Response,
    allowance: &Allowance,
    is_read: bool,
) -> Result<Response, ApiError> {
    let bytes = match response::length(&response) {
        0 => STREAM_BYTES,
        length => length.min(STREAM_BYTES),
    };
    let mut download = allowance.download();
    if is_read {
        download.reserve(bytes).await?;
    } else {
        download.resize(bytes);
    }
    Ok(response::charged(response, Arc::new(download)))
}

/// Ends a body when the user's credential becomes invalid or the server shuts down. With a timeout, the body
/// is a single document, so its truncation is an error.
fn with_cutoff(
    body: Body,
    server: Arc<Server>,
    connection: Arc<Connection>,
    user: User,
    timeout: Option<Duration>,
) -> Body {
    let cutoff = Box::pin(async move {
        tokio::select! {
            () = watch::invalidated(&server, &user) => {}
            () = server.shutdown.cancelled(), if timeout.is_none() => {}
            () = connection.closing.started.cancelled(), if timeout.is_none() => {}
            () = svcnet_runtime::await_or_pending(timeout.map(tokio::time::sleep)) => {}
        }
    });

    let state = Some((body.into_data_stream(), cutoff));
    Body::from_stream(futures::stream::unfold(state, move |state| async move {
        let (mut chunks, mut cutoff) = state?;
        tokio::select! {
            biased;
            () = &mut cutoff => {
                if timeout.is_some() {
                    let error = io::Error::from(io::ErrorKind::TimedOut);
                    Some((Err(error), None))
                } else {
                    None
                }
            }
            chunk = chunks.next() => {
                let chunk = chunk?.map_err(io::Error::other);
                Some((chunk, Some((chunks, cutoff))))
            }
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(method: &Method, target: &str) -> Result<Option<(Verb, ObjectRef)>, ApiError> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        resource(method, path, &Query::parse(Some(query)))
    }

    fn things(namespace: &str, name: &str) -> ObjectRef {
        ObjectRef {
            resource: "things".to_string(),
            namespace: namespace.to_string(),
            name: name.to_string(),
            ..ObjectRef::default()
        }
    }

    fn with_subresource(object: ObjectRef, subresource: &str) -> ObjectRef {
        ObjectRef {
            subresource: subresource.to_string(),
            ..object
        }
    }

    #[test]
    fn paths_have_the_attributes_of_kubernetes() {
        for (target, name) in [
            ("things", ""),
            ("things?fieldSelector=metadata.name%3Da", "a"),
            ("things?fieldSelector=color=red,metadata.name=a", "a"),
            ("things?fieldSelector=metadata.name=a,color", ""),
            ("things?fieldSelector=metadata.name=a/b", ""),
            ("things?fieldSelector=metadata.name=a&limit=x", ""),
            ("things?fieldSelector=metadata.name=a&labelSelector=(", ""),
        ] {
            let parsed = parse(&Method::GET, target).unwrap();
            assert_eq!(parsed, Some((Verb::List, things("", name))), "{target}");
        }

        let namespace = ObjectRef {
            resource: "namespaces".to_string(),
            namespace: "n".to_string(),
            name: "n".to_string(),
            ..ObjectRef::default()
        };
        for (method, target, verb, object) in [
            (Method::GET, "things/?watch=1", Verb::Watch, things("", "")),
            (
                Method::GET,
                "watch/namespaces/n/things/a",
                Verb::Watch,
                things("n", "a"),
            ),
            (
                Method::GET,
                "namespaces/n/things/a/proxy/x/y",
                Verb::Get,
                with_subresource(things("n", "a"), "proxy"),
            ),
            (
                Method::GET,
                "namespaces/n/things%2Fa%2Flog",
                Verb::Get,
                with_subresource(things("n", "a"), "log"),
            ),
            (
                Method::PUT,
                "namespaces/n/status",
                Verb::Update,
                with_subresource(namespace, "status"),
            ),
            (
                Method::DELETE,
                "namespaces/n/things",
                Verb::DeleteCollection,
                things("n", ""),
            ),
        ] {
            let parsed = parse(&method, target).unwrap();
            assert_eq!(parsed, Some((verb, object)), "{method} {target}");
        }

        for target in [
            "namespaces/n/things/../../m/things",
            "namespaces/n/things/%2e%2e",
            "namespaces//things",
        ] {
            assert_eq!(parse(&Method::GET, target), Err(not_found()), "{target}");
        }
    }
}

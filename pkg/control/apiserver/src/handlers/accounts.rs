//! Issues and validates ServiceAccount tokens. Claims and messages are those of kube-apiserver
//! (pkg/serviceaccount/claims.go, pkg/registry/core/serviceaccount/storage/token.go).
//!
//! Tokens are not stored. A token is valid while its account and its bound object exist, and the node of its
//! pod is not revoked.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::response::Response;
use axum::routing::get;
use jiff::Timestamp;
use serde_json::{Value, json};
use svcnet_api::registry::by_kind;
use svcnet_api::{ApiError, Fields as _, Kind, Reason};
use svcnet_store::Watcher;

use crate::auth::{self, Account, CertificateSubject, Issue, TokenCheck, TokenInfo, User, has_identity};
use crate::http::{RequestInfo, response};
use crate::object::{self, meta_text};
use crate::server::Server;

/// Default lifetime of a token.
const DEFAULT_TTL_SECONDS: i64 = 3600;
const TTL_SECONDS_MIN: i64 = 600;
const TTL_SECONDS_MAX: i64 = 1 << 32;
/// kube-apiserver extends a pod's token of exactly this lifetime to a year, for programs that read the file
/// only once (`--service-account-extend-token-expiration`). The kubelet still replaces it hourly.
const EXTENDABLE_TTL_SECONDS: i64 = 3607;
const EXTENDED_TTL_SECONDS: i64 = 365 * 24 * 3600;
/// How often a watch or session checks the pod or Secret that its token is bound to. These change too often
/// to check at each change.
const BOUND_OBJECT_INTERVAL: Duration = Duration::from_secs(5);
/// The claim with the number of the latest revocation of the pod's node.
const ISSUED_AFTER: &str = "svcnet.io/issued-after";
/// Allowed clock skew between servers, in seconds.
const LEEWAY: i64 = 60;
const JWKS_PATH: &str = "/openid/v1/jwks";
/// The claim with the names of objects.
const KUBERNETES_CLAIM: &str = "kubernetes.io";

/// The kinds of objects that a token can be bound to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BoundKind {
    Pod,
    Secret,
    Node,
}

impl BoundKind {
    const ALL: [Self; 3] = [Self::Pod, Self::Secret, Self::Node];

    fn kind(self) -> &'static str {
        match self {
            Self::Pod => "Pod",
            Self::Secret => "Secret",
            Self::Node => "Node",
        }
    }

    /// The key of this kind in the claim [`KUBERNETES_CLAIM`].
    fn claim(self) -> &'static str {
        match self {
            Self::Pod => "pod",
            Self::Secret => "secret",
            Self::Node => "node",
        }
    }
}

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/.well-known/openid-configuration", get(configuration))
        .route(JWKS_PATH, get(keys))
}

/// The OpenID Connect Discovery 1.0 document, for services that verify tokens themselves.
async fn configuration(State(server): State<Arc<Server>>) -> Response {
    let address = server.registry.servers.address();
    let port = server.config.listen.first().map_or(0, std::net::SocketAddr::port);
    let host = std::net::SocketAddr::new(address, port);
    let configuration = json!({
        "issuer": issuer(&server),
        "jwks_uri": format!("https://{host}{JWKS_PATH}"),
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": ["ES256"],
    });
    response::json(200, &configuration)
}

async fn keys(State(server): State<Arc<Server>>) -> Response {
    response::new(
        200,
        "application/jwk-set+json",
        server.signing_key.public().to_string(),
    )
}

/// The issuer of tokens, which is also the audience of tokens for this API.
pub(super) fn issuer(server: &Server) -> String {
    format!("https://kubernetes.default.svc.{}", server.config.cluster_domain)
}

/// Authenticates a bearer token for this API.
pub(super) fn check_token(server: &Server, token: &str) -> TokenCheck {
    let (check, _) = authenticate_for_audiences(server, token, &[issuer(server)]);
    check
}

/// Authenticates a token for one of these audiences, and returns the audiences that match.
pub(super) fn authenticate_for_audiences(
    server: &Server,
    token: &str,
    accepted: &[String],
) -> (TokenCheck, Vec<String>) {
    let Some(claims) = server.signing_key.verify(token) else {
        // Tokens of users and nodes are only valid for this API.
        let own = issuer(server);
        if !accepted.contains(&own) {
            return (TokenCheck::Unknown, Vec::new());
        }
        return (server.tokens.check(token), vec![own]);
    };

    let token_audiences = claims.list("aud");
    let audiences: Vec<String> = accepted
        .iter()
        .filter(|accepted| token_audiences.iter().any(|audience| audience == *accepted))
        .cloned()
        .collect();
    if audiences.is_empty() || claims.text("iss") != issuer(server) {
        return (TokenCheck::Unknown, audiences);
    }

    (check(server, &Arc::new(claims), Timestamp::now()), audiences)
}

fn check(server: &Server, claims: &Arc<Value>, now: Timestamp) -> TokenCheck {
    let id = claims.text("jti").to_string();

    // A Secret's token is valid as long as the Secret exists.
    let expires_at = if claims.has("exp") {
        let Ok(expires_at) = Timestamp::from_second(claims.number("exp")) else {
            return TokenCheck::Unknown;
        };
        if expires_at <= now {
            return TokenCheck::Expired(id, expires_at);
        }
        Some(expires_at)
    } else {
        None
    };
    if let Some(start) = future_start(claims, now) {
        return TokenCheck::NotYetValid(id, start);
    }

    let objects = &claims[KUBERNETES_CLAIM];
    let namespace = objects.text("namespace");
    let account = &objects["serviceaccount"];
    if claimed_object(server, "ServiceAccount", namespace, account, now).is_none()
        || BoundKind::ALL
            .into_iter()
            .any(|bound| is_binding_broken(server, claims, bound, now))
    {
        return TokenCheck::Unknown;
    }

    let identity = Account::new(
        account.text("uid").to_string(),
        name_and_uid(&objects["pod"]),
        name_and_uid(&objects["node"]),
    );
    let mut user = User::account(namespace, account.text("name"), identity);
    user.token = Some(TokenInfo::of_account(id, expires_at, claims.clone()));
    TokenCheck::Valid(Box::new(user))
}

/// When a token becomes valid, if it is not valid yet.
///
/// Tokens are never postdated, so a start in the future means that a clock is or was wrong. That must not
/// prolong a short-lived token. But a Secret's token, which has no dates in Kubernetes, and a pod's extended
/// token are limited by the existence of their object, and nothing would replace them.
fn future_start(claims: &Value, now: Timestamp) -> Option<Timestamp> {
    let is_long_lived = !claims.has("exp") || claims[KUBERNETES_CLAIM].has("warnafter");
    let start = claims.number("nbf");
    if is_long_lived || start <= now.as_second() + LEEWAY {
        return None;
    }
    Some(Timestamp::from_second(start).unwrap_or(Timestamp::MAX))
}

/// Whether the token is bound to an object of this kind that no longer keeps it valid.
fn is_binding_broken(server: &Server, claims: &Value, bound: BoundKind, now: Timestamp) -> bool {
    let objects = &claims[KUBERNETES_CLAIM];
    let claimed = &objects[bound.claim()];
    // The node claim in a pod's token is informational.
    if !claimed.is_object() || (bound == BoundKind::Node && !objects["pod"].is_null()) {
        return false;
    }

    let Some(object) = claimed_object(server, bound.kind(), objects.text("namespace"), claimed, now) else {
        return true;
    };
    bound == BoundKind::Pod && (!has_identity(&object) || is_node_revoked(server, claims, &object))
}

fn name_and_uid(claimed: &Value) -> Option<(String, String)> {
    if !claimed.is_object() {
        return None;
    }
    Some((claimed.text("name").to_string(), claimed.text("uid").to_string()))
}

/// The object that a token refers to, if it still exists. A pod's token stays valid for a minute after the
/// pod's grace period, for its final requests.
fn claimed_object(
    server: &Server,
    kind: &str,
    namespace: &str,
    claimed: &Value,
    now: Timestamp,
) -> Option<Arc<Value>> {
    let (_, object) = token_subject(server, kind, namespace, claimed.text("name"))?;
    let deleted = meta_text(&object, "deletionTimestamp").parse::<Timestamp>().ok();
    let exists = meta_text(&object, "uid") == claimed.text("uid")
        && deleted.is_none_or(|at| at.as_second() + LEEWAY > now.as_second());
    exists.then_some(object)
}

/// A node has seen the tokens of its pods, so they are revoked with it.
fn is_node_revoked(server: &Server, claims: &Value, pod: &Value) -> bool {
    let issue = Issue::new(claims.number("iat"), claims[ISSUED_AFTER].as_i64());
    server
        .tokens
        .revocation(CertificateSubject::Node(pod["spec"].text("nodeName")))
        .is_some_and(|revocation| revocation.covers(issue))
}

/// Returns once the token of a ServiceAccount is no longer valid. Never returns for other tokens.
pub(super) async fn invalidated(server: &Server, token: &TokenInfo) {
    let Some(claims) = &token.claims else {
        return std::future::pending().await;
    };
    let Some(accounts) = by_kind("v1", "ServiceAccount") else {
        return std::future::pending().await;
    };

    let store = &server.registry.store;
    let mut accounts = store
        .watch(server.registry.collection(accounts), store.revision())
        .ok();
    let mut revocations = server.tokens.changes();
    let is_bound = BoundKind::ALL
        .iter()
        .any(|bound| claims[KUBERNETES_CLAIM].has(bound.claim()));

    while matches!(check(server, claims, Timestamp::now()), TokenCheck::Valid(_)) {
        tokio::select! {
            Some(()) = changed(&mut accounts) => {}
            Some(()) = changed(&mut revocations) => {}
            () = tokio::time::sleep(BOUND_OBJECT_INTERVAL), if is_bound => {}
            // The store is closed.
            else => return,
        }
    }
}

async fn changed(watcher: &mut Option<Watcher>) -> Option<()> {
    watcher.as_mut()?.changed().await.ok()
}

/// The fields of a stored object that tokens depend on.
fn token_subject(
    server: &Server,
    kind: &str,
    namespace: &str,
    name: &str,
) -> Option<(&'static Kind, Arc<Value>)> {
    let kind = by_kind("v1", kind)?;
    let namespace = if kind.namespaced { namespace } else { "" };
    let key = server.registry.key(kind, namespace, name);
    let entry = server.registry.store.get(&key)?;
    let subject = server.token_subjects.read(key, &entry)?;
    Some((kind, subject))
}

/// Issues the token for a TokenRequest.
pub(super) fn issue(
    server: &Server,
    user: &User,
    info: &RequestInfo,
    mut request: Value,
) -> Result<Value, ApiError> {
    let namespace = &*info.namespace;
    let name = &*info.name;
    let (_, account) = token_subject(server, "ServiceAccount", namespace, name)
        .ok_or_else(|| ApiError::not_found(info.kind, name))?;

    let spec = &request["spec"];
    let ttl_seconds = spec["expirationSeconds"].as_i64().unwrap_or(DEFAULT_TTL_SECONDS);
    if ttl_seconds < TTL_SECONDS_MIN {
        return Err(invalid_ttl(
            ttl_seconds,
            "may not specify a duration less than 10 minutes",
        ));
    }
    if ttl_seconds > TTL_SECONDS_MAX {
        return Err(invalid_ttl(
            ttl_seconds,
            "may not specify a duration larger than 2^32 seconds",
        ));
    }

    let audiences: Vec<String> = match spec.list("audiences") {
        [] => vec![issuer(server)],
        requested => requested
            .iter()
            .filter_map(|audience| audience.as_str().map(str::to_string))
            .collect(),
    };

    let now = Timestamp::now().as_second();
    let mut claims = json!({
        "iss": issuer(server),
        "sub": auth::account_user(namespace, name),
        "aud": audiences,
        "iat": now,
        "nbf": now,
        "exp": now + ttl_seconds,
        "jti": uuid::Uuid::new_v4().to_string(),
        KUBERNETES_CLAIM: {"namespace": namespace, "serviceaccount": reference(&account)},
    });
    let bound = &spec["boundObjectRef"];
    if bound.is_object() {
        bind(server, namespace, name, bound, &mut claims)?;
    }

    server
        .registry
        .authorizer
        .admit_token_request(user, &info.attributes(), spec)?;
    if !server.tokens.is_current(user) {
        return Err(ApiError::new(Reason::Unauthorized, "Unauthorized"));
    }

    if ttl_seconds == EXTENDABLE_TTL_SECONDS
        && claims[KUBERNETES_CLAIM].has("pod")
        && audiences == [issuer(server)]
    {
        claims[KUBERNETES_CLAIM]["warnafter"] = (now + ttl_seconds).into();
        claims["exp"] = (now + EXTENDED_TTL_SECONDS).into();
    }

    let token = server
        .signing_key
        .sign(&claims)
        .ok_or_else(|| ApiError::internal("the random number generator failed"))?;
    let expires_at = Timestamp::from_second(now + ttl_seconds).unwrap_or(Timestamp::MAX);

    request["metadata"] = json!({"name": name, "namespace": namespace, "creationTimestamp": object::now()});
    request["spec"]["audiences"] = json!(audiences);
    request["spec"]["expirationSeconds"] = ttl_seconds.into();
    request["status"] = json!({
        "token": token,
        "expirationTimestamp": expires_at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
    });
    Ok(request)
}

fn invalid_ttl(seconds: i64, why: &str) -> ApiError {
    let message = format!(
        "TokenRequest.authentication.k8s.io \"\" is invalid: spec.expirationSeconds: Invalid value: \
         {seconds}: {why}"
    );
    ApiError::new(Reason::Invalid, message)
}

/// A token that is valid as long as its account and the Secret that contains it exist. `None` if the random
/// number generator fails.
pub(crate) fn long_lived_token(server: &Server, account: &Value, secret: &Value) -> Option<String> {
    let namespace = meta_text(account, "namespace");
    let name = meta_text(account, "name");
    let objects =
        json!({"namespace": namespace, "serviceaccount": reference(account), "secret": reference(secret)});

    let now = Timestamp::now().as_second();
    server.signing_key.sign(&json!({
        "iss": issuer(server),
        "sub": auth::account_user(namespace, name),
        "aud": [issuer(server)],
        "iat": now,
        "jti": uuid::Uuid::new_v4().to_string(),
        KUBERNETES_CLAIM: objects,
    }))
}

fn reference(object: &Value) -> Value {
    json!({"name": meta_text(object, "name"), "uid": meta_text(object, "uid")})
}

/// Adds the object that the token is bound to, and the node of a pod.
fn bind(
    server: &Server,
    namespace: &str,
    account: &str,
    bound_ref: &Value,
    claims: &mut Value,
) -> Result<(), ApiError> {
    let name = bound_ref.text("name");
    let uid = bound_ref.text("uid");
    let bound = match (bound_ref.text("apiVersion"), bound_ref.text("kind")) {
        ("v1", "Pod") => BoundKind::Pod,
        ("v1", "Secret") => BoundKind::Secret,
        ("v1", "Node") => BoundKind::Node,
        (version, kind) => {
            let why = format!(
                "cannot bind token to object of type {version}, Kind={kind}: it must be a Pod, Secret or \
                 Node of v1"
            );
            return Err(ApiError::bad_request(why));
        }
    };

    let claim = bound.claim();
    let (kind, object) = token_subject(server, bound.kind(), namespace, name)
        .ok_or_else(|| ApiError::new(Reason::NotFound, format!("{claim}s \"{name}\" not found")))?;
    let actual_uid = meta_text(&object, "uid");
    if !uid.is_empty() && uid != actual_uid {
        let why = format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object \
             might have been deleted and then recreated"
        );
        return Err(ApiError::conflict(kind, name, &why));
    }

    if bound == BoundKind::Pod
        && (object["spec"].text("serviceAccountName") != account || !has_identity(&object))
    {
        let why = format!(
            "cannot bind token for serviceaccount {account:?} to pod running with different serviceaccount \
             name."
        );
        return Err(ApiError::bad_request(why));
    }

    claims[KUBERNETES_CLAIM][claim] = reference(&object);

    if bound == BoundKind::Pod {
        let node = object["spec"].text("nodeName");
        if let Some((_, node)) = token_subject(server, "Node", "", node) {
            claims[KUBERNETES_CLAIM]["node"] = reference(&node);
        }
        if let Some(after) = server.tokens.revocation_number(CertificateSubject::Node(node)) {
            claims[ISSUED_AFTER] = after.into();
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_short_lived_tokens_wait_for_their_start() {
        let now = Timestamp::UNIX_EPOCH;
        let start = |claims: Value| future_start(&claims, now).map(Timestamp::as_second);

        assert_eq!(start(json!({"nbf": 60, "exp": 9000})), None);
        assert_eq!(start(json!({"nbf": 61, "exp": 9000})), Some(61));
        assert_eq!(start(json!({"nbf": 61})), None);

        let extended = json!({"nbf": 61, "exp": 9000, KUBERNETES_CLAIM: {"warnafter": 3668}});
        assert_eq!(start(extended), None);
    }
}

//! Reviews of users and their permissions (authentication.k8s.io, authorization.k8s.io), as used by `kubectl
//! auth can-i` and `auth whoami`. They are evaluated by the functions that authorize requests. Nothing is
//! stored. As in Kubernetes, webhooks are called for them, but no policies are evaluated.

use std::pin::pin;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::post;
use axum::{Extension, Router};
use http::request::Parts;
use serde_json::{Value, json};
use svcnet_api::{ApiError, Fields as _, Kind, Reason, registry, unstored};

use super::write_options::{Options, WriteMode};
use super::{accounts, method_not_allowed};
use crate::auth::{Attributes, Caller, TokenCheck, User};
use crate::budget::{Allowance, body_cost};
use crate::http::{AuditTrail, ErrorResponse, ObjectRef, Query, errors, negotiate, request_body, response};
use crate::object::{self, Verb, decode, text};
use crate::registry::interception::{Chain, Operation};
use crate::registry::{WriteRequest, set_namespace};
use crate::server::Server;

/// A kind of review.
#[derive(Debug)]
pub(super) struct Review {
    pub(super) kind: &'static Kind,
    /// The version in the URL. Webhooks see that of the kind, which has the same fields.
    pub(super) version: &'static str,
    evaluate: fn(&Server, &Caller, &Value) -> Result<Value, InvalidReview>,
}

/// Why a review is invalid.
#[derive(Debug)]
enum InvalidReview {
    /// The request is malformed (status 400).
    Request(String),
    /// A field is invalid (status 422): its path, and what is wrong.
    Field(&'static str, String),
}

/// The result of an access review.
enum Decision {
    Allowed,
    Denied,
    /// Denied by NodeRestriction, for this reason.
    Restricted(String),
}

static REVIEWS: [Review; 7] = [
    review(&unstored::SELF_SUBJECT_REVIEW, "v1", self_subject),
    review(&unstored::TOKEN_REVIEW, "v1", token),
    // kubectl 1.27 uses this version.
    review(&unstored::SELF_SUBJECT_REVIEW, "v1beta1", self_subject),
    review(&unstored::LOCAL_SUBJECT_ACCESS_REVIEW, "v1", subject_access),
    review(&unstored::SELF_SUBJECT_ACCESS_REVIEW, "v1", self_access),
    review(&unstored::SELF_SUBJECT_RULES_REVIEW, "v1", self_rules),
    review(&unstored::SUBJECT_ACCESS_REVIEW, "v1", subject_access),
];

const fn review(
    kind: &'static Kind,
    version: &'static str,
    evaluate: fn(&Server, &Caller, &Value) -> Result<Value, InvalidReview>,
) -> Review {
    Review {
        kind,
        version,
        evaluate,
    }
}

pub(super) fn routes() -> Router<Arc<Server>> {
    let mut router = Router::new();
    for review in &REVIEWS {
        let namespace = if review.kind.namespaced {
            "/namespaces/{namespace}"
        } else {
            ""
        };
        let path = format!("/apis/{}{namespace}/{}", review.api_version(), review.kind.plural);
        router = router.route(&path, post(handle));
    }
    router.method_not_allowed_fallback(method_not_allowed)
}

async fn handle(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    Extension(query): Extension<Query>,
    Extension(trail): Extension<AuditTrail>,
    Extension(allowance): Extension<Allowance>,
    request: Request,
) -> Result<Response, ErrorResponse> {
    let (Parts { uri, headers, .. }, body) = request.into_parts();
    let (review, namespace) = Review::at(uri.path()).ok_or_else(errors::not_found)?;
    let attributes = Attributes::of("create", review.kind, namespace, "");
    server.registry.authorizer.authorize(&caller.user, &attributes)?;
    negotiate::check_acceptable_as_plain(&headers)?;

    let options = Options::of(Verb::Create, WriteMode::Plain, &query, &headers)?;
    let request = WriteRequest {
        user: caller.user.clone(),
        dry_run: options.dry_run,
        options: options.for_admission(&query),
        ..WriteRequest::internal(Verb::Create, review.kind, namespace, "")
    };

    let body = request_body::read(body, &allowance).await?;
    // The response repeats the body.
    let mut download = allowance.download();
    download.reserve(body.len()).await?;

    let job = allowance.job();
    let evaluation = pin!(async {
        let media = request_body::media_type(&headers);
        body_cost::reserve_for_unstored(&job, media, &body, None).await?;
        let (mut object, strict_errors) = decode::value(media, &body)?;
        review.check_type(&object)?;
        for warning in decode::checked(review.kind, None, &mut object, &strict_errors, options.validation)? {
            request.recorder.warn(warning);
        }

        let reviewed = review.evaluate(&server, &caller, &request, object).await?;
        Ok::<_, ApiError>(response::json(201, &reviewed))
    });
    let response = job.run(evaluation).await;
    trail.set_admission(request.recorder.take_annotations());

    let mut response = response?;
    response::response_info(&mut response).warnings = request.recorder.take_warnings();
    Ok(response)
}

impl Review {
    pub(super) fn all() -> &'static [Self] {
        &REVIEWS
    }

    /// The review at a path, and its namespace.
    pub(super) fn at(path: &str) -> Option<(&'static Self, &str)> {
        let segments: Vec<&str> = path.trim_matches('/').split('/').collect();
        let (group, version, namespace, plural) = match segments[..] {
            ["apis", group, version, plural] => (group, version, "", plural),
            ["apis", group, version, "namespaces", namespace, plural] => (group, version, namespace, plural),
            _ => return None,
        };

        let review = REVIEWS.iter().find(|review| {
            review.kind.group == group
                && review.version == version
                && review.kind.plural == plural
                && review.kind.namespaced != namespace.is_empty()
        })?;
        Some((review, namespace))
    }

    fn api_version(&self) -> String {
        format!("{}/{}", self.kind.group, self.version)
    }

    pub(super) fn object_ref(&self, namespace: &str) -> ObjectRef {
        ObjectRef {
            namespace: namespace.to_string(),
            ..ObjectRef::new(self.kind.group, self.version, self.kind.plural, "")
        }
    }

    /// The review with its status.
    async fn evaluate(
        &self,
        server: &Server,
        caller: &Caller,
        request: &WriteRequest,
        mut object: Value,
    ) -> Result<Value, ApiError> {
        object["apiVersion"] = self.kind.api_version().into();
        object["kind"] = self.kind.kind.into();
        set_namespace(request, &mut object)?;

        let registry = &server.registry;
        let chain = Chain::of(registry, request, Operation::Create);
        if let Some(chain) = &chain {
            registry.budget.job().offload().await;
            chain.mutate(registry, request, None, Some(&mut object)).await?;
        }

        let namespace = &request.namespace;
        if self.kind.namespaced && text(&object, "/spec/resourceAttributes/namespace") != namespace {
            return Err(ApiError::bad_request(format!(
                "spec.resourceAttributes.namespace must match namespace: {namespace}"
            )));
        }

        // Evaluating the review also validates it, which must precede the validating webhooks. Webhooks do
        // not see the status.
        let status = (self.evaluate)(server, caller, &object).map_err(|cause| self.invalid(cause))?;
        if let Some(chain) = &chain {
            chain.validate(registry, request, None, Some(&object)).await?;
        }

        object["apiVersion"] = self.api_version().into();
        object["metadata"] = json!({"creationTimestamp": object::now()});
        object["status"] = status;
        Ok(object)
    }

    fn check_type(&self, object: &Value) -> Result<(), ApiError> {
        let version = text(object, "/apiVersion");
        let kind = text(object, "/kind");
        if !object.is_object()
            || (!version.is_empty() && version != self.api_version())
            || (!kind.is_empty() && kind != self.kind.kind)
        {
            return Err(ApiError::bad_request(format!(
                "the object provided is unrecognized (must be of type {}): {kind} of {version}",
                self.kind.kind
            )));
        }
        Ok(())
    }

    fn invalid(&self, cause: InvalidReview) -> ApiError {
        match cause {
            InvalidReview::Request(why) => ApiError::bad_request(why),
            InvalidReview::Field(field, why) => {
                let Kind { kind, group, .. } = self.kind;
                let message = format!("{kind}.{group} \"\" is invalid: {field}: Invalid value: {why}");
                let mut error = ApiError::new(Reason::Invalid, message);

                let cause = json!({
                    "reason": "FieldValueInvalid",
                    "message": format!("Invalid value: {why}"),
                    "field": field,
                });
                error.details = Some(json!({"group": group, "kind": kind, "causes": [cause]}));
                error
            }
        }
    }
}

/// The strings in a list of the review's `spec`.
fn spec_strings(object: &Value, field: &str) -> Vec<String> {
    object["spec"]
        .list(field)
        .iter()
        .filter_map(Value::as_str)
        .map(str::to_string)
        .collect()
}

fn self_subject(_: &Server, caller: &Caller, _: &Value) -> Result<Value, InvalidReview> {
    Ok(json!({"userInfo": caller.user.info()}))
}

/// A service that specifies itself as the audience must only accept tokens that were issued for it
/// (pkg/registry/authentication/tokenreview).
fn token(server: &Server, _: &Caller, object: &Value) -> Result<Value, InvalidReview> {
    let token = text(object, "/spec/token");
    if token.is_empty() {
        return Err(InvalidReview::Request(
            "token is required for TokenReview in authentication".to_string(),
        ));
    }

    let mut accepted = spec_strings(object, "audiences");
    if accepted.is_empty() {
        accepted.push(accounts::issuer(server));
    }

    let (check, audiences) = accounts::authenticate_for_audiences(server, token, &accepted);
    Ok(match check {
        TokenCheck::Valid(user) => {
            json!({"authenticated": true, "user": user.info(), "audiences": audiences})
        }
        TokenCheck::NotYetValid(..) => {
            json!({"user": {}, "error": "[invalid bearer token, service account token is not valid yet]"})
        }
        TokenCheck::Expired(..) => json!({"user": {}, "error": "[invalid bearer token, token has expired]"}),
        _ => json!({"user": {}, "error": "invalid bearer token"}),
    })
}

fn self_access(server: &Server, caller: &Caller, object: &Value) -> Result<Value, InvalidReview> {
    access(server, &caller.user, object)
}

fn subject_access(server: &Server, caller: &Caller, object: &Value) -> Result<Value, InvalidReview> {
    let user = text(object, "/spec/user");
    let groups = spec_strings(object, "groups");

    if user.is_empty() && groups.is_empty() {
        return Err(InvalidReview::Field(
            "spec.user",
            "\"\": at least one of user or group must be specified".to_string(),
        ));
    }

    let user = User::with_exact_groups(user, groups);
    let status = access(server, &user, object)?;
    if is_certificate_review(&caller.user, object) && server.tokens.is_revoked_by_groups(&user) {
        let reason = format!("the certificate of {} is revoked", user.name);
        return Ok(json!({"allowed": false, "denied": true, "reason": reason}));
    }
    Ok(status)
}

/// Whether the reviewer has authenticated its client by a certificate. Kubelets trust the cluster's CA and do
/// not support revocation lists, and before 1.32 they identify the credential only if it is a token.
fn is_certificate_review(reviewer: &User, object: &Value) -> bool {
    match object["spec"]["extra"]["authentication.kubernetes.io/credential-id"][0].as_str() {
        Some(credential) => credential.starts_with("X509"),
        None => reviewer.node().is_some(),
    }
}

fn access(server: &Server, user: &User, object: &Value) -> Result<Value, InvalidReview> {
    let resource = object
        .pointer("/spec/resourceAttributes")
        .filter(|attributes| attributes.is_object());
    let path = object
        .pointer("/spec/nonResourceAttributes")
        .filter(|attributes| attributes.is_object());

    let decision = match (resource, path) {
        (Some(_), Some(_)) => {
            return Err(InvalidReview::Field(
                "spec.nonResourceAttributes",
                "cannot be specified in combination with resourceAttributes".to_string(),
            ));
        }
        (None, None) => {
            return Err(InvalidReview::Field(
                "spec.resourceAttributes",
                "null: exactly one of nonResourceAttributes or resourceAttributes must be specified"
                    .to_string(),
            ));
        }
        (Some(resource), None) => decide_resource(server, user, resource),
        (None, Some(path)) => {
            let allowed = server
                .registry
                .authorizer
                .allows_path(user, path.text("path"), path.text("verb"));
            if allowed {
                Decision::Allowed
            } else {
                Decision::Denied
            }
        }
    };

    Ok(match decision {
        Decision::Allowed => json!({"allowed": true}),
        Decision::Denied => json!({"allowed": false}),
        Decision::Restricted(why) => json!({"allowed": false, "reason": why}),
    })
}

fn decide_resource(server: &Server, user: &User, resource: &Value) -> Decision {
    let attributes = Attributes::new(
        resource.text("verb"),
        resource.text("group"),
        resource.text("resource"),
    )
    .with_subresource(resource.text("subresource"))
    .with_namespace(resource.text("namespace"))
    .with_name(resource.text("name"));
    if server.registry.authorizer.decide(user, &attributes).is_err() {
        return Decision::Denied;
    }

    match (user.node(), Verb::from_name(attributes.verb)) {
        (Some(node), Some(verb @ (Verb::Delete | Verb::Patch | Verb::Update))) => {
            decide_node_write(server, user, node, verb, &attributes)
        }
        _ => Decision::Allowed,
    }
}

/// Also applies NodeRestriction, so that `kubectl auth can-i` matches what the node can do to the stored
/// object.
fn decide_node_write(
    server: &Server,
    user: &User,
    node: &str,
    verb: Verb,
    attributes: &Attributes<'_>,
) -> Decision {
    let Some(kind) = registry::kinds()
        .iter()
        .find(|kind| kind.group == attributes.group && kind.plural == attributes.resource)
    else {
        return Decision::Allowed;
    };

    if attributes.name.is_empty() && matches!(kind.plural, "nodes" | "pods") {
        return Decision::Restricted(format!(
            "node \"{node}\" may only do this to its own {}",
            kind.plural
        ));
    }

    let namespace = if kind.namespaced { attributes.namespace } else { "" };
    let stored = server
        .registry
        .get(kind, namespace, attributes.name)
        .and_then(|entry| object::parse(&entry).ok());
    let old = stored.as_ref();
    let new = if verb == Verb::Delete { None } else { old };

    match server.registry.authorizer.admit(user, attributes, old, new) {
        Ok(()) => Decision::Allowed,
        Err(error) => Decision::Restricted(error.message),
    }
}

fn self_rules(server: &Server, caller: &Caller, object: &Value) -> Result<Value, InvalidReview> {
    let namespace = text(object, "/spec/namespace");
    if namespace.is_empty() {
        return Err(InvalidReview::Request("no namespace on request".to_string()));
    }

    let rules = server.registry.authorizer.rules(&caller.user, namespace);
    let (for_resources, for_paths): (Vec<_>, Vec<_>) =
        rules.into_iter().partition(|rule| rule.paths.is_empty());

    let mut status =
        json!({"resourceRules": for_resources, "nonResourceRules": for_paths, "incomplete": false});
    if let Some(node) = caller.user.node() {
        status["incomplete"] = true.into();
        status["evaluationError"] = format!(
            "a node may write only its own objects, and also read those that the pods on {node} refer to"
        )
        .into();
    }
    Ok(status)
}

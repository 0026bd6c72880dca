//! Reviews: questions about users and their rights (authentication.k8s.io, authorization.k8s.io), which `kubectl auth can-i` and
//! `auth whoami` ask. The answers come from the functions that authorize requests. Nothing is stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::post;
use axum::{Extension, Router};
use http::{HeaderMap, Uri};
use serde_json::{Map, Value, json};
use svcnet_api::registry::{self, GroupVersion};
use svcnet_api::wellknown::NAMESPACE_NODE_LEASE;
use svcnet_api::{ApiError, Kind, Reason};

use super::{accounts, method_not_allowed, needs_secret, verbs};
use crate::auth::rules::{
    self, Attributes, DISCOVERY_PATHS, LOG, NODE_RIGHTS, NodeWriteScope, OPEN_PATHS, READS, VIEWER_PATHS,
    cannot,
};
use crate::auth::{Caller, Role, TokenCheck, User};
use crate::http::{ErrorResponse, ObjectRef, errors, request_body, response};
use crate::object::{self, decode, text};
use crate::server::Server;

/// A kind of review.
#[derive(Debug)]
pub(super) struct Review {
    pub(super) group: &'static str,
    pub(super) version: &'static str,
    pub(super) kind: &'static str,
    answer: fn(&Server, &Caller, &Value) -> Result<Value, Problem>,
}

/// Why a review is invalid.
#[derive(Debug)]
enum Problem {
    /// 400.
    Request(String),
    /// 422: the field, and what is wrong.
    Field(&'static str, String),
}

const AUTHORIZATION: &str = "authorization.k8s.io";
const AUTHENTICATION: &str = "authentication.k8s.io";

static REVIEWS: [Review; 7] = [
    review(AUTHENTICATION, "v1", "SelfSubjectReview", self_subject),
    review(AUTHENTICATION, "v1", "TokenReview", token),
    // For kubectl 1.27.
    review(AUTHENTICATION, "v1beta1", "SelfSubjectReview", self_subject),
    review(AUTHORIZATION, "v1", "LocalSubjectAccessReview", subject_access),
    review(AUTHORIZATION, "v1", "SelfSubjectAccessReview", self_access),
    review(AUTHORIZATION, "v1", "SelfSubjectRulesReview", self_rules),
    review(AUTHORIZATION, "v1", "SubjectAccessReview", subject_access),
];

const fn review(
    group: &'static str,
    version: &'static str,
    kind: &'static str,
    answer: fn(&Server, &Caller, &Value) -> Result<Value, Problem>,
) -> Review {
    Review {
        group,
        version,
        kind,
        answer,
    }
}

pub(super) fn routes() -> Router<Arc<Server>> {
    let route = |router: Router<Arc<Server>>, review: &Review| {
        let namespace = if review.is_namespaced() {
            "/namespaces/{namespace}"
        } else {
            ""
        };
        let path = format!("/apis/{}{namespace}/{}", review.api_version(), review.plural());
        router.route(&path, post(answer))
    };
    let router = REVIEWS.iter().fold(Router::new(), route);
    router.method_not_allowed_fallback(method_not_allowed)
}

async fn answer(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ErrorResponse> {
    let (review, namespace) = Review::at(uri.path()).ok_or_else(errors::not_found)?;
    review.authorize(&caller.user, namespace)?;
    let body = request_body::read(body).await?;
    let (question, _) = decode::value(request_body::media_type(&headers), &body)?;
    let answer = review.answer(&server, &caller, namespace, question)?;
    Ok(response::json(201, &answer))
}

impl Review {
    pub(super) fn all() -> &'static [Self] {
        &REVIEWS
    }

    pub(super) fn of(gv: &GroupVersion) -> impl Iterator<Item = &'static Self> + use<> {
        let GroupVersion { group, version } = *gv;
        REVIEWS
            .iter()
            .filter(move |r| (r.group, r.version) == (group, version))
    }

    /// The review at a path, and its namespace.
    pub(super) fn at(path: &str) -> Option<(&'static Self, &str)> {
        let words: Vec<&str> = path.trim_matches('/').split('/').collect();
        let (group, version, namespace, plural) = match words[..] {
            ["apis", group, version, plural] => (group, version, "", plural),
            ["apis", group, version, "namespaces", namespace, plural] => (group, version, namespace, plural),
            _ => return None,
        };
        let review = REVIEWS.iter().find(|r| {
            (r.group, r.version) == (group, version)
                && r.is_namespaced() != namespace.is_empty()
                && r.plural() == plural
        });
        Some((review?, namespace))
    }

    fn api_version(&self) -> String {
        format!("{}/{}", self.group, self.version)
    }

    pub(super) fn singular(&self) -> String {
        self.kind.to_lowercase()
    }

    pub(super) fn plural(&self) -> String {
        self.singular() + "s"
    }

    pub(super) fn is_namespaced(&self) -> bool {
        self.kind.starts_with("Local")
    }

    /// Whether it is about the caller, so that every authenticated user may create it.
    fn is_about_caller(&self) -> bool {
        self.kind.starts_with("Self")
    }

    pub(super) fn object_ref(&self, namespace: &str) -> ObjectRef {
        ObjectRef {
            namespace: namespace.to_string(),
            ..ObjectRef::new((self.group, self.version, &self.plural()), "")
        }
    }

    /// Kubelets ask who their own clients are, and what these may do.
    fn is_allowed(&self, user: &User) -> bool {
        let asks_about_others = matches!(user.role, Role::Admin | Role::Controller | Role::Node(_));
        !user.is_anonymous() && (asks_about_others || self.is_about_caller())
    }

    fn authorize(&self, user: &User, namespace: &str) -> Result<(), ApiError> {
        if self.is_allowed(user) {
            return Ok(());
        }
        let plural = self.plural();
        let why = cannot(user, "create", &plural, self.group, namespace);
        let why = format!("{plural}.{} is forbidden: {why}", self.group);
        let mut error = ApiError::new(Reason::Forbidden, why);
        error.details = Some(json!({"group": self.group, "kind": plural}));
        Err(error)
    }

    /// The review with its status.
    fn answer(
        &self,
        server: &Server,
        caller: &Caller,
        namespace: &str,
        mut question: Value,
    ) -> Result<Value, ApiError> {
        let (version, kind) = (text(&question, "/apiVersion"), text(&question, "/kind"));
        if !question.is_object()
            || !version.is_empty() && version != self.api_version()
            || !kind.is_empty() && kind != self.kind
        {
            return Err(ApiError::bad_request(format!(
                "the object provided is unrecognized (must be of type {}): {kind} of {version}",
                self.kind
            )));
        }
        if self.is_namespaced() && text(&question, "/spec/resourceAttributes/namespace") != namespace {
            return Err(ApiError::bad_request(format!(
                "spec.resourceAttributes.namespace must match namespace: {namespace}"
            )));
        }
        let status = (self.answer)(server, caller, &question).map_err(|problem| self.invalid(problem))?;
        question["apiVersion"] = self.api_version().into();
        question["kind"] = self.kind.into();
        question["metadata"] = json!({"creationTimestamp": object::now()});
        question["status"] = status;
        Ok(question)
    }

    fn invalid(&self, problem: Problem) -> ApiError {
        match problem {
            Problem::Request(why) => ApiError::bad_request(why),
            Problem::Field(field, why) => {
                let (kind, group) = (self.kind, self.group);
                let message = format!("{kind}.{group} \"\" is invalid: {field}: Invalid value: {why}");
                let mut error = ApiError::new(Reason::Invalid, message);
                let cause = json!({"reason": "FieldValueInvalid", "message": format!("Invalid value: {why}"), "field": field});
                error.details = Some(json!({"group": group, "kind": kind, "causes": [cause]}));
                error
            }
        }
    }
}

fn user_info(user: &User) -> Value {
    let mut info = json!({"username": user.name, "groups": user.groups});
    let mut extra = Map::new();
    let mut add = |name: &str, value: &str| {
        extra.insert(format!("authentication.kubernetes.io/{name}"), json!([value]));
    };
    if let Some(held) = &user.token {
        let kind = if held.is_recorded { "TOKEN" } else { "JTI" };
        add("credential-id", &format!("{kind}={}", held.id));
    }
    if let Some(account) = &user.account {
        info["uid"] = account.uid.as_str().into();
        for (kind, object) in [("node", &account.node), ("pod", &account.pod)] {
            if let Some((name, uid)) = object {
                add(&format!("{kind}-name"), name);
                add(&format!("{kind}-uid"), uid);
            }
        }
    }
    if !extra.is_empty() {
        info["extra"] = extra.into();
    }
    info
}

fn self_subject(_: &Server, caller: &Caller, _: &Value) -> Result<Value, Problem> {
    Ok(json!({"userInfo": user_info(&caller.user)}))
}

/// A service that names itself as the audience must only accept tokens that were made for it (pkg/registry/authentication/tokenreview).
fn token(server: &Server, _: &Caller, question: &Value) -> Result<Value, Problem> {
    let token = text(question, "/spec/token");
    if token.is_empty() {
        return Err(Problem::Request(
            "token is required for TokenReview in authentication".to_string(),
        ));
    }
    let wanted = question.pointer("/spec/audiences").and_then(Value::as_array);
    let mut wanted: Vec<String> = wanted
        .into_iter()
        .flatten()
        .filter_map(|audience| audience.as_str().map(str::to_string))
        .collect();
    if wanted.is_empty() {
        wanted.push(accounts::issuer(server));
    }
    Ok(match accounts::holder_for(server, token, &wanted) {
        (TokenCheck::Good(user), audiences) => {
            json!({"authenticated": true, "user": user_info(&user), "audiences": audiences})
        }
        (TokenCheck::Expired(..), _) => {
            json!({"user": {}, "error": "[invalid bearer token, token has expired]"})
        }
        (TokenCheck::Unknown, _) => json!({"user": {}, "error": "invalid bearer token"}),
    })
}

fn self_access(server: &Server, caller: &Caller, question: &Value) -> Result<Value, Problem> {
    access(server, &caller.user, question)
}

fn subject_access(server: &Server, _: &Caller, question: &Value) -> Result<Value, Problem> {
    let user = text(question, "/spec/user");
    let groups = question.pointer("/spec/groups").and_then(Value::as_array);
    let groups: Vec<String> = groups
        .into_iter()
        .flatten()
        .filter_map(|g| g.as_str().map(str::to_string))
        .collect();
    if user.is_empty() && groups.is_empty() {
        return Err(Problem::Field(
            "spec.user",
            "\"\": at least one of user or group must be specified".to_string(),
        ));
    }
    let user = accounts::with_grants(server, User::new(user, groups));
    access(server, &user, question)
}

fn access(server: &Server, user: &User, question: &Value) -> Result<Value, Problem> {
    let of = |name: &str| question.pointer(name).filter(|v| v.is_object());
    let (resource, path) = (of("/spec/resourceAttributes"), of("/spec/nonResourceAttributes"));
    let judged = match (resource, path) {
        (Some(_), Some(_)) => {
            return Err(Problem::Field(
                "spec.nonResourceAttributes",
                "cannot be specified in combination with resourceAttributes".to_string(),
            ));
        }
        (None, None) => {
            return Err(Problem::Field(
                "spec.resourceAttributes",
                "null: exactly one of nonResourceAttributes or resourceAttributes must be specified"
                    .to_string(),
            ));
        }
        (Some(resource), None) => may_resource(server, user, resource),
        (None, Some(path)) => may_path(user, text(path, "/path"), text(path, "/verb")),
    };
    Ok(match judged {
        Ok(()) => json!({"allowed": true}),
        Err(why) if why.is_empty() => json!({"allowed": false}),
        Err(why) => json!({"allowed": false, "reason": why}),
    })
}

/// The reason of a refusal is empty if it is only the role.
fn may_path(user: &User, path: &str, verb: &str) -> Result<(), String> {
    let allowed = if path.starts_with("/svcnet/") {
        rules::may_use_cluster_api(user, path, verb)
    } else {
        let reads = matches!(verb, "get" | "head") || user.role == Role::Admin;
        reads && rules::may_read_path(user, path, verb).is_ok()
    };
    if allowed { Ok(()) } else { Err(String::new()) }
}

fn may_resource(server: &Server, user: &User, asked: &Value) -> Result<(), String> {
    let (verb, group, resource) = (
        text(asked, "/verb"),
        text(asked, "/group"),
        text(asked, "/resource"),
    );
    let (namespace, name, subresource) = (
        text(asked, "/namespace"),
        text(asked, "/name"),
        text(asked, "/subresource"),
    );
    match user.role {
        Role::Admin => return Ok(()),
        Role::Controller if !rules::leads_inside(subresource) => return Ok(()),
        _ => {}
    }
    let is_allowed_review = |r: &Review| r.is_allowed(user) && r.group == group && r.plural() == resource;
    if verb == "create" && REVIEWS.iter().any(is_allowed_review) {
        return Ok(());
    }
    let kind = registry::kinds()
        .iter()
        .find(|k| k.group == group && k.plural == resource);
    let Some(kind) = kind.filter(|kind| verbs::verbs(kind, subresource).is_some()) else {
        return Err(String::new());
    };
    let wanted = Attributes {
        verb,
        kind,
        namespace,
        name,
        subresource,
    };
    let related = |node: &str| needs_secret(&server.registry, node, namespace, name);
    rules::may(user, &wanted, related).map_err(|_| String::new())?;
    match &user.role {
        Role::Node(node) if !READS.contains(&verb) => may_write_as_node(server, user, node, &wanted),
        _ => Ok(()),
    }
}

/// Whether a node may write the object of this name, or any object if there is no name.
fn may_write_as_node(
    server: &Server,
    user: &User,
    node: &str,
    wanted: &Attributes<'_>,
) -> Result<(), String> {
    let Some(right) = rules::right(wanted) else {
        return Err(String::new());
    };
    if wanted.name.is_empty() {
        let possible = right.extent != NodeWriteScope::Lease || wanted.namespace == NAMESPACE_NODE_LEASE;
        return match wanted.verb {
            "create" if possible => Ok(()),
            _ => Err(format!(
                "node \"{node}\" may only do this to its own {}",
                wanted.kind.plural
            )),
        };
    }
    let stored = server.registry.get(wanted.kind, wanted.namespace, wanted.name);
    let stored = stored.and_then(|entry| object::parse(&entry).ok());
    // The content of a new object is not known.
    let old = stored.as_ref().filter(|_| wanted.verb != "create");
    rules::may_object(user, wanted, old, None).map_err(|error| error.message)
}

fn self_rules(_: &Server, caller: &Caller, question: &Value) -> Result<Value, Problem> {
    if text(question, "/spec/namespace").is_empty() {
        return Err(Problem::Request("no namespace on request".to_string()));
    }
    let user = &caller.user;
    let mut resources = Vec::new();
    let mut paths: Vec<&str> = OPEN_PATHS.to_vec();
    if !user.is_anonymous() {
        paths.extend(DISCOVERY_PATHS);
        let mut own: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for review in REVIEWS.iter().filter(|r| r.is_allowed(user)) {
            let plurals = own.entry(review.group).or_default();
            if !plurals.contains(&review.plural()) {
                plurals.push(review.plural());
            }
        }
        let rule = |(group, plurals): (&str, Vec<String>)| json!({"verbs": ["create"], "apiGroups": [group], "resources": plurals});
        resources.extend(own.into_iter().map(rule));
    }
    match &user.role {
        Role::Admin | Role::Controller => {
            let all = json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]});
            let everywhere = json!({"verbs": ["*"], "nonResourceURLs": ["*"]});
            return Ok(
                json!({"resourceRules": [all], "nonResourceRules": [everywhere], "incomplete": false}),
            );
        }
        Role::Node(node) => {
            resources.extend(read_rules(&["status", "finalize"]));
            resources.extend(NODE_RIGHTS.iter().map(|right| node_rule(right, node)));
            paths.extend(VIEWER_PATHS);
        }
        Role::Viewer => {
            resources.extend(read_rules(&["status", "finalize", LOG]));
            paths.extend(VIEWER_PATHS);
        }
        Role::Granted(grants) => {
            let namespace = text(question, "/spec/namespace");
            resources.extend(accounts::rules(grants, namespace));
            resources.extend(
                grants
                    .iter()
                    .flat_map(|grant| grant.named_rules(namespace))
                    .cloned(),
            );
        }
        Role::Bootstrapper(_) | Role::Nobody | Role::Anonymous => {}
    }
    let urls: Vec<String> = paths
        .into_iter()
        .flat_map(|p| {
            if p.is_empty() {
                vec!["/".to_string()]
            } else {
                vec![format!("/{p}"), format!("/{p}/*")]
            }
        })
        .collect();
    let mut status = json!({
        "resourceRules": resources, "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": urls}],
        "incomplete": false,
    });
    if let Role::Node(node) = &user.role {
        status["incomplete"] = true.into();
        status["evaluationError"] = format!(
            "a node may write only its own pods and events, and read only the secrets that pods on {node} name"
        )
        .into();
    }
    Ok(status)
}

fn read_rules(subresources: &[&str]) -> Vec<Value> {
    let mut groups: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    // Rules name no versions.
    let open = |kind: &&Kind| !rules::is_confidential(kind) && kind.stored_version.is_none();
    for kind in registry::kinds().iter().filter(open) {
        let resources = groups.entry(kind.group).or_default();
        resources.push(kind.plural.to_string());
        let served = subresources.iter().filter(|s| verbs::verbs(kind, s).is_some());
        resources.extend(served.map(|s| format!("{}/{s}", kind.plural)));
    }
    let rule = |(group, resources): (&str, Vec<String>)| json!({"verbs": READS, "apiGroups": [group], "resources": resources});
    groups.into_iter().map(rule).collect()
}

fn node_rule(right: &rules::NodePermission, node: &str) -> Value {
    let resources: Vec<String> = right
        .subresources
        .iter()
        .map(|s| {
            if s.is_empty() {
                right.plural.to_string()
            } else {
                format!("{}/{s}", right.plural)
            }
        })
        .collect();
    let mut rule = Map::new();
    rule.insert("verbs".to_string(), json!(right.verbs));
    let shown = registry::kinds().iter().filter(|kind| {
        let stored = kind.stored();
        (stored.group, stored.plural) == (right.group, right.plural)
    });
    let groups: Vec<&str> = shown.map(|kind| kind.group).collect();
    rule.insert("apiGroups".to_string(), json!(groups));
    rule.insert("resources".to_string(), json!(resources));
    if matches!(
        right.extent,
        NodeWriteScope::Node | NodeWriteScope::CsiNode | NodeWriteScope::Lease
    ) {
        rule.insert("resourceNames".to_string(), json!([node]));
    }
    Value::Object(rule)
}

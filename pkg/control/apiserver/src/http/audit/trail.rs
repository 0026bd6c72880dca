//! The audit event of one request, filled in while the request is processed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::header::{HeaderName, USER_AGENT};
use http::{HeaderMap, Method, Request};
use jiff::Timestamp;
use serde_json::{Value, json};
use svcnet_api::{ApiError, Kind};
use svcnet_sync::Mutex;

use super::Audit;
use crate::auth::User;

/// `objectRef` of an audit event.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ObjectRef {
    pub(crate) resource: String,
    pub(crate) group: String,
    pub(crate) version: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) subresource: String,
}

/// Header with the ID of a request: always in responses, optionally in requests.
pub(crate) const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");
/// Longest ID that a client may choose (kube-apiserver's limit).
const AUDIT_ID_MAX: usize = 64;

/// The ID that the client chose, or a new one.
pub(crate) fn request_id(headers: &HeaderMap) -> String {
    match headers.get(AUDIT_ID).and_then(|id| id.to_str().ok()) {
        Some(id) if (1..=AUDIT_ID_MAX).contains(&id.len()) => id.to_string(),
        // `Uuid::new_v4` would make a system call for each request.
        _ => uuid::Builder::from_random_bytes(rand::random())
            .into_uuid()
            .to_string(),
    }
}

/// Collects what the audit event of a request needs. Does nothing without an audit log.
#[derive(Debug, Clone)]
pub(crate) struct AuditTrail(Option<Arc<Record>>);

#[derive(Debug)]
struct Record {
    audit: Audit,
    id: String,
    uri: String,
    from: Option<SocketAddr>,
    agent: Option<String>,
    begun: Timestamp,
    writes: bool,
    seen: Mutex<AuditDetails>,
    recorded: AtomicBool,
}

#[derive(Debug, Default)]
struct AuditDetails {
    verb: String,
    user: Option<User>,
    impersonator: Option<User>,
    object: Option<ObjectRef>,
    reason: Option<String>,
    /// Annotations of admission, which runs after authorization.
    admission: Vec<(String, String)>,
    /// Whether to log failures only.
    quiet: bool,
    /// Whether the request can have side effects although it is a GET.
    has_side_effects: bool,
}

impl AuditTrail {
    pub(crate) fn begin<B>(
        audit: Option<Audit>,
        id: &str,
        from: Option<SocketAddr>,
        request: &Request<B>,
    ) -> Self {
        let uri = request.uri().path_and_query();
        let agent = request.headers().get(USER_AGENT).and_then(|a| a.to_str().ok());
        Self(audit.map(|audit| {
            Arc::new(Record {
                audit,
                id: id.to_string(),
                uri: uri.map(ToString::to_string).unwrap_or_default(),
                from,
                agent: agent.map(str::to_string),
                begun: Timestamp::now(),
                writes: !matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS),
                seen: Mutex::new(AuditDetails {
                    verb: request.method().as_str().to_lowercase(),
                    ..AuditDetails::default()
                }),
                recorded: AtomicBool::new(false),
            })
        }))
    }

    pub(crate) fn set_caller(&self, user: &User, impersonator: Option<&User>) {
        self.with(|seen| {
            seen.user = Some(user.clone());
            seen.impersonator = impersonator.cloned();
        });
    }

    pub(crate) fn set_reason(&self, reason: &str) {
        self.with(|seen| seen.reason = Some(reason.to_string()));
    }

    pub(crate) fn set_admission(&self, annotations: Vec<(String, String)>) {
        self.with(|seen| seen.admission = annotations);
    }

    pub(crate) fn set_object(&self, verb: &str, object: ObjectRef, quiet: bool) {
        self.with(|seen| {
            seen.verb = verb.to_string();
            seen.object = Some(object);
            seen.quiet = quiet;
        });
    }

    /// Sets the name of a new object, which the URL lacks.
    pub(crate) fn set_name(&self, name: &str) {
        self.with(|seen| {
            if let Some(object) = &mut seen.object
                && !name.is_empty()
            {
                object.name = name.to_string();
            }
        });
    }

    /// Logs the request although it is a GET: a WebSocket may open a session in a pod.
    pub(crate) fn set_side_effects(&self) {
        self.with(|seen| seen.has_side_effects = true);
    }

    fn with(&self, update: impl FnOnce(&mut AuditDetails)) {
        if let Self(Some(record)) = self {
            update(&mut record.seen.lock());
        }
    }

    /// Logs the outcome of the request, unless it is one that is not logged. Only the first call counts.
    pub(crate) async fn end(&self, code: u16, refusal: Option<&ApiError>) {
        let Self(Some(record)) = self else { return };
        let refused = matches!(code, 401 | 403 | 429);
        let due = refused || {
            let seen = record.seen.lock();
            (record.writes || seen.has_side_effects) && (code >= 400 || !seen.quiet)
        };
        if due && !record.recorded.swap(true, Ordering::Relaxed) {
            record.audit.record(record.event(code, refusal).to_string()).await;
        }
    }
}

impl Record {
    fn event(&self, code: u16, refusal: Option<&ApiError>) -> Value {
        let mut status = json!({"metadata": {}, "code": code});
        if let Some(refusal) = refusal {
            status["status"] = "Failure".into();
            status["message"] = refusal.message.as_str().into();
            status["reason"] = refusal.reason.as_str().into();
        }

        let sources: Vec<String> = self.from.iter().map(|from| from.ip().to_string()).collect();
        let mut event = json!({
            "kind": "Event", "apiVersion": "audit.k8s.io/v1", "level": "Metadata", "stage": "ResponseComplete",
            "auditID": self.id, "requestURI": self.uri, "sourceIPs": sources,
            "responseStatus": status, "requestReceivedTimestamp": micro_time(self.begun),
            "stageTimestamp": micro_time(Timestamp::now()),
        });
        if let Some(agent) = &self.agent {
            event["userAgent"] = agent.as_str().into();
        }

        let seen = self.seen.lock();
        event["verb"] = seen.verb.as_str().into();
        let anonymous = User::anonymous();
        let user = seen.user.as_ref().unwrap_or(&anonymous);
        let authenticated = seen.impersonator.as_ref().unwrap_or(user);
        event["user"] = name_and_groups(authenticated);
        if seen.impersonator.is_some() {
            event["impersonatedUser"] = name_and_groups(user);
        }
        if let Some(object) = &seen.object {
            event["objectRef"] = object.to_value(refusal);
        }

        let is_forbidden = matches!(code, 401 | 403) && seen.admission.is_empty();
        let mut annotations = json!({
            "authorization.k8s.io/decision": if is_forbidden { "forbid" } else { "allow" },
        });
        for (key, value) in &seen.admission {
            annotations[key] = value.as_str().into();
        }
        if let Some(reason) = &seen.reason {
            annotations["svcnet.io/reason"] = reason.as_str().into();
        }
        if let Some(token) = &authenticated.token {
            annotations["svcnet.io/token"] = token.id.as_str().into();
        }

        event["annotations"] = annotations;
        event
    }
}

fn micro_time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string()
}

fn name_and_groups(user: &User) -> Value {
    json!({"username": user.name, "groups": user.groups})
}

impl ObjectRef {
    pub(crate) fn of(kind: &Kind, namespace: &str, name: &str, subresource: &str) -> Self {
        Self {
            namespace: namespace.to_string(),
            subresource: subresource.to_string(),
            ..Self::new((kind.group, kind.version, kind.plural), name)
        }
    }

    pub(crate) fn new((group, version, resource): (&str, &str, &str), name: &str) -> Self {
        Self {
            resource: resource.to_string(),
            group: group.to_string(),
            version: version.to_string(),
            name: name.to_string(),
            ..Self::default()
        }
    }

    fn to_value(&self, refusal: Option<&ApiError>) -> Value {
        // The URL of a create has no name, but its error often does.
        let reported = refusal.and_then(|error| error.details.as_ref()?.get("name")?.as_str());
        let name = if self.name.is_empty() {
            reported.unwrap_or_default()
        } else {
            &self.name
        };

        let parts = [
            ("resource", self.resource.as_str()),
            ("namespace", &self.namespace),
            ("name", name),
            ("apiGroup", &self.group),
            ("apiVersion", &self.version),
            ("subresource", &self.subresource),
        ];
        parts
            .into_iter()
            .filter(|(_, text)| !text.is_empty())
            .map(|(name, text)| (name.to_string(), Value::from(text)))
            .collect()
    }
}

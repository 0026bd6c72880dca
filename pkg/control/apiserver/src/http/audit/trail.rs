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

/// Which outcomes of a write are logged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum AuditLevel {
    #[default]
    Default,
    FailuresOnly,
}

/// Collects the details for the audit event of a request. Does nothing without an audit log.
#[derive(Debug, Clone)]
pub(crate) struct AuditTrail(Option<Arc<Record>>);

#[derive(Debug)]
struct Record {
    audit: Audit,
    id: String,
    uri: String,
    from: Option<SocketAddr>,
    agent: Option<String>,
    started: Timestamp,
    is_write: bool,
    details: Mutex<AuditDetails>,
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
    level: AuditLevel,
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
                started: Timestamp::now(),
                is_write: !matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS),
                details: Mutex::new(AuditDetails {
                    verb: request.method().as_str().to_lowercase(),
                    ..AuditDetails::default()
                }),
                recorded: AtomicBool::new(false),
            })
        }))
    }

    pub(crate) fn set_caller(&self, user: &User, impersonator: Option<&User>) {
        self.with(|details| {
            details.user = Some(user.clone());
            details.impersonator = impersonator.cloned();
        });
    }

    pub(crate) fn set_reason(&self, reason: &str) {
        self.with(|details| details.reason = Some(reason.to_string()));
    }

    pub(crate) fn set_admission(&self, annotations: Vec<(String, String)>) {
        self.with(|details| details.admission = annotations);
    }

    pub(crate) fn set_object(&self, verb: &str, object: ObjectRef, level: AuditLevel) {
        self.with(|details| {
            details.verb = verb.to_string();
            details.object = Some(object);
            details.level = level;
        });
    }

    /// Sets the name of a new object, which the URL lacks.
    pub(crate) fn set_name(&self, name: &str) {
        self.with(|details| {
            if let Some(object) = &mut details.object
                && !name.is_empty()
            {
                object.name = name.to_string();
            }
        });
    }

    /// Logs the request although it is a GET: a WebSocket may open a session in a pod.
    pub(crate) fn set_side_effects(&self) {
        self.with(|details| details.has_side_effects = true);
    }

    fn with(&self, update: impl FnOnce(&mut AuditDetails)) {
        if let Self(Some(record)) = self {
            update(&mut record.details.lock());
        }
    }

    /// Logs the outcome of the request, if such requests are audited. Only the first call has an effect.
    pub(crate) async fn end(&self, code: u16, error: Option<&ApiError>) {
        let Self(Some(record)) = self else { return };
        if !record.should_log(code) {
            return;
        }

        let was_recorded = record.recorded.swap(true, Ordering::Relaxed);
        if !was_recorded {
            record.audit.record(record.event(code, error).to_string()).await;
        }
    }
}

impl Record {
    fn should_log(&self, code: u16) -> bool {
        if matches!(code, 401 | 403 | 429) {
            return true;
        }

        let details = self.details.lock();
        let is_mutating = self.is_write || details.has_side_effects;
        is_mutating && (code >= 400 || details.level == AuditLevel::Default)
    }

    fn event(&self, code: u16, error: Option<&ApiError>) -> Value {
        let mut status = json!({"metadata": {}, "code": code});
        if let Some(error) = error {
            status["status"] = "Failure".into();
            status["message"] = error.message.as_str().into();
            status["reason"] = error.reason.as_str().into();
        }

        let sources: Vec<String> = self.from.iter().map(|from| from.ip().to_string()).collect();
        let mut event = json!({
            "kind": "Event",
            "apiVersion": "audit.k8s.io/v1",
            "level": "Metadata",
            "stage": "ResponseComplete",
            "auditID": self.id,
            "requestURI": self.uri,
            "sourceIPs": sources,
            "responseStatus": status,
            "requestReceivedTimestamp": micro_time(self.started),
            "stageTimestamp": micro_time(Timestamp::now()),
        });
        if let Some(agent) = &self.agent {
            event["userAgent"] = agent.as_str().into();
        }

        let details = self.details.lock();
        event["verb"] = details.verb.as_str().into();
        let anonymous = User::anonymous();
        let user = details.user.as_ref().unwrap_or(&anonymous);
        let authenticated = details.impersonator.as_ref().unwrap_or(user);
        event["user"] = name_and_groups(authenticated);
        if details.impersonator.is_some() {
            event["impersonatedUser"] = name_and_groups(user);
        }
        if let Some(object) = &details.object {
            event["objectRef"] = object.to_value(error);
        }

        let is_forbidden = matches!(code, 401 | 403) && details.admission.is_empty();
        let mut annotations = json!({
            "authorization.k8s.io/decision": if is_forbidden { "forbid" } else { "allow" },
        });
        for (key, value) in &details.admission {
            annotations[key] = value.as_str().into();
        }
        if let Some(reason) = &details.reason {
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
            ..Self::new(kind.group, kind.version, kind.plural, name)
        }
    }

    pub(crate) fn new(group: &str, version: &str, resource: &str, name: &str) -> Self {
        Self {
            resource: resource.to_string(),
            group: group.to_string(),
            version: version.to_string(),
            name: name.to_string(),
            ..Self::default()
        }
    }

    fn to_value(&self, error: Option<&ApiError>) -> Value {
        // The URL of a create has no name, but its error often does.
        let reported = error.and_then(|error| error.details.as_ref()?.get("name")?.as_str());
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

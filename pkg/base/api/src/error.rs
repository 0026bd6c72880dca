//! Errors for Kubernetes clients: `Status` objects with a code, a reason and causes (k8s.io/apimachinery,
//! pkg/api/errors).

use serde_json::{Value, json};

use crate::field::FieldError;
use crate::kind::Kind;

/// `metav1.StatusReason`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    Unauthorized,
    Forbidden,
    NotFound,
    AlreadyExists,
    Conflict,
    Gone,
    Expired,
    Invalid,
    Timeout,
    TooManyRequests,
    BadRequest,
    MethodNotAllowed,
    NotAcceptable,
    RequestEntityTooLarge,
    UnsupportedMediaType,
    InternalError,
    ServiceUnavailable,
    /// The status has code 500 and no reason, as for unexpected errors of kube-apiserver.
    Unknown,
}

impl Reason {
    /// The value of `Status.reason`. [`Self::Unknown`] yields `Unknown`, but a `Status` omits that reason.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unauthorized => "Unauthorized",
            Self::Forbidden => "Forbidden",
            Self::NotFound => "NotFound",
            Self::AlreadyExists => "AlreadyExists",
            Self::Conflict => "Conflict",
            Self::Gone => "Gone",
            Self::Expired => "Expired",
            Self::Invalid => "Invalid",
            Self::Timeout => "Timeout",
            Self::TooManyRequests => "TooManyRequests",
            Self::BadRequest => "BadRequest",
            Self::MethodNotAllowed => "MethodNotAllowed",
            Self::NotAcceptable => "NotAcceptable",
            Self::RequestEntityTooLarge => "RequestEntityTooLarge",
            Self::UnsupportedMediaType => "UnsupportedMediaType",
            Self::InternalError => "InternalError",
            Self::ServiceUnavailable => "ServiceUnavailable",
            Self::Unknown => "Unknown",
        }
    }

    /// The HTTP status code.
    pub fn code(self) -> u16 {
        match self {
            Self::Unauthorized => 401,
            Self::Forbidden => 403,
            Self::NotFound => 404,
            Self::AlreadyExists | Self::Conflict => 409,
            Self::Gone | Self::Expired => 410,
            Self::Invalid => 422,
            Self::Timeout => 504,
            Self::TooManyRequests => 429,
            Self::BadRequest => 400,
            Self::MethodNotAllowed => 405,
            Self::NotAcceptable => 406,
            Self::RequestEntityTooLarge => 413,
            Self::UnsupportedMediaType => 415,
            Self::InternalError | Self::Unknown => 500,
            Self::ServiceUnavailable => 503,
        }
    }
}

#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    pub reason: Reason,
    /// The message, identical to kube-apiserver's where there is an equivalent.
    pub message: String,
    /// `Status.details`: the object, and the causes by field.
    pub details: Option<Value>,
    /// `Status.metadata.continue`: a token to continue a list whose revision has expired.
    pub continue_at: Option<String>,
}

impl ApiError {
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
            details: None,
            continue_at: None,
        }
    }

    /// `services "nginx" not found`
    pub fn not_found(kind: &Kind, name: &str) -> Self {
        let message = format!("{} \"{name}\" not found", kind.resource());
        Self::with_details(Reason::NotFound, kind, kind.plural, name, message)
    }

    /// `services "nginx" already exists`
    pub fn already_exists(kind: &Kind, name: &str) -> Self {
        let message = format!("{} \"{name}\" already exists", kind.resource());
        Self::with_details(Reason::AlreadyExists, kind, kind.plural, name, message)
    }

    /// `Operation cannot be fulfilled on services "nginx": …`
    pub fn conflict(kind: &Kind, name: &str, detail: &str) -> Self {
        let resource = kind.resource();
        let message = format!("Operation cannot be fulfilled on {resource} \"{name}\": {detail}");
        Self::with_details(Reason::Conflict, kind, kind.plural, name, message)
    }

    /// `services "nginx" is forbidden: …`
    pub fn forbidden(kind: &Kind, name: &str, detail: &str) -> Self {
        let object = if name.is_empty() {
            String::new()
        } else {
            format!(" \"{name}\"")
        };
        let message = format!("{}{object} is forbidden: {detail}", kind.resource());
        Self::with_details(Reason::Forbidden, kind, kind.plural, name, message)
    }

    /// `Service "nginx" is invalid: spec.ports: Required value`
    pub fn invalid(kind: &Kind, name: &str, errors: &[FieldError]) -> Self {
        let group = if kind.group.is_empty() { "" } else { "." };
        let message = format!(
            "{}{group}{} \"{name}\" is invalid: {}",
            kind.kind,
            kind.group,
            FieldError::list(errors)
        );

        let mut error = Self::with_details(Reason::Invalid, kind, kind.kind, name, message);
        if let Some(details) = &mut error.details {
            details["causes"] = errors.iter().map(FieldError::to_cause).collect();
        }

        error
    }

    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(Reason::BadRequest, message)
    }

    /// `Internal error occurred: …`
    pub fn internal(detail: impl std::fmt::Display) -> Self {
        Self::new(
            Reason::InternalError,
            format!("Internal error occurred: {detail}"),
        )
    }

    /// The `Status` object.
    pub fn to_status(&self) -> Value {
        let mut status = json!({
            "kind": "Status",
            "apiVersion": "v1",
            "metadata": {},
            "status": "Failure",
            "message": self.message,
            "reason": self.reason.as_str(),
            "code": self.reason.code(),
        });

        if let Some(token) = &self.continue_at {
            status["metadata"]["continue"] = token.as_str().into();
        }
        if self.reason == Reason::Unknown
            && let Some(fields) = status.as_object_mut()
        {
            fields.remove("reason");
        }
        if let Some(details) = &self.details {
            status["details"] = details.clone();
        }

        status
    }

    /// `details.kind` is the plural name, except in errors about fields.
    fn with_details(reason: Reason, kind: &Kind, details_kind: &str, name: &str, message: String) -> Self {
        let mut details = json!({"name": name, "kind": details_kind});
        if !kind.group.is_empty() {
            details["group"] = json!(kind.group);
        }

        Self {
            details: Some(details),
            ..Self::new(reason, message)
        }
    }
}

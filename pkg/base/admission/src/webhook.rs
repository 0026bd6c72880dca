//! A webhook, and the AdmissionReviews that are exchanged with it.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use svcnet_api::{ApiError, Fields as _, Reason, names};

use crate::criteria::Criteria;
use crate::evaluation::{Inputs, match_conditions};
use crate::expression::{Compiler, Expression};
use crate::request::{Objects, Request};

/// Maximum warnings, and maximum audit annotations, that are taken from one response.
const NOTES_MAX: usize = 256;

/// The reasons that a denial can have. For each code, the first is the default.
const REASONS: [Reason; 17] = [
    Reason::BadRequest,
    Reason::Unauthorized,
    Reason::Forbidden,
    Reason::NotFound,
    Reason::MethodNotAllowed,
    Reason::NotAcceptable,
    Reason::Conflict,
    Reason::AlreadyExists,
    Reason::Gone,
    Reason::Expired,
    Reason::RequestEntityTooLarge,
    Reason::UnsupportedMediaType,
    Reason::Invalid,
    Reason::TooManyRequests,
    Reason::InternalError,
    Reason::ServiceUnavailable,
    Reason::Timeout,
];

#[derive(Debug)]
pub struct Webhook {
    pub name: String,
    pub is_mutating: bool,
    pub criteria: Criteria,
    /// `failurePolicy: Ignore`
    pub fails_open: bool,
    /// `reinvocationPolicy: IfNeeded`
    pub is_reinvoked: bool,
    pub timeout: Duration,
    /// The entry of the configuration.
    pub source: Value,
    conditions: OnceLock<Vec<Expression>>,
}

/// A verified response.
#[derive(Debug, Clone, PartialEq)]
pub struct Response {
    pub denial: Option<ApiError>,
    /// The operations of a JSON patch.
    pub patch: Vec<Value>,
    pub warnings: Vec<String>,
    /// Audit annotations, with the webhook's name in their keys.
    pub annotations: Vec<(String, String)>,
}

impl Webhook {
    pub fn parse(source: &Value, is_mutating: bool) -> Self {
        let seconds = source["timeoutSeconds"].as_u64().unwrap_or(10);
        Self {
            name: source.text("name").to_string(),
            is_mutating,
            criteria: Criteria::of_webhook(source),
            fails_open: source["failurePolicy"] == "Ignore",
            is_reinvoked: source["reinvocationPolicy"] == "IfNeeded",
            timeout: Duration::from_secs(seconds.clamp(1, 30)),
            source: source.clone(),
            conditions: OnceLock::new(),
        }
    }

    /// Evaluates `matchConditions`. Fails with the reason for rejecting the request.
    pub fn conditions_hold(&self, inputs: Inputs<'_>) -> Result<bool, String> {
        if self.source.list("matchConditions").is_empty() {
            return Ok(true);
        }
        let compile = || Compiler::untyped(&Value::Null).conditions(&self.source);
        let request = inputs.request.to_json(inputs.objects);
        match match_conditions(self.conditions.get_or_init(compile), inputs, &request) {
            Err(_) if self.fails_open => Ok(false),
            result => result,
        }
    }

    /// The body of a call.
    pub fn review(&self, uid: &str, request: &Request<'_>, objects: Objects<'_>) -> Vec<u8> {
        let mut request = request.to_json(objects);
        request["uid"] = uid.into();

        // The objects are written from where they are: a copy would take many times the memory of its text.
        let mut fields: BTreeMap<&str, &Value> = BTreeMap::new();
        for (name, value) in request.as_object().into_iter().flatten() {
            fields.insert(name, value);
        }
        fields.insert("object", objects.new.unwrap_or(&Value::Null));
        fields.insert("oldObject", objects.old.unwrap_or(&Value::Null));

        let version = self.api_version();
        let request = serde_json::to_string(&fields).unwrap_or_default();
        format!(r#"{{"apiVersion":"{version}","kind":"AdmissionReview","request":{request}}}"#).into_bytes()
    }

    /// Decodes the response to the review with this uid. An error is subject to the failure policy.
    pub fn response(&self, uid: &str, body: &[u8]) -> Result<Response, String> {
        let review = serde_json::from_slice::<Value>(body);
        let review =
            review.map_err(|error| format!("failed to call webhook: cannot decode the response: {error}"))?;
        let invalid = |why| format!("received invalid webhook response: {why}");
        self.verify(uid, &review).map_err(invalid)?;

        let response = &review["response"];
        let is_allowed = response.flag("allowed");
        let patch = if is_allowed && self.is_mutating {
            patch(response.text("patch"))
        } else {
            Ok(Vec::new())
        };

        let warnings = response.list("warnings").iter().filter_map(Value::as_str);
        let warnings = warnings.filter(|warning| !warning.is_empty()).take(NOTES_MAX);
        let annotations = response.entries("auditAnnotations").take(NOTES_MAX);
        let annotations = annotations.map(|(key, value)| (format!("{}/{key}", self.name), value.to_string()));
        Ok(Response {
            denial: (!is_allowed).then(|| self.denial(&response["status"])),
            patch: patch.map_err(|why| format!("received undecodable patch in webhook response: {why}"))?,
            warnings: warnings.map(str::to_string).collect(),
            annotations: annotations
                .filter(|(key, _)| names::qualified_name(key).is_empty())
                .collect(),
        })
    }

    fn api_version(&self) -> &'static str {
        let mut versions = self.source.list("admissionReviewVersions").iter();
        match versions.find(|version| *version == "v1" || *version == "v1beta1") {
            Some(version) if version == "v1beta1" => "admission.k8s.io/v1beta1",
            _ => "admission.k8s.io/v1",
        }
    }

    fn verify(&self, uid: &str, review: &Value) -> Result<(), String> {
        let response = &review["response"];
        if !response.is_object() {
            return Err("webhook response was absent".to_string());
        }
        let types = [
            ("allowed", Value::is_boolean as fn(&Value) -> bool),
            ("status", Value::is_object),
            ("patch", Value::is_string),
            ("warnings", Value::is_array),
            ("auditAnnotations", Value::is_object),
        ];
        if let Some((name, _)) = types
            .iter()
            .find(|(name, fits)| response.has(name) && !fits(&response[name]))
        {
            return Err(format!("response.{name} has the wrong type"));
        }

        // Kubernetes checks nothing else in v1beta1.
        let expected = self.api_version();
        if expected.ends_with("v1beta1") {
            return Ok(());
        }
        if response["uid"] != uid {
            return Err(format!(
                "expected response.uid={uid:?}, got {:?}",
                response.text("uid")
            ));
        }
        let (version, kind) = (review.text("apiVersion"), review.text("kind"));
        if (version, kind) != (expected, "AdmissionReview") {
            let slash = if version.contains('/') { "" } else { "/" };
            return Err(format!(
                "expected webhook response of {expected}, Kind=AdmissionReview, got {slash}{version}, Kind={kind}"
            ));
        }

        let has_patch = !response.text("patch").is_empty();
        Err(
            match (self.is_mutating, has_patch, response["patchType"].as_str()) {
                (_, false, None) | (true, true, Some("JSONPatch")) => return Ok(()),
                (false, true, _) => "validating webhook may not return response.patch".to_string(),
                (false, false, _) => "validating webhook may not return response.patchType".to_string(),
                (true, true, None) => {
                    "webhook returned response.patch but not response.patchType".to_string()
                }
                (true, false, _) => "webhook returned response.patchType but not response.patch".to_string(),
                (true, true, Some(other)) => {
                    format!("webhook returned invalid response.patchType of {other:?}")
                }
            },
        )
    }

    fn denial(&self, status: &Value) -> ApiError {
        let denied = format!("admission webhook {:?} denied the request", self.name);
        let message = match (status.text("message"), status.text("reason")) {
            ("", "") => format!("{denied} without explanation"),
            ("", why) | (why, _) => format!("{denied}: {why}"),
        };

        let code = status.number("code");
        let with_code = || {
            REASONS
                .into_iter()
                .filter(|reason| i64::from(reason.code()) == code)
        };
        let named = with_code().find(|reason| status["reason"] == format!("{reason:?}"));
        let reason = named.or_else(|| with_code().next());
        let other = if code < 500 {
            Reason::BadRequest
        } else {
            Reason::InternalError
        };

        let mut error = ApiError::new(reason.unwrap_or(other), message);
        error.details = status
            .get("details")
            .filter(|details| details.is_object())
            .cloned();
        error
    }
}

/// Decodes a JSON patch, and rewrites the operations that Kubernetes' library accepts against RFC 6902.
fn patch(encoded: &str) -> Result<Vec<Value>, String> {
    let text = STANDARD.decode(encoded).map_err(|error| error.to_string())?;
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let mut operations = match serde_json::from_slice(&text).map_err(|error| error.to_string())? {
        Value::Null => Vec::new(),
        Value::Array(operations) if operations.iter().all(Value::is_object) => operations,
        _ => return Err("not a list of operations".to_string()),
    };

    for operation in &mut operations {
        // Replacing a missing key adds it. A number may be the index of a list, where the two differ.
        let key = operation.text("path").rsplit_once('/').map(|(_, key)| key);
        if operation["op"] == "replace" && key.is_some_and(|key| key != "-" && key.parse::<i64>().is_err()) {
            operation["op"] = "add".into();
        }
        if operation.get("value").is_none() {
            operation["value"] = Value::Null;
        }
    }
    Ok(operations)
}

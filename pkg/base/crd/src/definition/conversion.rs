//! `spec.conversion`. Errors have the paths of Kubernetes' internal type, as in kube-apiserver.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use svcnet_api::{FieldError, FieldPath, Fields, names};

use super::client_config;
use super::parsed::is_established;

const REVIEW_VERSIONS_MAX: usize = 64;

/// How objects are converted between versions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Strategy {
    None,
    Webhook,
}

impl Strategy {
    /// Parses `spec.conversion.strategy`, which may be missing or unknown.
    pub(super) fn of(conversion: &Value) -> Option<Self> {
        match conversion.text("strategy") {
            "None" => Some(Self::None),
            "Webhook" => Some(Self::Webhook),
            _ => None,
        }
    }
}

pub(super) fn validate(spec: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
    let path = FieldPath::new("spec.conversion");
    let name = spec["conversion"].text("strategy");
    let strategy = Strategy::of(&spec["conversion"]);
    if strategy != Some(Strategy::None) && spec.flag("preserveUnknownFields") {
        let detail = "must be None if spec.preserveUnknownFields is true";
        errors.push(FieldError::invalid(path.child("strategy"), name, detail));
    }

    match strategy {
        Some(_) => {}
        None if name.is_empty() => errors.push(FieldError::required(path.child("strategy"), "")),
        None => errors.push(FieldError::not_supported(
            path.child("strategy"),
            name,
            &["None", "Webhook"],
        )),
    }

    let config_path = path.child("webhookClientConfig");
    let versions_path = path.child("conversionReviewVersions");
    let webhook = &spec["conversion"]["webhook"];
    let versions = webhook.list("conversionReviewVersions");
    if strategy != Some(Strategy::Webhook) {
        let detail = "should not be set when strategy is not set to Webhook";
        if webhook.has("clientConfig") {
            errors.push(FieldError::forbidden(config_path, detail));
        }
        if !versions.is_empty() {
            errors.push(FieldError::forbidden(versions_path, detail));
        }
        return;
    }

    if webhook.has("clientConfig") {
        client_config::validate(&webhook["clientConfig"], &config_path, errors);

        // Charts install a placeholder that a CA injector replaces. So an invalid bundle is rejected only if
        // the definition is already being served.
        if let Some(detail) = ca_bundle_error(spec)
            && old.is_some_and(is_serving)
        {
            let bundle = webhook["clientConfig"].text("caBundle");
            errors.push(FieldError::invalid(config_path.child("caBundle"), bundle, detail));
        }
    } else {
        errors.push(FieldError::required(
            config_path,
            "required when strategy is set to Webhook",
        ));
    }

    validate_review_versions(versions, versions_path, errors);
}

fn is_serving(definition: &Value) -> bool {
    is_established(&definition["status"]) && ca_bundle_error(&definition["spec"]).is_none()
}

fn validate_review_versions(versions: &[Value], path: FieldPath, errors: &mut Vec<FieldError>) {
    if versions.is_empty() {
        errors.push(FieldError::required(path, ""));
        return;
    }
    if versions.len() > REVIEW_VERSIONS_MAX {
        errors.push(FieldError::too_many(path, versions.len(), REVIEW_VERSIONS_MAX));
        return;
    }

    for (index, version) in versions.iter().enumerate() {
        let problems = if versions[..index].contains(version) {
            vec!["duplicate version".to_string()]
        } else {
            names::dns_label_1035(version.as_str().unwrap_or_default())
        };
        for problem in problems {
            errors.push(FieldError::invalid(path.index(index), version.clone(), problem));
        }
    }

    let has_known_version = versions
        .iter()
        .any(|version| version == "v1" || version == "v1beta1");
    if !has_known_version {
        let detail = "must include at least one of v1, v1beta1";
        errors.push(FieldError::invalid_struct(
            path,
            Value::from(versions).to_string(),
            detail,
        ));
    }
}

/// Why the webhook's CA bundle is unusable. An empty bundle is valid: it selects the system's roots.
pub(crate) fn ca_bundle_error(spec: &Value) -> Option<&'static str> {
    let bundle = spec["conversion"]["webhook"]["clientConfig"].text("caBundle");
    if bundle.is_empty() {
        return None;
    }

    let pem = STANDARD
        .decode(bundle.replace(['\r', '\n'], ""))
        .unwrap_or_default();
    let blocks = x509_parser::pem::Pem::iter_from_buffer(&pem).map_while(Result::ok);
    let mut error = "unable to load root certificates: unable to parse bytes as PEM block";
    for block in blocks {
        if block.label == "CERTIFICATE" && block.parse_x509().is_ok() {
            return None;
        }
        error = "unable to load root certificates: no valid certificate authority data seen";
    }

    Some(error)
}

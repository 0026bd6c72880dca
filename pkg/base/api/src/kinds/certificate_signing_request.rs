//! CertificateSigningRequest, with the messages of kube-apiserver (pkg/apis/certificates/validation). Rules
//! that depend on X.509, the caller or the subresource are checked in the API server.

use std::collections::HashSet;

use serde_json::Value;

use crate::columns::{AGE, NAME, column, human_duration};
use crate::field::FieldError;
use crate::kind::{Column, Kind, NameRule};
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

pub(crate) const KIND: Kind = Kind {
    group: "certificates.k8s.io",
    kind: "CertificateSigningRequest",
    plural: "certificatesigningrequests",
    singular: "certificatesigningrequest",
    short_names: &["csr"],
    namespaced: false,
    name_rule: NameRule::PathSegment,
    status: true,
    selectable_fields: &["spec.signerName"],
    columns: &COLUMNS,
    default,
    validate,
    ..Kind::BASE
};

const COLUMNS: [Column; 6] = [
    NAME,
    AGE,
    column("SignerName", "The requested signer.", |request, _| {
        request["spec"].text("signerName").into()
    }),
    column("Requestor", "The user who created the request.", |request, _| {
        request["spec"].text("username").into()
    }),
    column(
        "RequestedDuration",
        "The requested lifetime of the certificate.",
        |request, _| {
            request["spec"]["expirationSeconds"]
                .as_i64()
                .map_or_else(|| "<none>".to_string(), human_duration)
                .into()
        },
    ),
    column(
        "Condition",
        "Whether the request is approved or denied, and its outcome.",
        |request, _| summary(&request["status"]).into(),
    ),
];

const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];
/// Conditions that can only be `True`, and are never removed.
const FINAL_CONDITIONS: [&str; 3] = ["Approved", "Denied", "Failed"];
const EXPIRATION_SECONDS_MIN: i64 = 600;
const DOMAIN_MAX: usize = 253;
/// A domain, a slash, a namespace, a dot and a name.
const SIGNER_NAME_MAX: usize = DOMAIN_MAX + 1 + 63 + 1 + 253;

/// An update never changes the spec.
fn default(new: &mut Value, old: Option<&Value>) {
    if let Value::Object(new) = new
        && let Some(spec) = old.and_then(|old| old.get("spec"))
    {
        new.insert("spec".to_string(), spec.clone());
    }
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = Vec::new();

    let usages = spec.get("usages");
    if usages.is_empty() {
        errors.push(usages.required(""));
    }
    errors.extend(
        usages
            .items()
            .filter_map(|usage| usage.check_optional_one_of(&USAGES)),
    );
    errors.extend(usages.duplicates());
    errors.extend(validate_signer(&spec.get("signerName")));

    let expiration = spec.get("expirationSeconds");
    if expiration.is_set() && expiration.number() < EXPIRATION_SECONDS_MIN {
        errors.push(expiration.invalid("may not specify a duration less than 600 seconds (10 minutes)"));
    }

    let status = Field::of(new, "status");
    let conditions = status.get("conditions");
    errors.extend(validate_conditions(&conditions));
    let Some(old) = old else { return errors };

    for type_ in FINAL_CONDITIONS {
        if has_condition(&old["status"], type_) && !has_condition(status.value, type_) {
            errors
                .push(conditions.forbidden(&format!("updates may not remove a condition of type {type_:?}")));
        }
    }

    let certificate = status.get("certificate");
    let issued = old["status"].text("certificate");
    if !issued.is_empty() && certificate.text() != issued {
        errors.push(certificate.forbidden("updates may not modify existing certificate content"));
    }

    errors
}

fn validate_signer(signer: &Field<'_>) -> Vec<FieldError> {
    let name = signer.text();
    if name.is_empty() {
        return vec![signer.required("")];
    }

    if name == "kubernetes.io/legacy-unknown" {
        return vec![signer.invalid("the legacy signerName is not allowed via this API version")];
    }

    let Some((domain, path)) = name.split_once('/').filter(|(_, path)| !path.contains('/')) else {
        return vec![
            signer.invalid("must be a fully qualified domain and path of the form 'example.com/signer-name'"),
        ];
    };

    let mut errors = Vec::new();
    if domain.len() > DOMAIN_MAX {
        errors.push(FieldError::too_long(signer.path.clone(), DOMAIN_MAX));
    }
    errors.extend(validate_labels(signer, domain, names::dns_label));

    if !domain.contains('.') {
        let detail = "should be a domain with at least two segments separated by dots";
        errors.push(FieldError::invalid(signer.path.clone(), domain, detail));
    }

    errors.extend(validate_labels(signer, path, names::dns_subdomain));
    if name.len() > SIGNER_NAME_MAX {
        errors.push(FieldError::too_long(signer.path.clone(), SIGNER_NAME_MAX));
    }

    errors
}

/// Reports only the first invalid label of a segment of the signer name.
fn validate_labels(signer: &Field<'_>, segment: &str, rule: fn(&str) -> Vec<String>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for label in segment.split('.') {
        for problem in rule(label) {
            let detail = format!("validating label {label:?}: {problem}");
            errors.push(FieldError::invalid(signer.path.clone(), segment, detail));
        }
        if !errors.is_empty() {
            break;
        }
    }

    errors
}

fn validate_conditions(conditions: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut seen = HashSet::new();
    for condition in conditions.items() {
        let type_ = condition.get("type");
        if type_.is_empty() {
            errors.push(type_.required(""));
        }

        let status = condition.get("status");
        if FINAL_CONDITIONS.contains(&type_.text()) {
            errors.extend(status.check_required_one_of(&["True"]));
        } else {
            errors.extend(status.check_required_one_of(&["False", "True", "Unknown"]));
        }

        let is_new = seen.insert(type_.text());
        if matches!(type_.text(), "Approved" | "Denied")
            && seen.contains("Approved")
            && seen.contains("Denied")
        {
            let detail = "Approved and Denied conditions are mutually exclusive";
            errors.push(FieldError::invalid(conditions.path.clone(), type_.text(), detail));
        }
        if !is_new {
            errors.push(type_.duplicate());
        }
    }

    errors
}

fn has_condition(status: &Value, type_: &str) -> bool {
    status
        .list("conditions")
        .iter()
        .any(|condition| condition["type"] == type_)
}

/// As in `Approved,Issued`.
fn summary(status: &Value) -> String {
    let decision = ["Denied", "Approved"]
        .into_iter()
        .find(|type_| has_condition(status, type_));
    let mut summary = decision.unwrap_or("Pending").to_string();

    if has_condition(status, "Failed") {
        summary += ",Failed";
    }
    if !status.text("certificate").is_empty() {
        summary += ",Issued";
    }

    summary
}

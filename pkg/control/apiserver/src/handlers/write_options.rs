//! The options of a write in its query: `dryRun`, `fieldManager`, `fieldValidation`, `force`
//! (metav1.CreateOptions and others; validated as in apimachinery, pkg/apis/meta/v1/validation).

use http::HeaderMap;
use http::header::USER_AGENT;
use svcnet_api::{ApiError, FieldError, FieldPath};

use crate::http::Query;
use crate::object::decode::FieldValidation;
use crate::object::{Verb, dry_run_error, invalid_options};

/// Longest name of a manager in bytes (FieldManagerMaxLength).
const MANAGER_MAX: usize = 128;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Options {
    pub(crate) dry_run: bool,
    /// Owner of the written fields; empty if unknown.
    pub(crate) manager: String,
    pub(crate) validation: FieldValidation,
    /// Whether an apply takes fields from other managers.
    pub(crate) force: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteMode {
    Plain,
    ServerSideApply,
}

impl Options {
    pub(crate) fn of(
        verb: Verb,
        mode: WriteMode,
        query: &Query,
        headers: &HeaderMap,
    ) -> Result<Self, ApiError> {
        let is_apply = mode == WriteMode::ServerSideApply;
        let mut errors = Vec::new();
        let manager = query.get("fieldManager").unwrap_or_default();
        let path = FieldPath::new("fieldManager");

        if is_apply && manager.is_empty() {
            errors.push(FieldError::required(path.clone(), "is required for apply patch"));
        }
        if verb == Verb::Patch && !is_apply && query.has("force") {
            let path = FieldPath::new("force");
            errors.push(FieldError::forbidden(
                path,
                "may not be specified for non-apply patch",
            ));
        }

        if manager.len() > MANAGER_MAX {
            errors.push(FieldError::too_long(path.clone(), MANAGER_MAX));
        }
        for (at, character) in manager.char_indices() {
            if !is_printable(character) {
                let detail = format!("invalid character {} (at position {at})", code_point(character));
                errors.push(FieldError::invalid(path.clone(), manager, detail));
            }
        }

        let dry_runs: Vec<&str> = query.all("dryRun").collect();
        if let Some(error) = dry_run_error(&dry_runs) {
            errors.push(error);
        }

        let validation = match query.get("fieldValidation") {
            None | Some("Warn") => FieldValidation::Warn,
            Some("Ignore") => FieldValidation::Ignore,
            Some("Strict") => FieldValidation::Strict,
            Some(other) => {
                let known = ["", "Ignore", "Strict", "Warn"];
                errors.push(FieldError::not_supported(
                    FieldPath::new("fieldValidation"),
                    other,
                    &known,
                ));
                FieldValidation::Warn
            }
        };

        if !errors.is_empty() {
            return Err(invalid_options(kind_of(verb), &errors));
        }

        let manager = if manager.is_empty() {
            let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok());
            manager_from_user_agent(agent.unwrap_or_default())
        } else {
            manager.to_string()
        };
        Ok(Self {
            dry_run: !dry_runs.is_empty(),
            manager,
            validation,
            force: query.flag("force"),
        })
    }

    /// The options as webhooks and policies see them. Null if the request has none.
    pub(crate) fn for_admission(&self, query: &Query) -> serde_json::Value {
        let mut options = serde_json::Value::Null;
        for name in ["fieldManager", "fieldValidation"] {
            if let Some(value) = query.get(name) {
                options[name] = value.into();
            }
        }
        if self.dry_run {
            options["dryRun"] = serde_json::json!(["All"]);
        }
        options
    }
}

fn kind_of(verb: Verb) -> &'static str {
    match verb {
        Verb::Create => "CreateOptions",
        Verb::Update => "UpdateOptions",
        Verb::Patch => "PatchOptions",
        _ => "DeleteOptions",
    }
}

/// The printable text before the first slash of a `User-Agent` (`prefixFromUserAgent`).
fn manager_from_user_agent(agent: &str) -> String {
    let first = agent.split('/').next().unwrap_or_default();
    let mut name = String::new();
    for character in first.chars().filter(|character| is_printable(*character)) {
        if name.len() + character.len_utf8() > MANAGER_MAX {
            break;
        }
        name.push(character);
    }
    name
}

/// Approximates Go's `unicode.IsPrint`: the only printable white space is the space.
fn is_printable(character: char) -> bool {
    character == ' ' || !(character.is_control() || character.is_whitespace())
}

/// A character in the format of Go's `%#U`.
fn code_point(character: char) -> String {
    let number = format!("U+{:04X}", u32::from(character));
    if is_printable(character) {
        format!("{number} '{character}'")
    } else {
        number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(verb: Verb, mode: WriteMode, query: &str, agent: &str) -> Result<Options, ApiError> {
        let mut headers = HeaderMap::new();
        headers.insert(USER_AGENT, agent.parse().unwrap());
        Options::of(verb, mode, &Query::parse(Some(query)), &headers)
    }

    #[test]
    fn the_manager_defaults_to_the_program_of_the_user_agent() {
        for (query, agent, manager) in [
            ("fieldManager=kubectl-edit", "x/1", "kubectl-edit"),
            ("", "kubectl/v1.33.0 (linux/amd64) kubernetes/60a317e", "kubectl"),
            ("fieldManager=", "Go-http-client/1.1", "Go-http-client"),
            ("", "", ""),
        ] {
            let options = parse(Verb::Update, WriteMode::Plain, query, agent).unwrap();
            assert_eq!(options.manager, manager);
        }

        let long = "x".repeat(200);
        let options = parse(Verb::Update, WriteMode::Plain, "", &long).unwrap();
        assert_eq!(options.manager.len(), MANAGER_MAX);
    }

    #[test]
    fn invalid_options_are_refused_in_kubernetes_words() {
        for (verb, mode, query, message) in [
            (
                Verb::Patch,
                WriteMode::ServerSideApply,
                "",
                "PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Required value: is required for \
                 apply patch",
            ),
            (
                Verb::Patch,
                WriteMode::Plain,
                "force=true",
                "PatchOptions.meta.k8s.io \"\" is invalid: force: Forbidden: may not be specified for \
                 non-apply patch",
            ),
            (
                Verb::Create,
                WriteMode::Plain,
                "dryRun=Some",
                "CreateOptions.meta.k8s.io \"\" is invalid: dryRun: Unsupported value: []string{\"Some\"}: \
                 supported values: \"All\"",
            ),
            (
                Verb::Update,
                WriteMode::Plain,
                "fieldValidation=Loose",
                "UpdateOptions.meta.k8s.io \"\" is invalid: fieldValidation: Unsupported value: \"Loose\": \
                 supported values: \"\", \"Ignore\", \"Strict\", \"Warn\"",
            ),
            (
                Verb::Create,
                WriteMode::Plain,
                "fieldManager=a%0Ab",
                "CreateOptions.meta.k8s.io \"\" is invalid: fieldManager: Invalid value: \"a\\nb\": invalid \
                 character U+000A (at position 1)",
            ),
        ] {
            assert_eq!(parse(verb, mode, query, "x").unwrap_err().message, message);
        }

        let long = format!("fieldManager={}", "x".repeat(129));
        let error = parse(Verb::Create, WriteMode::Plain, &long, "x").unwrap_err();
        assert!(error.message.contains("fieldManager: Too long"), "{error}");
    }
}

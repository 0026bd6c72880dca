//! Validates the parameters of lists and watches (apimachinery, apis/meta/internalversion/validation).

use svcnet_api::{ApiError, FieldError, FieldPath};

use crate::http::Query;
use crate::object;

const MATCH: &str = "resourceVersionMatch";

/// How the revision of a response relates to the parameter `resourceVersion`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum VersionMatch<'a> {
    Exact,
    NotOlderThan,
    Unknown(&'a str),
}

impl<'a> VersionMatch<'a> {
    pub(super) fn of(query: &'a Query) -> Option<Self> {
        Some(match query.get(MATCH)? {
            "Exact" => Self::Exact,
            "NotOlderThan" => Self::NotOlderThan,
            other => Self::Unknown(other),
        })
    }

    fn as_str(self) -> &'a str {
        match self {
            Self::Exact => "Exact",
            Self::NotOlderThan => "NotOlderThan",
            Self::Unknown(name) => name,
        }
    }
}

/// Checks that the parameters of a list are compatible, or fails with 422 and all errors.
pub(crate) fn check_list(query: &Query) -> Result<(), ApiError> {
    into_result(&list_errors(query))
}

/// Like [`check_list`], for a watch.
pub(crate) fn check_watch(query: &Query) -> Result<(), ApiError> {
    into_result(&watch_errors(query))
}

fn into_result(errors: &[FieldError]) -> Result<(), ApiError> {
    if errors.is_empty() {
        return Ok(());
    }
    Err(object::invalid_options("ListOptions", errors))
}

fn forbidden(field: &str, detail: &str) -> FieldError {
    FieldError::forbidden(FieldPath::new(field), detail)
}

fn list_errors(query: &Query) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if let Some(matching) = VersionMatch::of(query) {
        if query.get("resourceVersion").is_none() {
            errors.push(forbidden(
                MATCH,
                "resourceVersionMatch is forbidden unless resourceVersion is provided",
            ));
        }
        if query.get("continue").is_some() {
            errors.push(forbidden(
                MATCH,
                "resourceVersionMatch is forbidden when continue is provided",
            ));
        }

        if let VersionMatch::Unknown(name) = matching {
            let known = ["Exact", "NotOlderThan", ""];
            errors.push(FieldError::not_supported(FieldPath::new(MATCH), name, &known));
        }
        if matching == VersionMatch::Exact && query.get("resourceVersion") == Some("0") {
            let detail = "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"";
            errors.push(forbidden(MATCH, detail));
        }
    }

    if query.has("sendInitialEvents") {
        errors.push(forbidden(
            "sendInitialEvents",
            "sendInitialEvents is forbidden for list",
        ));
    }

    errors
}

fn watch_errors(query: &Query) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let initial = query.has("sendInitialEvents");
    let matching = VersionMatch::of(query);
    if initial && matching != Some(VersionMatch::NotOlderThan) {
        let detail = "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan";
        errors.push(forbidden(MATCH, detail));
    }

    if let Some(matching) = matching {
        if !initial {
            let detail = "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided";
            errors.push(forbidden(MATCH, detail));
        }
        if matching != VersionMatch::NotOlderThan {
            errors.push(FieldError::not_supported(
                FieldPath::new(MATCH),
                matching.as_str(),
                &["NotOlderThan"],
            ));
        }
        if query.get("continue").is_some() {
            errors.push(forbidden(
                MATCH,
                "resourceVersionMatch is forbidden when continue is provided",
            ));
        }
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(text: &str) -> Query {
        Query::parse(Some(text))
    }

    #[test]
    fn conflicting_parameters_are_refused_in_kubernetes_words() {
        let prefix = "ListOptions.meta.k8s.io \"\" is invalid: ";

        for text in [
            "resourceVersion=0",
            "resourceVersion=5&resourceVersionMatch=Exact",
        ] {
            assert_eq!(check_list(&query(text)), Ok(()), "{text}");
        }
        for text in [
            "resourceVersion=0",
            "sendInitialEvents=true&resourceVersionMatch=NotOlderThan",
        ] {
            assert_eq!(check_watch(&query(text)), Ok(()), "{text}");
        }

        for (text, detail) in [
            (
                "resourceVersionMatch=Exact",
                "resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden unless resourceVersion \
                 is provided",
            ),
            (
                "resourceVersion=0&resourceVersionMatch=Exact",
                "resourceVersionMatch: Forbidden: resourceVersionMatch \"exact\" is forbidden for \
                 resourceVersion \"0\"",
            ),
            (
                "resourceVersion=1&resourceVersionMatch=About",
                "resourceVersionMatch: Unsupported value: \"About\": supported values: \"Exact\", \
                 \"NotOlderThan\", \"\"",
            ),
            (
                "sendInitialEvents=true",
                "sendInitialEvents: Forbidden: sendInitialEvents is forbidden for list",
            ),
        ] {
            let error = check_list(&query(text)).unwrap_err();
            assert_eq!(error.message, format!("{prefix}{detail}"), "{text}");
        }

        for (text, detail) in [
            (
                "sendInitialEvents=true",
                "resourceVersionMatch: Forbidden: sendInitialEvents requires setting resourceVersionMatch to \
                 NotOlderThan",
            ),
            (
                "resourceVersionMatch=NotOlderThan",
                "resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden for watch unless \
                 sendInitialEvents is provided",
            ),
        ] {
            let error = check_watch(&query(text)).unwrap_err();
            assert_eq!(error.message, format!("{prefix}{detail}"), "{text}");
        }
    }
}

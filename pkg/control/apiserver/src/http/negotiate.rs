//! Content negotiation.

use http::HeaderMap;
use http::header::{ACCEPT, ACCEPT_ENCODING};
use svcnet_api::{ApiError, Reason};

const SERVED: [&str; 3] = [
    "application/json",
    "application/yaml",
    "application/vnd.kubernetes.protobuf",
];

/// The representation of objects in a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    Plain,
    /// A `meta.k8s.io/v1` Table.
    Table,
    /// `PartialObjectMetadata`.
    Metadata,
}

/// The media ranges of the `Accept` header.
fn ranges(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let accept = headers.get(ACCEPT).and_then(|a| a.to_str().ok());
    accept.unwrap_or_default().split(',')
}

/// A media range without its parameters.
fn media_type(range: &str) -> &str {
    range.split(';').next().unwrap_or_default().trim()
}

/// The first representation in the `Accept` header that is served. Clients that prefer protobuf get plain
/// JSON.
pub(crate) fn form(headers: &HeaderMap) -> Form {
    ranges(headers).find_map(form_of_range).unwrap_or(Form::Plain)
}

/// Refuses a request whose client accepts nothing that is served. Clients that prefer protobuf accept JSON
/// too.
pub(crate) fn check_acceptable(headers: &HeaderMap) -> Result<(), ApiError> {
    if ranges(headers)
        .map(media_type)
        .any(|media| matches!(media, "" | "application/*" | "*/*") || SERVED.contains(&media))
    {
        return Ok(());
    }
    Err(not_acceptable())
}

/// Like [`check_acceptable`], for a response that exists neither as a Table nor as metadata alone.
pub(crate) fn check_acceptable_as_plain(headers: &HeaderMap) -> Result<(), ApiError> {
    check_acceptable(headers)?;
    if ranges(headers).all(|range| matches!(form_of_range(range), Some(Form::Table | Form::Metadata))) {
        return Err(not_acceptable());
    }
    Ok(())
}

fn not_acceptable() -> ApiError {
    let why = format!(
        "only the following media types are accepted: {}",
        SERVED.join(", ")
    );
    ApiError::new(Reason::NotAcceptable, why)
}

fn form_of_range(range: &str) -> Option<Form> {
    let mut parts = range.split(';').map(str::trim);
    if !matches!(parts.next()?, "application/json" | "application/*" | "*/*") {
        return None;
    }

    let mut kind = "";
    let mut group = "";
    let mut version = "";
    for (name, value) in parts.filter_map(|p| p.split_once('=')) {
        match name.trim() {
            "as" => kind = value,
            "g" => group = value,
            "v" => version = value,
            _ => {}
        }
    }

    if kind.is_empty() {
        return Some(Form::Plain);
    }
    if group != "meta.k8s.io" || !matches!(version, "v1" | "v1beta1") {
        return None;
    }
    match kind {
        "Table" => Some(Form::Table),
        "PartialObjectMetadata" | "PartialObjectMetadataList" => Some(Form::Metadata),
        _ => None,
    }
}

/// Whether the client prefers YAML to JSON. Streams are always JSON.
pub(crate) fn yaml(headers: &HeaderMap) -> bool {
    prefers(headers, &["application/yaml"])
}

/// Whether the client prefers protobuf to JSON. It gets JSON nevertheless.
pub(crate) fn protobuf(headers: &HeaderMap) -> bool {
    prefers(headers, &["application/vnd.kubernetes.protobuf"])
}

/// Whether the client prefers `/openapi/v2` in protobuf, by any of its names, to JSON.
pub(crate) fn openapi_protobuf(headers: &HeaderMap) -> bool {
    let names = [
        "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
        "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    ];
    prefers(headers, &names)
}

/// Whether one of these media types precedes JSON in the `Accept` header.
fn prefers(headers: &HeaderMap, media_types: &[&str]) -> bool {
    for media in ranges(headers).map(media_type) {
        if media_types.contains(&media) {
            return true;
        }
        if matches!(media, "application/json" | "application/*" | "*/*") {
            return false;
        }
    }
    false
}

/// Whether the client requests aggregated discovery in the version that is served.
pub(crate) fn aggregated_discovery(headers: &HeaderMap) -> bool {
    ranges(headers).any(|range| {
        media_type(range) == "application/json"
            && ["g=apidiscovery.k8s.io", "v=v2", "as=APIGroupDiscoveryList"]
                .iter()
                .all(|required| range.split(';').any(|p| p.trim() == *required))
    })
}

pub(crate) fn gzip(headers: &HeaderMap) -> bool {
    let accept = headers.get(ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
    accept
        .unwrap_or_default()
        .split(',')
        .map(str::trim)
        .any(|encoding| encoding == "gzip" || encoding.starts_with("gzip;q=1"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_known_representation_is_chosen() {
        for (accept, expected) in [
            ("", Form::Plain),
            ("application/json, */*", Form::Plain),
            ("application/vnd.kubernetes.protobuf", Form::Plain),
            (
                "application/vnd.kubernetes.protobuf;as=Table;g=meta.k8s.io;v=v1, application/json",
                Form::Plain,
            ),
            (
                "application/json;as=Table;v=v1;g=meta.k8s.io,\
                 application/json;as=Table;v=v1beta1;g=meta.k8s.io",
                Form::Table,
            ),
            (
                "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,\
                 application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1",
                Form::Metadata,
            ),
            (
                "application/json;as=Chair;v=v1;g=meta.k8s.io,application/json",
                Form::Plain,
            ),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, accept.parse().unwrap());
            assert_eq!(form(&headers), expected, "{accept}");
        }
    }

    #[test]
    fn clients_that_accept_nothing_served_are_refused() {
        for (accept, is_acceptable) in [
            ("", true),
            ("text/html, */*;q=0.8", true),
            ("application/vnd.kubernetes.protobuf;stream=watch", true),
            ("text/csv", false),
            ("text/csv, image/png", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, accept.parse().unwrap());
            assert_eq!(check_acceptable(&headers).is_ok(), is_acceptable, "{accept}");
        }

        assert!(check_acceptable(&HeaderMap::new()).is_ok());
    }

    #[test]
    fn yaml_must_be_preferred_to_json() {
        for (accept, expected) in [
            ("", false),
            ("application/yaml", true),
            (
                "application/vnd.kubernetes.protobuf, application/yaml;q=0.9, */*",
                true,
            ),
            ("application/json, application/yaml", false),
            ("*/*", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, accept.parse().unwrap());
            assert_eq!(yaml(&headers), expected, "{accept}");
        }
    }

    #[test]
    fn aggregated_discovery_must_match_exactly() {
        for (accept, expected) in [
            (
                "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json",
                true,
            ),
            (
                "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json",
                false,
            ),
            ("application/json", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, accept.parse().unwrap());
            assert_eq!(aggregated_discovery(&headers), expected, "{accept}");
        }
    }
}

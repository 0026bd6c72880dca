//! The changes that an authorization service makes to a request and to its response.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use percent_encoding::percent_decode_str;

use crate::routing::RouteMatch;
use crate::routing::headers::{change, strip_body, strip_connection};
use crate::routing::request::{Request, escape};
use crate::routing::settings::HeaderChange;

#[derive(Debug, Default)]
pub(in crate::dataplane) struct AuthChanges {
    /// The request headers that only the service may set, in addition to those in `set`.
    pub(super) removed: Vec<HeaderName>,
    /// The request headers that replace the client's.
    pub(super) set: HeaderMap,
    /// The changes of the rule's later filters.
    pub(super) later: Vec<HeaderChange>,
    pub(super) query_removed: Vec<String>,
    pub(super) query_set: Vec<QueryParameter>,
    pub(super) response: Vec<ResponseHeader>,
}

#[derive(Debug)]
pub(super) struct QueryParameter {
    pub(super) name: String,
    pub(super) value: String,
}

#[derive(Debug)]
pub(super) struct ResponseHeader {
    pub(super) name: HeaderName,
    pub(super) value: HeaderValue,
    pub(super) mode: Mode,
}

/// How a header combines with those of the backend's response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Append,
    AddIfAbsent,
    Overwrite,
    OverwriteIfPresent,
}

impl AuthChanges {
    /// Drops the changes to the host and to the framing of messages, which only the ingress may set.
    pub(super) fn sanitized(mut self) -> Self {
        strip_connection(&mut self.set);
        strip_body(&mut self.set);
        self.set.remove(header::HOST);

        self.removed
            .retain(|name| ![header::HOST, header::CONTENT_LENGTH].contains(name));

        let framing = [
            header::CONNECTION,
            header::CONTENT_LENGTH,
            header::TRANSFER_ENCODING,
            header::UPGRADE,
        ];
        self.response.retain(|added| !framing.contains(&added.name));
        self
    }

    pub(in crate::dataplane) fn apply_to_request(
        &self,
        headers: &mut HeaderMap,
        uri: &mut String,
        matched: &RouteMatch<'_>,
        request: &Request<'_>,
    ) {
        self.replace_headers(headers);
        change(headers, &self.later, matched, request, StatusCode::OK);

        if !self.query_removed.is_empty() || !self.query_set.is_empty() {
            *uri = self.with_query(uri);
        }
    }

    pub(in crate::dataplane) fn apply_to_response(&self, headers: &mut HeaderMap) {
        for ResponseHeader { name, value, mode } in &self.response {
            match (mode, headers.contains_key(name)) {
                (Mode::AddIfAbsent, true) | (Mode::OverwriteIfPresent, false) => {}
                (Mode::Append | Mode::AddIfAbsent, _) => {
                    headers.append(name, value.clone());
                }
                (Mode::Overwrite | Mode::OverwriteIfPresent, _) => {
                    headers.insert(name, value.clone());
                }
            }
        }
    }

    fn replace_headers(&self, headers: &mut HeaderMap) {
        let mut forged = Vec::new();
        for name in headers.keys() {
            // Backends may treat `Remote_User` as `Remote-User`.
            let mut reserved = self.removed.iter().chain(self.set.keys());
            if reserved.any(|reserved| with_dashes(reserved).eq(with_dashes(name))) {
                forged.push(name.clone());
            }
        }

        for name in forged {
            headers.remove(name);
        }
        for (name, value) in &self.set {
            headers.append(name, value.clone());
        }
    }

    fn with_query(&self, uri: &str) -> String {
        let (path, query) = uri.split_once('?').unwrap_or((uri, ""));

        let mut pairs = Vec::new();
        for pair in query.split('&') {
            let encoded = pair.split_once('=').map_or(pair, |(name, _)| name);
            let name = percent_decode_str(encoded).decode_utf8_lossy();
            let is_removed = self.query_removed.iter().any(|removed| *removed == name);
            let is_replaced = self.query_set.iter().any(|set| set.name == name);
            if !pair.is_empty() && !is_removed && !is_replaced {
                pairs.push(pair.to_string());
            }
        }

        for QueryParameter { name, value } in &self.query_set {
            pairs.push(format!("{}={}", escape(name), escape(value)));
        }

        if pairs.is_empty() {
            path.to_string()
        } else {
            format!("{path}?{}", pairs.join("&"))
        }
    }
}

fn with_dashes(name: &HeaderName) -> impl Iterator<Item = u8> {
    let bytes = name.as_str().bytes();
    bytes.map(|byte| if byte == b'_' { b'-' } else { byte })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(entries: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in entries {
            headers.append(*name, HeaderValue::from_static(value));
        }
        headers
    }

    #[test]
    fn no_spelling_of_a_reserved_header_survives() {
        let changes = AuthChanges {
            removed: vec![HeaderName::from_static("remote-groups"), header::HOST],
            set: headers(&[("remote-user", "ann"), ("host", "other"), ("content-length", "7")]),
            ..AuthChanges::default()
        };

        let mut request = headers(&[
            ("host", "w.test"),
            ("remote-user", "root"),
            ("remote-user", "admin"),
            ("remote_user", "root"),
            ("remote_groups", "wheel"),
        ]);
        changes.sanitized().replace_headers(&mut request);

        assert_eq!(request, headers(&[("host", "w.test"), ("remote-user", "ann")]));
    }

    #[test]
    fn query_parameters_are_replaced_in_any_encoding() {
        let changes = AuthChanges {
            query_removed: vec!["token".to_string()],
            query_set: vec![QueryParameter {
                name: "user".to_string(),
                value: "a&b".to_string(),
            }],
            ..AuthChanges::default()
        };

        assert_eq!(changes.with_query("/p"), "/p?user=a%26b");
        assert_eq!(
            changes.with_query("/p?token=1&%75ser=root&x=%20&user"),
            "/p?x=%20&user=a%26b"
        );
    }
}

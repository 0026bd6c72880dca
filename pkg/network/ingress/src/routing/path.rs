//! Path normalisation and matching.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use crate::routing::regex::{Captures, Regex};

/// The characters that nginx escapes in a path that it has changed.
const ESCAPED: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'#')
    .add(b'%')
    .add(b'?')
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

/// How a rule matches the normalised path of a request.
#[derive(Debug, Clone, PartialEq)]
pub enum PathMatch {
    Exact(String),
    /// Matches whole path elements. It has no trailing slash, so it is empty for `/`.
    Prefix(String),
    /// Matches any path with this string prefix.
    Text(String),
    Regex(Regex),
    /// A default backend, for requests that no other rule matches.
    Fallback,
}

/// Why the path of a request is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadPath {
    #[error("the path does not start with a slash")]
    Relative,
    #[error("the path escapes the root directory")]
    OutsideRoot,
    #[error("the path contains a NUL byte")]
    Nul,
}

impl PathMatch {
    /// Matches a path, and returns the capture groups. Only a regex has any.
    pub fn matches(&self, path: &str) -> Option<Captures> {
        let matched = match self {
            Self::Exact(exact) => path == exact,
            Self::Prefix(prefix) => path
                .strip_prefix(prefix.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
            Self::Text(text) => path.starts_with(text.as_str()),
            Self::Regex(regex) => return regex.captures(path),
            Self::Fallback => true,
        };

        if matched { Some(Captures::new()) } else { None }
    }
}

/// Decodes the path, merges slashes and resolves dot segments, as nginx does before it looks for a location.
pub fn normalise(raw: &str) -> Result<String, BadPath> {
    if !raw.starts_with('/') {
        return Err(BadPath::Relative);
    }

    let decoded = percent_decode_str(raw).decode_utf8_lossy();
    if decoded.contains('\0') {
        return Err(BadPath::Nul);
    }

    let mut segments: Vec<&str> = Vec::new();
    let mut is_directory = false;
    for segment in decoded.split('/') {
        is_directory = matches!(segment, "" | "." | "..");
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop().ok_or(BadPath::OutsideRoot)?;
            }
            name => segments.push(name),
        }
    }

    let mut path = String::with_capacity(decoded.len());
    for segment in segments {
        path.push('/');
        path.push_str(segment);
    }
    if is_directory {
        path.push('/');
    }

    Ok(path)
}

/// Whether some backend could take a segment of a raw path for `.` or `..`. WHATWG's URL parser also splits
/// at backslashes, and servlet containers ignore the parameters after a semicolon.
pub(crate) fn has_dot_segment(raw: &str) -> bool {
    let decoded = percent_decode_str(raw).decode_utf8_lossy();
    decoded.split(['/', '\\']).any(|segment| {
        let name = segment.split_once(';').map_or(segment, |(name, _)| name);
        matches!(name, "." | "..")
    })
}

/// Escapes a normalised path for a request line.
pub(crate) fn escape(path: &str) -> String {
    utf8_percent_encode(path, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dot_segments_are_found_in_any_spelling() {
        for path in [
            "/a/..",
            "/./a",
            "/a/%2e%2E/b",
            "/a%2f..%2fb",
            "/a/..;x/b",
            "/a/..\\b",
        ] {
            assert!(has_dot_segment(path), "{path}");
        }
        for path in ["/", "/a..b", "/.well-known/a", "/a/...", "/a;.."] {
            assert!(!has_dot_segment(path), "{path}");
        }
    }

    #[test]
    fn paths_are_normalised_as_by_nginx() {
        for (raw, expected) in [
            ("/", "/"),
            ("/a/b", "/a/b"),
            ("/a//b/", "/a/b/"),
            ("/a/./b/../c", "/a/c"),
            ("/a/..", "/"),
            ("/a/.", "/a/"),
            ("/%61%2Fb", "/a/b"),
            ("/public/..%2fadmin", "/admin"),
            ("/a%20b", "/a b"),
        ] {
            assert_eq!(normalise(raw).as_deref(), Ok(expected), "{raw}");
        }

        assert_eq!(normalise("/a/../../b"), Err(BadPath::OutsideRoot));
        assert_eq!(normalise("/a/%2e%2e/%2E./b"), Err(BadPath::OutsideRoot));
        assert_eq!(normalise("/a%00"), Err(BadPath::Nul));
        assert_eq!(normalise("a"), Err(BadPath::Relative));
    }
}

//! Path normalisation and matching.

use std::collections::BTreeSet;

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

/// How to treat `..` at the root directory.
#[derive(Clone, Copy, PartialEq)]
enum AboveRoot {
    Reject,
    Ignore,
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
    if is_normal(raw) {
        return Ok(raw.to_string());
    }
    resolve(raw, AboveRoot::Reject)
}

/// Whether a path obviously has nothing to decode, resolve or reject, like most.
fn is_normal(raw: &str) -> bool {
    let mut pairs = raw.as_bytes().windows(2);
    raw.starts_with('/') && !pairs.any(|pair| matches!(pair, [b'/', b'/' | b'.'] | [_, b'%' | 0]))
}

fn resolve(raw: &str, above_root: AboveRoot) -> Result<String, BadPath> {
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
                let parent = segments.pop();
                if parent.is_none() && above_root == AboveRoot::Reject {
                    return Err(BadPath::OutsideRoot);
                }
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
    decoded
        .split(['/', '\\'])
        .any(|segment| matches!(without_parameters(segment), "." | ".."))
}

/// The normalised paths that backends may take a raw path for, if it has a semicolon, a backslash or a final
/// newline.
///
/// Servlet containers drop the parameters of each segment, some routers stop at the first semicolon, and
/// WHATWG's URL parser splits at backslashes. Each of them may run before or after percent-decoding.
pub(crate) fn interpretations(raw: &str) -> BTreeSet<String> {
    if !raw.bytes().any(|byte| matches!(byte, b';' | b'\\' | b'%')) {
        return BTreeSet::new();
    }
    let decoded = percent_decode_str(raw).decode_utf8_lossy();
    if !decoded.contains([';', '\\']) && !decoded.ends_with('\n') {
        return BTreeSet::new();
    }

    // `resolve` decodes, and must not do so twice.
    let decoded = decoded.replace('%', "%25");
    let mut variants = BTreeSet::new();
    // In PCRE and Python, `$` also matches before a final newline.
    variants.extend(decoded.strip_suffix('\n').map(str::to_string));
    for path in [raw, &decoded] {
        for path in [path, &path.replace('\\', "/")] {
            let segments: Vec<&str> = path.split('/').map(without_parameters).collect();
            variants.insert(segments.join("/"));
            variants.insert(without_parameters(path).to_string());
            variants.insert(path.to_string());
        }
    }

    variants
        .iter()
        .filter_map(|path| resolve(path, AboveRoot::Ignore).ok())
        .collect()
}

fn without_parameters(text: &str) -> &str {
    text.split_once(';').map_or(text, |(name, _)| name)
}

/// Escapes a normalised path for a request line.
pub(crate) fn escape(path: &str) -> String {
    utf8_percent_encode(path, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortcut_for_normal_paths_changes_no_result() {
        let mut paths = vec![String::new()];
        for _ in 0..5 {
            paths = paths
                .iter()
                .flat_map(|path| ["/", ".", "é", "%2e", "\0"].map(|part| format!("{path}{part}")))
                .collect();
            for path in &paths {
                assert_eq!(normalise(path), resolve(path, AboveRoot::Reject), "{path:?}");
            }
        }
    }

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
    fn parameters_and_backslashes_have_several_interpretations() {
        for raw in [
            "/a/b;x",
            "/a;x/b",
            "/a%3Bx/b",
            "/;x/a/b",
            "/;%2fx/a/b",
            "/a/b;x/c",
            "/a\\b",
            "/a;x%5cb",
            "/c/..;/a/b",
            "/..\\a/b",
        ] {
            assert!(interpretations(raw).contains("/a/b"), "{raw}");
        }

        assert!(!interpretations("/%2561;x").contains("/a"));
        assert!(interpretations("/a%20b/c").is_empty());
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

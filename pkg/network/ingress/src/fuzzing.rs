//! Entry points for the fuzzer in `fuzz/`, which the tests run over `fuzz/seeds`.
#![allow(clippy::expect_used, reason = "panics are findings")]

pub use crate::dataplane::fuzzing::{request, response};

use crate::routing::path::{escape, normalise};

/// Checks that a normalised path has a single form, so that no rule can be bypassed with another spelling.
pub fn path(data: &[u8]) {
    let Ok(raw) = std::str::from_utf8(data) else {
        return;
    };
    let Ok(path) = normalise(raw) else { return };
    assert!(path.starts_with('/') && !path.contains('\0'), "{path:?}");
    let inner = path.strip_suffix('/').unwrap_or(&path);
    let segments = inner.split('/').skip(1);
    assert!(
        segments
            .into_iter()
            .all(|segment| !["", ".", ".."].contains(&segment)),
        "{path:?}"
    );
    let escaped = escape(&path);
    assert_eq!(normalise(&escaped).as_ref(), Ok(&path));
    escaped.parse::<http::Uri>().expect("a valid URI");
}

#[cfg(test)]
mod tests {
    use super::*;

    include!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../fuzz/over_seeds.rs"
    ));

    #[test]
    fn seeds_pass() {
        for (target, run) in [
            ("ingress_request", request as fn(&[u8])),
            ("ingress_response", response),
            ("ingress_path", path),
        ] {
            over_seeds(target, run);
        }
    }
}

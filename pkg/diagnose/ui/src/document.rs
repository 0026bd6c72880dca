//! Joins the files in `page/` into one HTML document.
//!
//! If `$SVCNET_PAGE_DIR` is set, a debug build reads them from there for each request, so edits need only a
//! browser reload.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};

/// A file that is built into the binary.
struct File {
    name: &'static str,
    content: &'static str,
}

macro_rules! files {
    ($($name:literal),*) => {
        &[$(File {
            name: $name,
            content: include_str!(concat!("../page/", $name)),
        }),*]
    };
}

const HTML: &[File] = files!("index.html");
const STYLES: &[File] = files!("base.css", "map.css", "traffic.css");
/// The scripts share one scope, and run in this order.
const SCRIPTS: &[File] = files!(
    "dom.js",
    "route.js",
    "parts.js",
    "cluster.js",
    "scope.js",
    "responses.js",
    "problems.js",
    "map.js",
    "legend.js",
    "traffic.js",
    "tables.js",
    "policies.js",
    "why.js",
    "main.js"
);

pub(crate) struct Document {
    pub(crate) html: String,
    /// Allows the document's own script and style, requests to its server, and nothing else.
    pub(crate) content_security_policy: String,
}

impl Document {
    pub(crate) fn new() -> Self {
        let style = concatenate(STYLES);
        let script = format!("\"use strict\";\n{}", concatenate(SCRIPTS));
        Self {
            // Trusted Types without a policy: the browser refuses to turn any string into markup.
            content_security_policy: format!(
                "default-src 'self'; script-src 'sha256-{}'; style-src 'sha256-{}'; img-src data:; \
                 base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for \
                 'script'; trusted-types 'none'",
                hash(&script),
                hash(&style)
            ),
            html: concatenate(HTML)
                .replace("<style></style>", &format!("<style>{style}</style>"))
                .replace("<script></script>", &format!("<script>{script}</script>")),
        }
    }
}

fn hash(text: &str) -> String {
    STANDARD.encode(Sha256::digest(text))
}

fn concatenate(files: &[File]) -> String {
    let mut text = String::new();
    for file in files {
        text += read_override(file.name).as_deref().unwrap_or(file.content);
    }

    // Browsers remove carriage returns before they compute the hash.
    text.replace('\r', "")
}

/// Reads a file from `$SVCNET_PAGE_DIR`, in a debug build.
fn read_override(name: &str) -> Option<String> {
    if !cfg!(debug_assertions) {
        return None;
    }

    let dir = std::env::var_os("SVCNET_PAGE_DIR")?;
    std::fs::read_to_string(Path::new(&dir).join(name)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_document_is_small_and_complete() {
        let html = Document::new().html;
        assert!(html.len() < 110_000, "{} bytes", html.len());
        assert_eq!(html.matches("</script>").count(), 1);

        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("page");
        for entry in std::fs::read_dir(dir).unwrap() {
            let name = entry.unwrap().file_name();
            let mut files = HTML.iter().chain(STYLES).chain(SCRIPTS);
            assert!(files.any(|file| name == file.name), "{name:?} is not listed");
        }
    }
}

//! Files that only their owner may read.

use std::path::Path;

use anyhow::Context as _;
use svcnet_files::PRIVATE;

/// Replaces a private file. Creates missing directories.
pub(crate) fn write_private(path: &Path, text: &str) -> anyhow::Result<()> {
    svcnet_files::replace(path, text.as_bytes(), PRIVATE).with_context(|| error_context(path))
}

/// The text of a file, or `None` if it does not exist.
pub(crate) fn read(path: &Path) -> anyhow::Result<Option<String>> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some).with_context(|| error_context(path)),
    }
}

fn error_context(path: &Path) -> String {
    format!("cannot use {}", path.display())
}

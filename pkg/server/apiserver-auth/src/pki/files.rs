//! Files that only their owner may read.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Context as _;
use svcnet_files::PRIVATE;

/// Replaces a private file. Creates missing directories.
pub(crate) fn write_private(path: &Path, text: &str) -> anyhow::Result<()> {
    svcnet_files::replace(path, text.as_bytes(), PRIVATE).with_context(|| error_context(path))
}

/// Like [`write_private`], unless the file is private and has this text already.
pub(crate) fn update_private(path: &Path, text: &str) -> anyhow::Result<()> {
    let is_private = path
        .metadata()
        .is_ok_and(|file| file.permissions().mode() & 0o777 == PRIVATE);
    if is_private && std::fs::read(path).is_ok_and(|stored| stored == text.as_bytes()) {
        return Ok(());
    }
    write_private(path, text)
}

/// The text of a file without a byte-order mark, or `None` if it does not exist.
pub(crate) fn read(path: &Path) -> anyhow::Result<Option<String>> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        text => text
            .map(|text| Some(text.trim_start_matches('\u{feff}').to_string()))
            .with_context(|| error_context(path)),
    }
}

fn error_context(path: &Path) -> String {
    format!("cannot use {}", path.display())
}

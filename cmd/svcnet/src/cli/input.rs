//! The input of `-f`: a file, or standard input for `-`.

use std::io::{self, Read as _};
use std::path::Path;

use anyhow::{Context as _, ensure};

pub(super) const STDIN: &str = "-";

/// The name of the input in errors.
pub(super) fn name(path: &Path) -> String {
    match path.to_str() {
        Some(STDIN) => "standard input".to_string(),
        _ => path.display().to_string(),
    }
}

pub(super) fn read(path: &Path) -> anyhow::Result<String> {
    read_text(path).with_context(|| format!("read {}", name(path)))
}

/// Reads a manifest. An empty one usually means that the program that should have written it has failed.
pub(super) fn read_manifest(path: &Path) -> anyhow::Result<String> {
    let text = read(path)?;
    let has_content = text
        .lines()
        .map(|line| line.trim_start_matches("---").trim())
        .any(|line| !line.is_empty() && !line.starts_with('#'));
    ensure!(
        has_content,
        "{} contains no objects: check the file, or the command that wrote it",
        name(path)
    );
    Ok(text)
}

fn read_text(path: &Path) -> io::Result<String> {
    if path != Path::new(STDIN) {
        return svcnet_text::read(path);
    }

    let mut bytes = Vec::new();
    io::stdin().lock().read_to_end(&mut bytes)?;
    svcnet_text::decode(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

//! Lists the archives in the images folder.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use super::plan::{Fingerprint, Folder};

/// The suffixes of unfinished downloads and of files that accompany an archive.
const IGNORED_SUFFIXES: [&str; 8] = [".tmp", ".part", ".partial", "~", ".sha256", ".sig", ".asc", ".md"];
/// A file that was modified within this time is probably still being copied.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

/// Lists the archives, skipping subfolders and hidden files. A missing folder counts as empty.
pub(super) fn scan(dir: &Path) -> io::Result<Folder> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Folder::new()),
        entries => entries?,
    };

    let mut folder = Folder::new();
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || IGNORED_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)) {
            continue;
        }

        // A dangling link is listed, so that it is reported and its images stay pinned.
        let Ok(file) = fs::metadata(entry.path()).or_else(|_| entry.metadata()) else {
            continue;
        };
        if file.is_file() || file.is_symlink() {
            let fingerprint = Fingerprint {
                size: file.len(),
                changed: (file.ctime(), file.ctime_nsec()),
            };
            folder.insert(name, fingerprint);
        }
    }

    Ok(folder)
}

/// Counts the files in `dir` that the agent imports.
pub fn count_archives(dir: &Path) -> io::Result<usize> {
    Ok(scan(dir)?.len())
}

pub(super) fn is_being_written(path: &Path) -> bool {
    let Ok(modified) = fs::metadata(path).and_then(|file| file.modified()) else {
        return false;
    };
    modified.elapsed().is_ok_and(|age| age < QUIET_PERIOD)
}

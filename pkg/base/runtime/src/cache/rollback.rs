//! Detects a rollback: an earlier release has run since this one, and has updated only the files that it
//! knows.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use super::Layout;

/// The release that wrote a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Writer {
    Earlier,
    /// Its journals start with the line `#COUNT`.
    Current,
}

impl Writer {
    /// `None` for other files, and for a journal that is unreadable or damaged.
    pub(super) fn of(path: &Path) -> Option<Self> {
        if path.extension()? != "journal" {
            return None;
        }

        let mut start = Vec::new();
        File::open(path).ok()?.take(1).read_to_end(&mut start).ok()?;
        match start.first() {
            Some(b'#') => Some(Self::Current),
            Some(b'+' | b'-') | None => Some(Self::Earlier),
            Some(_) => None,
        }
    }
}

pub(super) fn has_earlier_journal(layout: &Layout) -> bool {
    layout
        .files()
        .iter()
        .any(|path| Writer::of(path) == Some(Writer::Earlier))
}

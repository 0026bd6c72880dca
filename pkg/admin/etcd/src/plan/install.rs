//! The steps that move a committed cluster into place. Each is atomic, and the files alone determine the next
//! one.

use crate::directory::EmbeddedStore;

/// The entries that a new cluster replaces.
pub(crate) const ENTRIES: [&str; 2] = ["tls", "data"];

#[derive(Debug, Clone, Copy)]
pub(crate) struct Files {
    /// Which of the [`ENTRIES`] exist in the staging directory.
    pub(crate) staged: [bool; 2],
    /// Which of them exist in their final place.
    pub(crate) installed: [bool; 2],
    pub(crate) has_staged_snapshot: bool,
    pub(crate) store: EmbeddedStore,
    /// Whether this installation has moved the embedded store.
    pub(crate) has_moved_store: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    MoveAside(&'static str),
    Install(&'static str),
    KeepSnapshot,
    MoveStore,
    MarkStore,
}

pub(crate) fn next_step(files: &Files) -> Option<Step> {
    for (index, entry) in ENTRIES.into_iter().enumerate() {
        match (files.staged[index], files.installed[index]) {
            (true, true) => return Some(Step::MoveAside(entry)),
            (true, false) => return Some(Step::Install(entry)),
            (false, _) => {}
        }
    }

    if files.has_staged_snapshot {
        return Some(Step::KeepSnapshot);
    }

    match (files.store, files.has_moved_store) {
        (EmbeddedStore::Present, false) => Some(Step::MoveStore),
        (EmbeddedStore::Absent, true) => Some(Step::MarkStore),
        _ => None,
    }
}

//! Warnings and audit annotations of admission, which the handler reads after the write has succeeded or
//! failed.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Clones share their content.
#[derive(Debug, Clone, Default)]
pub(crate) struct AdmissionNotes(Arc<Mutex<Content>>);

#[derive(Debug, Default)]
struct Content {
    warnings: Vec<String>,
    annotations: Vec<(String, String)>,
}

impl AdmissionNotes {
    /// Replaces the notes of an earlier attempt of the same write.
    pub(super) fn set(&self, warnings: Vec<String>, annotations: Vec<(String, String)>) {
        *self.content() = Content {
            warnings,
            annotations,
        };
    }

    pub(crate) fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut self.content().warnings)
    }

    pub(crate) fn take_annotations(&self) -> Vec<(String, String)> {
        std::mem::take(&mut self.content().annotations)
    }

    fn content(&self) -> MutexGuard<'_, Content> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

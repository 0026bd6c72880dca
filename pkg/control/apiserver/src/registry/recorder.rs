//! Warnings and audit annotations of admission, which the handler reads after the write has succeeded or
//! failed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use svcnet_sync::Mutex;

/// Clones share their content.
#[derive(Debug, Clone, Default)]
pub(crate) struct AdmissionRecorder {
    content: Arc<Mutex<Content>>,
}

#[derive(Debug, Default)]
struct Content {
    warnings: Vec<String>,
    annotations: Vec<(String, String)>,
    webhook_duration: Duration,
}

impl AdmissionRecorder {
    /// Adds a warning, unless an earlier attempt of the same write has added it.
    pub(crate) fn warn(&self, warning: String) {
        let warnings = &mut self.content.lock().warnings;
        if !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    /// Adds an audit annotation, or replaces that of an earlier attempt of the same write.
    pub(crate) fn annotate(&self, key: String, value: String) {
        let annotations = &mut self.content.lock().annotations;
        annotations.retain(|(known, _)| *known != key);
        annotations.push((key, value));
    }

    /// Adds warnings and audit annotations.
    pub(super) fn extend(&self, warnings: Vec<String>, annotations: Vec<(String, String)>) {
        for warning in warnings {
            self.warn(warning);
        }
        for (key, value) in annotations {
            self.annotate(key, value);
        }
    }

    pub(crate) fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut self.content.lock().warnings)
    }

    pub(crate) fn take_annotations(&self) -> Vec<(String, String)> {
        std::mem::take(&mut self.content.lock().annotations)
    }

    /// Records a wait for webhooks, which the server's latency objective excludes.
    pub(super) fn record_webhook_wait(&self, since: Instant) {
        self.content.lock().webhook_duration += since.elapsed();
    }

    pub(crate) fn webhook_duration(&self) -> Duration {
        self.content.lock().webhook_duration
    }
}

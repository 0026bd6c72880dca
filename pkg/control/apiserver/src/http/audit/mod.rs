//! The audit log: changes and refusals, one JSON line each.
//!
//! Lines are audit.k8s.io/v1 Events at level Metadata, as kube-apiserver writes them: user, source, verb,
//! object and outcome, never the object's content. Successful reads are not logged, nor successful writes to
//! kinds that are kept in memory only: heartbeats must not cost disk writes.
//!
//! A full queue delays requests instead of dropping lines. A line is written even if the client has
//! disconnected.

mod file;
mod trail;

use std::path::Path;

use anyhow::Context as _;
use tokio::sync::{mpsc, oneshot};

pub(super) use trail::{AUDIT_ID, request_id};
pub(crate) use trail::{AuditLevel, AuditTrail, ObjectRef};

use crate::config::AuditConfig;

/// Lines queued for the disk. A full queue delays requests.
const QUEUE_MAX: usize = 4096;
/// No further line is added to a batch of this size.
const BATCH_BYTES: usize = 1 << 20;

#[derive(Debug, Clone)]
pub(crate) struct Audit {
    requests: mpsc::Sender<Request>,
}

#[derive(Debug)]
enum Request {
    Line(String),
    Close(oneshot::Sender<()>),
}

impl Audit {
    /// Opens the file and starts the thread that writes it.
    pub(crate) fn open(config: AuditConfig) -> anyhow::Result<Self> {
        let path = config.path.clone();
        let log = file::LogFile::open(config).with_context(|| unwritable(&path))?;

        let (requests, queue) = mpsc::channel(QUEUE_MAX);
        std::thread::Builder::new()
            .name("audit".to_string())
            .spawn(move || write_all(log, queue))
            .with_context(|| unwritable(&path))?;
        Ok(Self { requests })
    }

    /// Queues a line.
    pub(crate) async fn record(&self, line: String) {
        _ = self.requests.send(Request::Line(line)).await;
    }

    /// Returns once all queued lines are written, and stops the thread.
    pub(crate) async fn close(&self) {
        let (done, written) = oneshot::channel();
        if self.requests.send(Request::Close(done)).await.is_ok() {
            _ = written.await;
        }
    }
}

fn unwritable(path: &Path) -> String {
    format!("cannot write the audit log {} (--audit-log-path)", path.display())
}

/// Writes queued lines in batches.
fn write_all(mut log: file::LogFile, mut queue: mpsc::Receiver<Request>) {
    let mut text = String::new();
    let mut flushed = Vec::new();

    while let Some(first) = queue.blocking_recv() {
        let mut next = Some(first);
        while let Some(request) = next {
            match request {
                Request::Line(line) => {
                    text.push_str(&line);
                    text.push('\n');
                }
                Request::Close(done) => {
                    queue.close();
                    flushed.push(done);
                }
            }
            next = if text.len() < BATCH_BYTES {
                queue.try_recv().ok()
            } else {
                None
            };
        }

        log.append(&text);
        text.clear();
    }

    for done in flushed {
        _ = done.send(());
    }
}

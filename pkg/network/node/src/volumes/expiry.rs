//! Purges the entries of the trash that are too old, or whose space is needed. It needs no API.
//!
//! An age is the number of ticks that an agent has counted, so neither the wall clock nor a suspended or
//! powered-off host adds to it.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::task::spawn_blocking;
use svcnet_runtime::{reason, ticks};

use super::host::Host;
use super::parent::{Parent, is_present};
use super::record::Record;
use super::space;
use super::trash::{Entry, Trash};

/// The kubelet checks its thresholds every ten seconds.
const TICK: Duration = Duration::from_secs(5);
/// Each update of the ages is a synced write.
const AGEING_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// The inputs of one pass over all parents.
pub(super) struct Pass<'a> {
    pub(super) data_dir: &'a Path,
    pub(super) retention: Duration,
    /// The time to add to the ages.
    pub(super) elapsed: Duration,
    pub(super) is_short: &'a dyn Fn(&Path) -> io::Result<bool>,
    pub(super) must_stop: &'a dyn Fn() -> bool,
}

#[derive(Default)]
pub(super) struct Outcome {
    /// The parents that had entries.
    pub(super) occupied: Vec<Parent>,
    pub(super) errors: Vec<anyhow::Error>,
}

pub(super) async fn run(host: &Host) {
    let ageing_interval = (host.retention / 10).min(AGEING_INTERVAL_MAX);
    let mut failures = Backoff::default();
    let mut interval = ticks::after_each(TICK);
    let mut elapsed = Duration::ZERO;
    loop {
        let added = if elapsed >= ageing_interval {
            std::mem::take(&mut elapsed)
        } else {
            Duration::ZERO
        };
        let own = host.clone();
        let outcome = spawn_blocking(move || run_pass(&own, added))
            .await
            .unwrap_or_default();
        if outcome.errors.is_empty() && failures.reset() {
            tracing::info!("the trash of volumes can be purged again");
        }
        for error in &outcome.errors {
            failures.failed("cannot purge the trash of volumes, retrying", &reason(&**error));
        }

        if outcome.occupied.is_empty() {
            host.trash_changed.notified().await;
            continue;
        }

        loop {
            tokio::select! {
                _ = interval.tick() => elapsed += TICK,
                () = host.trash_changed.notified() => break,
            }
            if elapsed >= ageing_interval || is_any_short(host, &outcome.occupied).await {
                break;
            }
        }
    }
}

fn run_pass(host: &Host, elapsed: Duration) -> Outcome {
    let pass = Pass {
        data_dir: &host.context.data_dir,
        retention: host.retention,
        elapsed,
        is_short: &|dir| is_short(host, dir),
        must_stop: &|| host.context.shutdown.is_cancelled(),
    };
    pass.run()
}

fn is_short(host: &Host, dir: &Path) -> io::Result<bool> {
    let data_dir = &host.context.data_dir;
    space::is_short(dir, data_dir, (host.kubelet_configuration)(data_dir).as_ref())
}

async fn is_any_short(host: &Host, parents: &[Parent]) -> bool {
    let host = host.clone();
    let parents = parents.to_vec();
    spawn_blocking(move || {
        parents
            .iter()
            .any(|parent| is_short(&host, &parent.dir).unwrap_or(false))
    })
    .await
    .unwrap_or(false)
}

impl Pass<'_> {
    pub(super) fn run(&self) -> Outcome {
        let mut outcome = Outcome::default();
        // An unreadable record is reported by the check of the volumes.
        let record = Record::read(self.data_dir).unwrap_or_default();

        let mut entries = Vec::new();
        for path in record.used_parents() {
            let parent = Parent::new(self.data_dir, path);
            match self.read(&parent, &record, &mut outcome) {
                Ok(found) => entries.extend(found.into_iter().map(|entry| (parent.clone(), entry))),
                Err(error) => outcome.fail(&parent, error),
            }
        }

        // Several parents can share a disk. What is partly deleted goes before anything whole.
        entries.sort_by_key(|(_, entry)| (!entry.is_purging, entry.number));
        for (parent, entry) in entries {
            if (self.must_stop)() {
                break;
            }
            let purged = self.purge_if_due(&parent, &entry, &record);
            outcome
                .errors
                .extend(purged.with_context(|| format!("purge {}", entry.id)).err());
        }
        outcome
    }

    fn read(&self, parent: &Parent, record: &Record, outcome: &mut Outcome) -> io::Result<Vec<Entry>> {
        let trash = Trash::of(parent)?;
        if trash.entries()?.is_empty() || parent.absence(record)?.is_some() {
            return Ok(Vec::new());
        }

        outcome.occupied.push(parent.clone());
        // A full disk must still be purged.
        if !self.elapsed.is_zero()
            && let Err(error) = trash.advance(self.elapsed.as_secs(), |entry| record.owns(&entry.description))
        {
            outcome.fail(parent, error);
        }

        // A volume that is just arriving has no data here yet, like one whose removal has begun.
        let _lock = parent.lock()?;
        trash.entries()
    }

    fn purge_if_due(&self, parent: &Parent, entry: &Entry, record: &Record) -> io::Result<()> {
        let trash = Trash::of(parent)?;
        let reason = if entry.is_purging {
            // Over NFS, the lock of a directory does not exclude other hosts, so their data may be arriving.
            if !record.owns(&entry.description) && !is_present(&trash.purging_data(&entry.id))? {
                return Ok(());
            }
            "its removal had begun"
        } else if record.owns(&entry.description) && entry.age_seconds >= self.retention.as_secs() {
            "--volume-trash-retention has passed"
        } else if self.needs_space(parent)? {
            "its disk is nearly full"
        } else {
            return Ok(());
        };

        trash.purge(&entry.id, self.must_stop)?.complete()?;
        tracing::info!(
            volume = entry.id,
            claim = entry.description.claim,
            reason,
            "purged a deleted volume"
        );
        Ok(())
    }

    fn needs_space(&self, parent: &Parent) -> io::Result<bool> {
        if !(self.is_short)(&parent.dir)? {
            return Ok(false);
        }

        // btrfs and XFS report the space of the previous entry only after a sync.
        _ = rustix::fs::syncfs(File::open(&parent.dir)?);
        (self.is_short)(&parent.dir)
    }
}

impl Outcome {
    fn fail(&mut self, parent: &Parent, error: io::Error) {
        self.errors
            .push(anyhow::Error::new(error).context(parent.dir.display().to_string()));
    }
}

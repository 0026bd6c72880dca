//! Writes snapshots on a schedule, and deletes the oldest ones.
//!
//! The files are named `scheduled-NODE-TIME.snapshot`. A snapshot is due if the schedule has fired since the
//! newest one, so a run that was missed is made up at the next start.

mod directory;
mod files;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs::{self, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Write as _};
use std::num::NonZeroUsize;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bytes::{Buf as _, Bytes};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use svcnet_model::types::CronSchedule;
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::feature::{Feature, Problem, ProblemId};
use svcnet_runtime::{Context, task};

use self::directory::Absent;
pub use self::files::scheduled_snapshots;
use self::files::{Files, Origin, Saved};
use crate::{new_file, space};

/// The schedule is checked at least this often, because timers do not follow steps of the wall clock.
const SLEEP_MAX: Duration = Duration::from_secs(600);
const RETRY_DELAY_MIN: Duration = Duration::from_secs(2);
/// How often a missing directory is looked for.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A run that takes longer is reported: a network share may block forever.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How many clusters with the same node name can publish a snapshot in one second.
const NAME_ATTEMPTS: u64 = 10;
const LAST_SUCCESS: &str = "svcnet_snapshot_last_success_timestamp_seconds";
const FAILURES: &str = "svcnet_snapshot_failures_total";

/// `--snapshot-schedule`: a schedule as in a CronJob, or `off`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule(Option<CronSchedule>);

/// Takes a snapshot of the store, as parts of a file.
pub type Source = Box<dyn Fn() -> anyhow::Result<Vec<Bytes>> + Send + Sync>;

/// The role that writes the snapshots.
pub struct ScheduledSnapshots {
    context: Context,
    job: Arc<Job>,
}

struct Job {
    schedule: CronSchedule,
    zone: TimeZone,
    directory: PathBuf,
    data_dir: PathBuf,
    node: String,
    /// The UID of the Namespace `kube-system`.
    cluster: OnceLock<String>,
    retention: NonZeroUsize,
    source: Source,
}

/// Reads the parts of a snapshot without copying them into one buffer.
struct ChunkReader {
    current: Bytes,
    rest: std::vec::IntoIter<Bytes>,
}

impl FromStr for Schedule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if text.is_empty() || text == "off" {
            return Ok(Self(None));
        }

        let hint = "use a schedule such as \"0 */12 * * *\", or off";
        let schedule: CronSchedule = text
            .parse()
            .map_err(|error| format!("{text:?}: {error}; {hint}"))?;
        if schedule.next(Timestamp::UNIX_EPOCH, &TimeZone::UTC).is_none() {
            return Err(format!("{text:?} matches no date; {hint}"));
        }

        Ok(Self(Some(schedule)))
    }
}

impl Schedule {
    /// Must be called before a server starts. At the first start after an upgrade or a restore, it records
    /// that the snapshot directory is not new, so that the server waits for it if its disk is missing.
    pub fn expect_directory(&self, directory: &Path, data_dir: &Path) -> io::Result<()> {
        if self.0.is_some() && directory::is_inherited(data_dir)? {
            directory::record_use(directory, data_dir)?;
        }
        Ok(())
    }
}

impl ScheduledSnapshots {
    /// Returns `None` if the schedule is off.
    pub fn new(
        schedule: &Schedule,
        directory: PathBuf,
        retention: NonZeroUsize,
        source: Source,
        context: &Context,
    ) -> Option<Self> {
        let schedule = schedule.0.clone()?;

        let job = Job {
            schedule,
            zone: TimeZone::try_system().unwrap_or(TimeZone::UTC),
            directory,
            data_dir: context.data_dir.clone(),
            node: context.node_name.clone(),
            cluster: OnceLock::new(),
            retention,
            source,
        };
        Some(Self {
            context: context.clone(),
            job: Arc::new(job),
        })
    }

    pub async fn run(self) -> Result<(), Infallible> {
        self.context
            .shutdown
            .run_until_cancelled(self.run_schedule())
            .await;
        Ok(())
    }

    async fn run_schedule(&self) {
        metrics::gauge!(LAST_SUCCESS).set(0.0);
        metrics::counter!(FAILURES).increment(0);
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, SLEEP_MAX);
        let mut last = None;

        loop {
            let (newest, result) = self.run_job(last).await;
            last = newest;

            let failure = result.err();
            let delay = if let Some(error) = &failure {
                metrics::counter!(FAILURES).increment(1);
                let reason = format!("{error:#}; {}", self.remedy(error));
                let delay = backoff.failed("the scheduled snapshot failed", &reason);
                if error.is::<Absent>() {
                    POLL_INTERVAL
                } else {
                    delay
                }
            } else {
                if backoff.reset() {
                    tracing::info!("scheduled snapshots work again");
                }
                self.job.time_to_next(last, Timestamp::now())
            };

            self.report(last, failure);
            tokio::time::sleep(delay.min(SLEEP_MAX)).await;
        }
    }

    async fn run_job(&self, last: Option<Timestamp>) -> (Option<Timestamp>, anyhow::Result<()>) {
        let job = self.job.clone();
        let mut running = task::spawn_blocking(move || {
            let mut newest = last;
            let result = job.run(&mut newest, Timestamp::now());
            (newest, result)
        });

        let outcome = if let Ok(outcome) = tokio::time::timeout(STALL_TIMEOUT, &mut running).await {
            outcome
        } else {
            let error = anyhow!("the disk of {} does not respond", self.job.directory.display());
            self.report(last, Some(error));
            running.await
        };
        outcome.unwrap_or_else(|panic| (last, Err(panic.into())))
    }

    fn remedy(&self, error: &anyhow::Error) -> String {
        if error.is::<Absent>() {
            return format!(
                "mount its disk, or continue without the earlier snapshots: `svcnet start-empty {}`",
                self.job.directory.display()
            );
        }
        "free space or repair the directory, or set --snapshot-dir; svcnet keeps retrying".to_string()
    }

    fn report(&self, last: Option<Timestamp>, failure: Option<anyhow::Error>) {
        let node = &self.context.node_name;
        let mut feature = Feature::default();
        if let Some(time) = last {
            metrics::gauge!(LAST_SUCCESS).set(time.as_second() as f64);
            let directory = self.job.directory.display();
            let state = format!("Snapshots on {node}: the latest in {directory} is from {time}");
            feature.states.push(state);
        }

        if let Some(error) = failure {
            let cause = format!("{node}: the scheduled snapshot failed: {error:#}");
            let remedy = self.remedy(&error);
            let problem = Problem::new(ProblemId::SnapshotFailed, ("Node", node), cause, &remedy);
            feature.problems.push(problem);
        }

        feature.report(&self.context.health, "snapshots");
    }
}

impl Job {
    /// Writes a snapshot if one is due. `last` is the time of the newest one that this process knows, whose
    /// file the user may have moved. Blocks.
    fn run(&self, last: &mut Option<Timestamp>, now: Timestamp) -> anyhow::Result<()> {
        let files = Files {
            directory: &self.directory,
            node: &self.node,
            cluster: self.cluster()?,
        };
        // The directory that appears may be an empty one, which needs a snapshot at once.
        directory::prepare(&files, &self.data_dir).inspect_err(|_| *last = None)?;

        if last.is_none_or(|last| last > now) {
            *last = self
                .list(&files)?
                .iter()
                .map(|saved| saved.time)
                .rfind(|time| *time <= now);
        }
        if self.time_to_next(*last, now).is_zero() {
            self.write(&files, now)?;
            *last = Some(Timestamp::from_second(now.as_second())?);
        }

        for time in files::expired(&self.list(&files)?, self.retention.get(), now) {
            let path = files.path(time);
            svcnet_files::remove(&path).with_context(|| format!("delete the old {}", path.display()))?;
        }
        Ok(())
    }

    fn list(&self, files: &Files<'_>) -> anyhow::Result<BTreeSet<Saved>> {
        files
            .list()
            .with_context(|| format!("list {}", self.directory.display()))
    }

    fn cluster(&self) -> anyhow::Result<&str> {
        if let Some(cluster) = self.cluster.get() {
            return Ok(cluster);
        }

        let reader = ChunkReader {
            current: Bytes::new(),
            rest: (self.source)()?.into_iter(),
        };
        let origin =
            Origin::read(&mut BufReader::new(reader)).context("the Namespace kube-system is missing")?;
        Ok(self.cluster.get_or_init(|| origin.cluster))
    }

    fn time_to_next(&self, last: Option<Timestamp>, now: Timestamp) -> Duration {
        let Some(last) = last else {
            return Duration::ZERO;
        };

        match self.schedule.next(last, &self.zone) {
            Some(next) => now.duration_until(next).try_into().unwrap_or_default(),
            None => Duration::MAX,
        }
    }

    fn write(&self, files: &Files<'_>, now: Timestamp) -> anyhow::Result<()> {
        let draft = files.draft();
        svcnet_files::remove(&draft).with_context(|| format!("remove {}", draft.display()))?;

        let chunks = (self.source)()?;
        let bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        space::require(&self.directory, bytes)?;

        let written = write_file(&draft, &chunks).and_then(|()| publish(files, now));
        _ = fs::remove_file(&draft);
        let path = written.with_context(|| format!("write {}", files.path(now).display()))?;

        tracing::info!(file = %path.display(), bytes, "saved a snapshot");
        Ok(())
    }
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() {
            self.current = self.rest.find(|chunk| !chunk.is_empty()).unwrap_or_default();
        }
        (&mut self.current).reader().read(buffer)
    }
}

/// Renames the draft. If another cluster has taken its name, it gets that of a following second.
fn publish(files: &Files<'_>, now: Timestamp) -> io::Result<PathBuf> {
    for seconds in 0..NAME_ATTEMPTS {
        let path = files.path(now + Duration::from_secs(seconds));
        match new_file::publish(&files.draft(), &path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            published => return published.map(|()| path),
        }
    }
    Err(io::ErrorKind::AlreadyExists.into())
}

fn write_file(path: &Path, chunks: &[Bytes]) -> io::Result<()> {
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(svcnet_files::PRIVATE)
        .open(path)?;

    let mut writer = BufWriter::new(&file);
    chunks.iter().try_for_each(|chunk| writer.write_all(chunk))?;
    writer.flush()?;
    file.sync_all()
}

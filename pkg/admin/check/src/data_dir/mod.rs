//! Tells a data directory that is missing from one that is new.
//!
//! A process calls [`require_present`] before it reads the directory, and [`Claim::new`] before its first
//! write. That records the directory in [`REGISTRY_FILE`], which is not on its disk.

mod claim;
mod decide;
mod observe;

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use svcnet_files::identity::{Marker, Presence, Registry};
use svcnet_model::wellknown::DIRECTORIES_FILE;
use svcnet_runtime::Component;
use svcnet_runtime::backoff::{Backoff, retry};

pub use self::claim::Claim;
use self::decide::Absence;

/// The record of this host's data directories.
pub const REGISTRY_FILE: &str = "/etc/svcnet/directories.json";

const WAITING: &str = "waiting for the data directory";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Fails if a data directory is missing or was replaced. A new one passes. Changes nothing.
pub fn require_present(dir: &Path) -> anyhow::Result<()> {
    match absence(dir)? {
        Some(absence) => bail!(absence.explain(dir)),
        None => Ok(()),
    }
}

/// Like [`require_present`], but a lost directory passes unless its disk is known to be unmounted.
pub fn require_mounted(dir: &Path) -> anyhow::Result<()> {
    match absence(dir)?.filter(Absence::is_unmounted) {
        Some(absence) => bail!(absence.explain(dir)),
        None => Ok(()),
    }
}

/// Waits until [`require_present`] passes, and reports the reason through `component` meanwhile.
pub async fn wait(dir: &Path, component: &Component) {
    let interval = Backoff::new(POLL_INTERVAL, POLL_INTERVAL);
    retry(WAITING, component, interval, async || {
        let dir = dir.to_path_buf();
        tokio::task::spawn_blocking(move || require_present(&dir)).await?
    })
    .await;
}

/// Like [`wait`], for commands that execute another program, and so have neither a log nor signal handlers.
pub fn wait_blocking(dir: &Path) {
    let mut failures = Backoff::default();
    while let Err(reason) = require_present(dir) {
        if failures.should_log(&reason.to_string()) {
            eprintln!("svcnet: {WAITING}: {reason}");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Makes whatever is at `dir` the data directory: creates it, marks it, and records it if it is meant to last.
pub fn register(dir: &Path) -> anyhow::Result<()> {
    create(dir)?;
    mark_and_record(dir)
}

/// Removes the record of a data directory, and those of the paths from which it was moved.
pub fn forget(dir: &Path) -> anyhow::Result<()> {
    let registry = registry();
    let entries = registry.entries()?;
    let dir = std::path::absolute(dir)?;
    let Some(removed) = entries.get(&dir) else {
        return Ok(());
    };

    for (former, _) in entries.iter().filter(|(_, entry)| entry.id == removed.id) {
        // The removed directory may have been a copy of one that still exists.
        if *former != dir
            && let Presence::Missing(missing) = registry.check(former)?
            && missing.unmounted.is_none()
        {
            registry.forget(former)?;
        }
    }
    registry
        .forget(&dir)
        .with_context(|| format!("cannot write {REGISTRY_FILE}"))
}

/// Continues without the lost content of a data, volume or snapshot directory. Deletes nothing. Returns false
/// if the directory was not missing.
///
/// `snapshot_dir` has no record yet if its disk was absent at the upgrade.
pub fn start_empty(dir: &Path, data_dir: &Path, snapshot_dir: Option<&Path>) -> anyhow::Result<bool> {
    let dir = std::path::absolute(dir)?;
    let data_dir = std::path::absolute(data_dir)?;
    let recorded = registry().entries()?;
    if dir == data_dir || recorded.contains_key(&dir) || observe::former_data_dirs()?.contains(&dir) {
        return start_data_dir_empty(&dir);
    }

    // A server that was started with --data-dir has no configuration file that names it.
    let owner = std::iter::once(&data_dir).chain(recorded.keys()).find(|owner| {
        let entries = inner_registry(owner).entries();
        entries.is_ok_and(|entries| entries.contains_key(&dir))
    });
    let registry = inner_registry(owner.unwrap_or(&data_dir));
    require_present(owner.unwrap_or(&data_dir))?;

    if let Presence::Present(_) = registry.check(&dir)? {
        return Ok(false);
    }
    let is_awaited = data_dir.try_exists()? && svcnet_files::fstab::unmounted_disk(&dir)?.is_some();
    ensure!(
        owner.is_some() || snapshot_dir == Some(dir.as_path()) || is_awaited,
        "{} is not a data, volume or snapshot directory of this host: give the path that `svcnet status` \
         reports as missing, and the --data-dir and --snapshot-dir of the waiting process",
        dir.display()
    );

    create(&dir)?;
    registry
        .register(&dir, None)
        .with_context(|| format!("cannot record {}", dir.display()))?;
    Ok(true)
}

fn start_data_dir_empty(dir: &Path) -> anyhow::Result<bool> {
    if absence(dir)?.is_none() {
        return Ok(false);
    }

    create(dir)?;
    let recorded = registry().register(dir, None);
    // With a read-only /etc, the marker alone may suffice.
    if absence(dir)?.is_some() {
        recorded.with_context(|| format!("cannot record {} in {REGISTRY_FILE}", dir.display()))?;
    }
    Ok(true)
}

fn absence(dir: &Path) -> anyhow::Result<Option<Absence>> {
    let error = match observe::observe(dir) {
        Ok(observed) => return Ok(decide::decide(observed)),
        Err(error) => error,
    };

    let dir = dir.display();
    match error.kind() {
        // Waiting does not help, and the caller's first access reports these.
        ErrorKind::PermissionDenied | ErrorKind::NotADirectory | ErrorKind::InvalidFilename => Ok(None),
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof => bail!(
            "cannot identify {dir}: {error}. Check that its disk is mounted, delete the damaged file, and \
             run `svcnet start-empty {dir}`, which keeps the directory's content"
        ),
        _ => bail!("cannot identify {dir}: {error}. Check its disk"),
    }
}

fn create(dir: &Path) -> anyhow::Result<()> {
    // The path may be a link to a lost directory.
    svcnet_files::resolve(dir)
        .and_then(fs::create_dir_all)
        .with_context(|| format!("cannot create {}", dir.display()))
}

fn mark_and_record(dir: &Path) -> anyhow::Result<()> {
    Marker::ensure(dir, None).with_context(|| format!("cannot write to {}", dir.display()))?;
    let has_record = is_recorded(dir);
    if !has_record && !observe::is_permanent(dir)? {
        return Ok(());
    }

    let Err(error) = registry().register(dir, None) else {
        return Ok(());
    };
    match error.kind() {
        ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied if !has_record => Ok(()),
        _ => Err(error).with_context(|| format!("cannot record {} in {REGISTRY_FILE}", dir.display())),
    }
}

fn is_recorded(dir: &Path) -> bool {
    let entries = registry().entries().unwrap_or_default();
    std::path::absolute(dir).is_ok_and(|dir| entries.contains_key(&dir))
}

fn registry() -> Registry {
    Registry::new(REGISTRY_FILE)
}

fn inner_registry(data_dir: &Path) -> Registry {
    Registry::new(data_dir.join(DIRECTORIES_FILE))
}

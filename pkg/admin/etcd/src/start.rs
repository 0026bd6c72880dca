//! Starts a server's etcd: founds, converts or joins a cluster if necessary, and waits for etcd.

use anyhow::Context as _;
use svcnet_runtime::Component;

use crate::config::Config;
use crate::directory::{Directory, RESTORED_SNAPSHOT, unix_time};
use crate::founding::{self, Loopback, Staged};
use crate::plan::start::{self as plan, Files, Source, Start};
use crate::program::{Launch, Program};
use crate::record::{Phase, Record};
use crate::runner::Runner;
use crate::supervisor::{self, Supervisor};
use crate::{join, other_cluster, process, revisions};

/// Returns once this server's managed etcd is usable; `None` if it has none. `progress` shows what it waits
/// for.
///
/// This blocks its thread at times. It can be cancelled at any point, like the process.
pub async fn start(config: &Config, progress: &Component) -> anyhow::Result<Option<Supervisor>> {
    let directory = Directory::new(&config.data_dir);
    let files = observe(&directory)?;
    // A server without managed etcd creates no files for it.
    if files.record.is_none() && plan::decide(&files, config.mode)? == Start::Unmanaged {
        return Ok(None);
    }

    directory.require_own()?;
    let server_lock = process::lock_server(&directory)?;
    founding::recover(&directory)?;
    if directory.is_excluded() {
        // The server may have been killed before it had stopped etcd.
        process::stop_and_lock(&directory)?;
    }

    let mut runner = None;
    loop {
        let files = observe(&directory)?;
        match plan::decide(&files, config.mode)? {
            Start::Serve => break,
            Start::Unmanaged => {
                founding::abandon(&directory)?;
                return Ok(None);
            }
            Start::Found(source) => {
                progress.not_ready("creating the etcd cluster");
                found(config, &directory, source).await?;
            }
            Start::Join => {
                founding::abandon(&directory)?;
                let new_runner = Runner::new(&directory, config.etcd_path.as_deref())?;
                join::join(config, &directory, runner.insert(new_runner), progress)
                    .await
                    .context("cannot join the cluster as a server")?;
            }
            Start::ResumeJoin => {
                let record = apply_settings(config, &directory)?;
                let new_runner = Runner::new(&directory, config.etcd_path.as_deref())?;
                join::resume(config, &directory, runner.insert(new_runner), progress, record).await?;
            }
        }
    }

    other_cluster::forget(&directory)?;
    let record = apply_settings(config, &directory)?;
    let runner = match runner {
        Some(runner) => runner,
        None => Runner::new(&directory, config.etcd_path.as_deref())?,
    };

    let mut supervisor = Supervisor::new(config, directory, record, runner, server_lock)?;
    // The quorum may be missing because another member runs a cluster of its own.
    let handle = supervisor.handle();
    tokio::select! {
        usable = supervisor.wait_until_usable(progress) => usable?,
        never = handle.detect_splits() => match never {},
    }
    Ok(Some(supervisor))
}

fn observe(directory: &Directory) -> anyhow::Result<Files> {
    Ok(Files {
        record: directory.record()?,
        has_data: directory.has_data(),
        store: directory.embedded_store(),
        has_served: directory.has_served(),
    })
}

/// Brings the record and the certificates up to date with the server's settings.
fn apply_settings(config: &Config, directory: &Directory) -> anyhow::Result<Record> {
    let mut record = directory.require_record()?;
    record.identity = config.identity();
    record.api_port = config.api_port;
    record.certificate_lifetime_seconds = config.certificate_lifetime.as_secs();
    supervisor::reconfigure(directory, &record)?;

    // The lock keeps the service from starting etcd while this occupies its ports.
    if let Some(_lock) = directory.try_lock_etcd()? {
        process::check_ports(&Launch::of(&record))?;
    }
    Ok(record)
}

async fn found(config: &Config, directory: &Directory, source: Source) -> anyhow::Result<()> {
    founding::abandon(directory)?;
    let staged = match stage(config, directory, source).await {
        Ok(staged) => staged,
        Err(error) => {
            // Errors are ignored, because the next start repeats both steps.
            _ = founding::recover(directory);
            _ = founding::abandon(directory);
            return Err(error.context(match source {
                Source::EmbeddedStore => {
                    "cannot convert the embedded store, which is unchanged and stays in use without \
                     --cluster-init"
                }
                Source::Nothing | Source::Backup => "cannot create the etcd cluster",
            }));
        }
    };

    let founded = founding::commit(directory, staged)?;
    if source == Source::Nothing {
        tracing::info!("created the etcd cluster");
    } else {
        tracing::info!(
            objects = founded.objects,
            snapshot = %founded.aside.display(),
            "moved the objects to a new etcd cluster"
        );
    }
    Ok(())
}

async fn stage(config: &Config, directory: &Directory, source: Source) -> anyhow::Result<Staged> {
    let program = Program::find(config.etcd_path.as_deref())?;
    let mut record = Record::new(
        Phase::Founding,
        config.identity(),
        config.api_port,
        config.certificate_lifetime,
    );
    process::check_address(record.identity.peer().ip())?;
    process::check_ports(&Launch::of(&record))?;
    founding::check_movable(directory)?;

    match source {
        Source::Nothing => directory.save(&record)?,
        Source::EmbeddedStore => {
            directory.save(&record)?;
            let snapshot = config.data.export_embedded()?;
            founding::stage_snapshot(directory, &snapshot)?;
        }
        Source::Backup => {
            let restored = directory.require_record()?;
            // A higher generation would exclude servers that have joined since the backup, and still run.
            record.generation = restored.generation;
            record.former_members = restored.former_members;
            record.base_revision = restored.base_revision;

            let snapshot = founding::read_snapshot(&directory.data_dir().join(RESTORED_SNAPSHOT))?;
            let snapshot = revisions::advance(&snapshot, &mut record, unix_time())?;
            founding::stage_snapshot(directory, &snapshot)?;
        }
    }

    // The check runs while the private etcd starts, and needs the peer port at the member's address.
    let loopback = if record.identity.address.is_loopback() {
        Loopback::with_free_ports()?
    } else {
        Loopback::with_ports_of(&record.identity)
    };
    let ((), staged) = tokio::try_join!(
        other_cluster::check(config, directory, source),
        founding::stage(directory, &program, &*config.data, record, loopback)
    )?;
    Ok(staged)
}

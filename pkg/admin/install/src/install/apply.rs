//! Runs a plan, and rolls it back if it breaks a service that was working.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use svcnet_apiserver::admin_kubeconfig;
use svcnet_host_kubelet::host_programs;
use svcnet_programs::{Directory, Offer, SetId};

use super::desired::Desired;
use super::etcd::Goal;
use super::plan::{FileOperation, ServiceOperation};
use super::rollback::{roll_back, withdraw};
use super::{InstallRequest, PreparedInstall, api_address, checkpoint, runtime};
use crate::host::record::{self, Checkpoint, Record, SavedBinary};
use crate::host::services::{Unit, Verb};
use crate::host::{Host, disk, etcd, print_line, readiness, warn};
use crate::remove::{OWN_DIRECTORIES, is_runtime_tree, remove_own, shared_directories};
use crate::test_pod::{self, Route, TestError};

/// Why the services of a plan are not working.
enum Failure {
    Service {
        unit: Unit,
        error: anyhow::Error,
    },
    /// The services are ready, but the test pod could not be created.
    TestPodRejected(anyhow::Error),
}

pub(super) async fn apply(
    host: &Host,
    request: &InstallRequest,
    prepared: &PreparedInstall,
) -> anyhow::Result<()> {
    let PreparedInstall {
        observed,
        desired,
        plan,
        offer,
        ..
    } = prepared;
    let mut record = record(host, request, desired);

    fetch_runtime(host, offer.as_ref()).await?;
    let checkpoint = match take_checkpoint(host, prepared, &mut record) {
        Ok(checkpoint) => checkpoint,
        Err(error) => {
            discard_download(host, prepared);
            return Err(error.context("nothing was changed"));
        }
    };

    for operation in &plan.files {
        print_line(operation);
        if let Err(error) = apply_to_files(host, request, desired, operation) {
            return Err(roll_back_files(host, prepared, &mut record, &checkpoint, error).await);
        }
    }

    // The service manager does not sync the links that enable services.
    nix::unistd::sync();

    let outcome = run_services(host, request, prepared).await;

    let is_restarted = plan.services.iter().any(|operation| {
        matches!(
            operation,
            ServiceOperation::Restart(_) | ServiceOperation::Stop(_)
        )
    });
    let joins = desired.etcd.is_some_and(Goal::joins);
    if let Err(Failure::Service { unit, error }) = &outcome {
        show_logs(host, desired, *unit);

        // An interrupted run may have stopped the service, so that this one only starts it.
        let is_replaced = is_restarted || observed.was_interrupted;
        // A server that has yet to join has no working state to return to.
        if is_replaced && !joins && checkpoint::was_working(&checkpoint, *unit) {
            let failure = format!("{unit} did not become ready (its log is above): {error:#}");
            return Err(roll_back(host, &mut record, &checkpoint, &failure).await);
        }
    }

    let mut withdrawal = None;
    if joins && desired.start && outcome.is_err() {
        withdrawal = withdraw(host, desired.settings.data_dir()).await?;
    }

    for file in &plan.optional_files {
        // /usr may be read-only.
        _ = file.write();
    }

    record.checkpoint = None;
    if outcome.is_ok() {
        record.restored = None;
    }
    record.save()?;

    if desired.runtime != observed.runtime || observed.was_interrupted {
        // The shims of running pods come from the previous set.
        let keep: Vec<SetId> = desired
            .runtime
            .iter()
            .chain(&checkpoint.runtime)
            .cloned()
            .collect();
        prune(&keep);
    }

    match outcome {
        Ok(()) => Ok(()),
        Err(Failure::TestPodRejected(error)) => {
            Err(error.context("svcnet is installed and ready, but no pod has run"))
        }
        Err(Failure::Service { unit, error }) => match withdrawal {
            Some(state) => bail!("this server has not joined (its log is above): {error:#}\n{state}"),
            None => Err(error.context(format!(
                "{unit} is not ready yet (its log is above); it keeps trying"
            ))),
        },
    }
}

/// Checks the version of an etcd that is new to this cluster, now that it has been run.
fn check_etcd(prepared: &PreparedInstall) -> anyhow::Result<()> {
    let desired = &prepared.desired;
    if let Some(etcd) = &prepared.etcd
        && let Some(id) = &desired.runtime
        && etcd.is_provided
        && (desired.replaces_etcd || etcd.goal != Goal::Run)
    {
        let set = Directory::standard().set(id)?;
        etcd.check_set(&set)?;
    }
    Ok(())
}

/// The record after this installation.
pub(super) fn record(host: &Host, request: &InstallRequest, desired: &Desired) -> Record {
    let mut record = host.record.clone().unwrap_or_else(|| Record {
        role: request.role,
        paths: host.paths.clone(),
        mirror: None,
        preexisting: preexisting(host, desired),
        restored: None,
        checkpoint: None,
    });
    record.role = request.role;
    record.paths = host.paths.clone();
    record.mirror = runtime::mirror(host, request);
    record
}

fn preexisting(host: &Host, desired: &Desired) -> BTreeSet<PathBuf> {
    let mut directories = shared_directories(&host.paths, &desired.settings);
    directories.retain(|dir| disk::exists(dir));

    // If a release without a record is installed, assume that it created the following directories.
    if host.installed_role().is_some() {
        let settings = &desired.settings;
        directories.retain(|dir| {
            !settings.cni_conf_dir().starts_with(dir) && !settings.cni_bin_dir().starts_with(dir)
        });
        directories.retain(|dir| !dir.starts_with("/usr/local/share"));
        if host.init.is_installed(Unit::Kubelet) {
            directories.retain(|dir| !is_runtime_tree(dir));
        }
    }

    directories.into_iter().collect()
}

pub(super) async fn fetch_runtime(host: &Host, offer: Option<&Offer>) -> anyhow::Result<()> {
    let Some(offer) = offer else {
        return Ok(());
    };

    print_line(format_args!("fetch {offer}"));
    if let Err(error) = offer.stage(&Directory::standard()).await {
        remove_own_directories(host);
        return Err(error.context("nothing was changed"));
    }
    Ok(())
}

/// Checks the downloaded etcd, and saves the server's data and the checkpoint.
fn take_checkpoint(
    host: &Host,
    prepared: &PreparedInstall,
    record: &mut Record,
) -> anyhow::Result<Checkpoint> {
    check_etcd(prepared)?;

    if prepared.plan.snapshot
        && let Err(error) = snapshot(host)
    {
        // If the server is broken, continue without a snapshot: the upgrade may repair it.
        if prepared.observed.is_ready {
            return Err(error);
        }
        warn(format_args!("{error:#}"));
    }

    let checkpoint = checkpoint::take(host, &prepared.desired, &prepared.observed, &prepared.plan)?;
    // Without a running service, an interrupted run has nothing to restart or to return to.
    if !checkpoint.running.is_empty() && !prepared.plan.files.is_empty() {
        record.checkpoint = Some(checkpoint.clone());
    }

    record.save()?;
    Ok(checkpoint)
}

/// Saves the server's data in a file that is named after the version that wrote it.
fn snapshot(host: &Host) -> anyhow::Result<()> {
    let settings = host.settings()?;
    let installed = host.binary_at(&host.paths.binary());
    let version = installed.version()?.name.replace([' ', '/'], "-");
    let file = unused_snapshot_path(settings.data_dir(), &version)?;
    let draft = settings.data_dir().join("before-upgrade-draft.snapshot");

    disk::remove_file(&draft)?;

    let mut command = installed.command(&["store", "snapshot", "--kubeconfig"]);
    command
        .arg(admin_kubeconfig::select(
            settings.data_dir(),
            settings.admin_kubeconfig(),
        ))
        .arg(&draft);
    installed
        .output(&mut command)
        .context("cannot write a snapshot of the server's data before the upgrade")?;
    svcnet_files::rename(&draft, &file).map_err(|error| disk::write_error(error, &file))?;

    print_line(format_args!(
        "saved the data before the upgrade in {}",
        file.display()
    ));
    Ok(())
}

/// An earlier attempt may have damaged the data, so its snapshot is never replaced.
fn unused_snapshot_path(data_dir: &Path, version: &str) -> anyhow::Result<PathBuf> {
    let mut path = data_dir.join(format!("before-upgrade-{version}.snapshot"));
    let mut number = 1;
    while path
        .try_exists()
        .with_context(|| format!("read {}", data_dir.display()))?
    {
        number += 1;
        path.set_file_name(format!("before-upgrade-{version}-{number}.snapshot"));
    }
    Ok(path)
}

fn apply_to_files(
    host: &Host,
    request: &InstallRequest,
    desired: &Desired,
    operation: &FileOperation,
) -> anyhow::Result<()> {
    match operation {
        FileOperation::InstallBinary(path) => disk::replace_program(&request.binary, path),
        FileOperation::WriteSettings { file, .. } | FileOperation::WriteUnit(file) => file.write(),
        FileOperation::ActivateRuntime(set) => Directory::standard().activate(Some(set)),
        FileOperation::DeactivateRuntime => Directory::standard().activate(None),
        FileOperation::RemoveEtcdService => remove_etcd_service(host, desired.settings.data_dir()),
        FileOperation::MarkEtcdService => etcd::set_service(desired.settings.data_dir(), true),
        FileOperation::LinkKubectl(link) => {
            let program = Directory::standard()
                .program("kubectl")
                .context("the runtime has no kubectl")?;
            symlink(program, link).map_err(|error| disk::write_error(error, link))
        }
        FileOperation::ReloadUnits => host.init.reload(),
        FileOperation::Enable(unit) => host.init.enable(*unit),
    }
}

fn remove_etcd_service(host: &Host, data_dir: &Path) -> anyhow::Result<()> {
    etcd::set_service(data_dir, false)?;
    host.init.control(Verb::Stop, Unit::Etcd)?;
    host.init.disable(Unit::Etcd)?;

    disk::remove_file(&Unit::Etcd.logrotate_file())?;
    match host.init.unit_file(Unit::Etcd) {
        Some(file) => disk::remove_file(&file),
        None => Ok(()),
    }
}

async fn run_services(
    host: &Host,
    request: &InstallRequest,
    prepared: &PreparedInstall,
) -> Result<(), Failure> {
    let settings = &prepared.desired.settings;
    let data_dir = settings.data_dir();

    for &operation in &prepared.plan.services {
        let unit = operation.unit();
        let outcome = match operation {
            ServiceOperation::Start(_) => {
                print_line(format_args!("starting {unit}"));
                host.init.control(Verb::Start, unit)
            }
            ServiceOperation::Restart(_) => {
                print_line(format_args!("restarting {unit}"));
                host.init.control(Verb::Restart, unit)
            }
            ServiceOperation::Stop(_) => {
                print_line(format_args!("stopping {unit}"));
                host.init.control(Verb::Stop, unit)
            }
            ServiceOperation::StopDetachedEtcd => {
                print_line(operation);
                svcnet_etcd::stop(data_dir)
            }
            ServiceOperation::PrepareRejoin => {
                print_line(operation);
                svcnet_etcd::rejoin(data_dir, settings.text("server")).map(drop)
            }
            ServiceOperation::AwaitMembership => {
                await_membership(host, data_dir, request.ready_timeout).await
            }
            ServiceOperation::AwaitReady(_) => await_ready(host, unit, data_dir, request.ready_timeout).await,
            ServiceOperation::RunTestPod => return run_test_pod(request, &prepared.desired).await,
        };

        outcome.map_err(|error| Failure::Service { unit, error })?;
    }

    Ok(())
}

async fn await_ready(host: &Host, unit: Unit, data_dir: &Path, timeout: Duration) -> anyhow::Result<()> {
    if unit == Unit::Etcd {
        etcd::wait_until_healthy(data_dir, timeout).await?;
    } else {
        readiness::wait(host, timeout, unit == Unit::Kubelet)?;
    }

    if unit == Unit::Server
        && let Some(address) = host.settings()?.api_address()
    {
        api_address::wait(address, data_dir).await;
    }

    print_line(format_args!("{unit} is ready"));
    Ok(())
}

async fn await_membership(host: &Host, data_dir: &Path, timeout: Duration) -> anyhow::Result<()> {
    if etcd::wait_for_membership(data_dir, timeout).await? {
        print_line("this server is a member of etcd");
        return Ok(());
    }

    let seconds = timeout.as_secs();
    let failure = format!("it is not a member of etcd after {seconds} s (--ready-timeout)");
    // The server reports what it is waiting for.
    match host.own_binary().wait(Duration::ZERO, false) {
        Ok(()) => bail!(failure),
        Err(reason) => Err(reason.context(failure)),
    }
}

async fn run_test_pod(request: &InstallRequest, desired: &Desired) -> Result<(), Failure> {
    if host_programs::uses_other_runtime(desired.settings.path("cri-socket")).await {
        warn("no pod was tried, because svcnet cannot import its test image into this container runtime");
        return Ok(());
    }

    let has_proxy = !desired.settings.is_disabled("proxy");
    let route = if has_proxy {
        Route::Service
    } else {
        Route::PodAddress
    };

    match test_pod::run(&desired.settings.node_kubeconfig(), route, request.ready_timeout).await {
        Ok(()) if has_proxy => print_line("a test pod answered through a Service: this host runs containers"),
        Ok(()) => print_line("a test pod answered: this host runs containers"),
        Err(error @ TestError::Unsupported) => warn(format_args!("no pod was tried: {error}")),
        Err(error @ TestError::Rejected(_)) => return Err(Failure::TestPodRejected(error.into())),
        Err(error @ TestError::Failed(_)) => {
            return Err(Failure::Service {
                unit: Unit::Kubelet,
                error: error.into(),
            });
        }
    }

    Ok(())
}

fn show_logs(host: &Host, desired: &Desired, failed: Unit) {
    if failed == Unit::Kubelet && desired.units.contains(&Unit::Containerd) {
        host.show_log(Unit::Containerd);
    }
    if failed == Unit::Server && desired.units.contains(&Unit::Etcd) {
        host.show_log(Unit::Etcd);
    }
    host.show_log(failed);
}

/// Handles a failure before any service has been started or restarted, and returns the error for the user.
async fn roll_back_files(
    host: &Host,
    prepared: &PreparedInstall,
    record: &mut Record,
    checkpoint: &Checkpoint,
    error: anyhow::Error,
) -> anyhow::Error {
    // The interrupted run may have restarted services.
    if prepared.observed.was_interrupted {
        return roll_back(host, record, checkpoint, &format!("{error:#}")).await;
    }

    if let Err(undo_error) =
        checkpoint::restore_files(host, checkpoint).and_then(|()| restore_record(host, checkpoint))
    {
        return anyhow!("{error:#}\nThe changes could not be undone: {undo_error:#}");
    }

    discard_download(host, prepared);
    error.context("nothing was changed")
}

/// Restores the record from before this run, and removes the saved binary.
fn restore_record(host: &Host, checkpoint: &Checkpoint) -> anyhow::Result<()> {
    match &host.record {
        Some(record) => record.save()?,
        None => _ = remove_own(Path::new(record::DIRECTORY))?,
    }

    if checkpoint.binary == SavedBinary::Linked {
        disk::remove_file(&host.paths.old_binary())?;
    }
    Ok(())
}

/// Removes a set that was downloaded and is not in use.
fn discard_download(host: &Host, prepared: &PreparedInstall) {
    if prepared.offer.is_some() && !prepared.observed.was_interrupted {
        prune(prepared.observed.runtime.as_slice());
    }
    remove_own_directories(host);
}

fn prune(keep: &[SetId]) {
    let directory = Directory::standard();
    if directory.path().exists()
        && let Err(error) = directory.prune(keep)
    {
        warn(format_args!("cannot remove unused programs: {error:#}"));
    }
}

/// Removes the directories that a failed first installation has created.
fn remove_own_directories(host: &Host) {
    if host.installed_role().is_none() {
        for dir in OWN_DIRECTORIES {
            disk::remove_empty_directories(Path::new(dir));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_upgrade_keeps_the_earlier_snapshots() {
        let dir = tempfile::tempdir().unwrap();
        for suffix in ["", "-2", "-3"] {
            let path = unused_snapshot_path(dir.path(), "svcnet-0.2.0").unwrap();
            assert_eq!(
                path,
                dir.path()
                    .join(format!("before-upgrade-svcnet-0.2.0{suffix}.snapshot"))
            );
            std::fs::write(path, "").unwrap();
        }
    }
}

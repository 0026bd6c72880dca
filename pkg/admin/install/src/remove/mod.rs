//! `svcnet stop` and `svcnet uninstall`.
//!
//! `svcnet cleanup` terminates the pods and restores the kernel. These commands manage the services around
//! it, and remove what `svcnet install` has added.

mod apply;
mod leftovers;
mod plan;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use svcnet_cleanup::Data;
use svcnet_etcd::Phase;
use svcnet_files::tree::{Proof, remove_tree};
use svcnet_host_kubelet::containerd::STATE_DIR as CONTAINERD_STATE;
use svcnet_model::wellknown::DEFAULT_KUBECONFIG;
use svcnet_programs::Directory;
use svcnet_text::terminal;

use self::plan::{Observed, Scope};
use crate::host::record::{self, Lock};
use crate::host::services::Unit;
use crate::host::settings::Settings;
use crate::host::{
    CONFIG_DIR, Environment, Host, Paths, disk, etcd, is_packaged, print_line, require_root, unit_files,
    user_files,
};

const RUNTIME_ROOT: &str = "/opt/svcnet";
/// Directories that an installation creates before its services have run.
pub(crate) const OWN_DIRECTORIES: [&str; 3] = [RUNTIME_ROOT, CONFIG_DIR, record::DIRECTORY];
/// Directories that containerd and the kubelet create at fixed paths.
const RUNTIME_DIRECTORIES: [&str; 3] = ["/run/containerd", "/var/lib/cni", "/usr/libexec/kubernetes"];
/// The parent of the completion directories.
const SHARE_DIR: &str = "/usr/local/share";

#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct RemoveRequest {
    /// Continue although other containers would lose their network.
    pub force: bool,
    /// Keep data, volumes and settings. `stop` always keeps them.
    pub keep_data: bool,
    /// Keep this server's member in its etcd cluster. `stop` always keeps it.
    pub keep_member: bool,
    /// In a terminal, list the data and ask before deleting it.
    pub confirm: bool,
}

/// Stops the services and the kubelet's pods, and removes their kernel state.
pub fn stop(environment: &Environment, request: RemoveRequest) -> anyhow::Result<()> {
    let is_complete = run(environment, request, Scope::Stop)?;
    if is_complete {
        print_line("svcnet is stopped, and no traces of it remain in the kernel; data and settings stay");
        print_line("`svcnet start` starts it again");
    }
    Ok(())
}

pub fn uninstall(environment: &Environment, request: RemoveRequest) -> anyhow::Result<()> {
    if is_packaged() {
        bail!("svcnet is installed as a package: remove it with the package manager");
    }

    let scope = if request.keep_data {
        Scope::Programs
    } else {
        Scope::Everything
    };
    let is_complete = run(environment, request, scope)?;
    if !is_complete {
        return Ok(());
    }

    if request.keep_data {
        print_line("svcnet is removed; its data, volumes and settings stay");
    } else {
        print_line("svcnet is removed: no traces of it remain on this host");
    }
    Ok(())
}

/// Returns whether everything within the scope is gone.
fn run(environment: &Environment, request: RemoveRequest, scope: Scope) -> anyhow::Result<bool> {
    require_root()?;
    let _lock = Lock::acquire()?;
    let host = Host::observe(environment)?;
    let settings = host.settings()?;

    let data_dir = settings.data_dir();
    let mut observed = observe(&host, &settings, scope)?;
    if scope != Scope::Stop && !request.keep_member {
        let phase = etcd::phase(data_dir).context(apply::CANNOT_LEAVE)?;
        observed.must_leave = matches!(phase, Some(Phase::Member | Phase::Joining));
    }

    let plan = plan::plan(scope, &observed);
    let mut data = None;
    if scope == Scope::Everything {
        data = Some(observe_data(&settings).context("nothing was removed")?);
    }
    if environment.dry_run {
        apply::print(&host, data_dir, data.as_ref(), &plan)?;
        return Ok(false);
    }
    if request.confirm
        && let Some(data) = &mut data
    {
        data.confirm(&settings_files(&host))?;
    }

    let mut kept = apply::apply(&host, data_dir, data.as_ref(), &plan, scope, request.force)?;
    if scope == Scope::Everything && disk::readable_entries(Path::new(CONFIG_DIR)).next().is_some() {
        let names: BTreeSet<String> = disk::readable_entries(Path::new(CONFIG_DIR))
            .map(|entry| terminal::printable(&entry.file_name().to_string_lossy()).to_string())
            .collect();
        kept.push(format!(
            "kept {CONFIG_DIR}: has {}",
            Vec::from_iter(names).join(", ")
        ));
    }

    if scope != Scope::Stop {
        // Services that return after a power failure would start an empty cluster.
        nix::unistd::sync();
    }

    kept.iter().for_each(print_line);
    if scope == Scope::Everything && !kept.is_empty() {
        print_line("svcnet is removed, except for what is listed as kept");
        return Ok(false);
    }
    Ok(true)
}

fn observe_data(settings: &Settings) -> anyhow::Result<Data> {
    let dir = settings.data_dir();
    // The user would expect that directory to be deleted, and lose the installed one.
    if let Some(other) =
        std::env::var_os("SVCNET_DATA_DIR").filter(|other| !other.is_empty() && Path::new(other) != dir)
    {
        bail!(
            "the installed data directory is {}, but SVCNET_DATA_DIR is {}: unset it, or delete only that \
             directory's data with `svcnet cleanup --data`",
            dir.display(),
            other.display()
        );
    }

    let data = Data::observe(
        dir,
        Some(settings.admin_kubeconfig()),
        settings.path("snapshot-dir"),
    )?;
    Ok(data.with_images())
}

/// The settings that svcnet has written. Other files beside them are the user's.
fn settings_files(host: &Host) -> Vec<PathBuf> {
    let config = &host.paths.config;
    let mut files = vec![
        svcnet_files::temporary_path(Path::new(DEFAULT_KUBECONFIG)),
        svcnet_files::temporary_path(config),
        config.clone(),
        svcnet_http_client::internet::SETTINGS_FILE.into(),
    ];
    files.retain(|path| disk::exists(path));
    files
}

/// Directories that svcnet creates if they are missing, and that other programs may use too. Each precedes
/// its parent.
pub(crate) fn shared_directories(paths: &Paths, settings: &Settings) -> Vec<PathBuf> {
    let mut directories = Vec::new();
    for dir in [settings.cni_conf_dir(), settings.cni_bin_dir()] {
        directories.push(dir.to_path_buf());
        if let Some(parent) = dir.parent()
            && parent.ends_with("cni")
        {
            directories.push(parent.to_path_buf());
        }
    }

    for completion in &user_files::COMPLETIONS {
        let parents = Path::new(completion.path)
            .ancestors()
            .skip(1)
            .take_while(|dir| *dir != Path::new(SHARE_DIR));
        directories.extend(parents.map(Path::to_path_buf));
    }

    directories.extend(RUNTIME_DIRECTORIES.map(PathBuf::from));
    directories.push(user_files::KUBE_DIR.into());
    directories.push(paths.bin_dir.clone());
    directories
}

/// Removes a file, or one of the trees that an installation creates. Returns the mount points that stay.
pub(crate) fn remove_own(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let trees = BTreeSet::from([
        CONTAINERD_STATE.into(),
        record::DIRECTORY.into(),
        Directory::standard().path().to_path_buf(),
        Path::new(user_files::KUBE_DIR).join("cache"),
    ]);
    if !trees.contains(path) {
        disk::remove_file(path)?;
        return Ok(Vec::new());
    }

    let removal = remove_tree(path, Proof::Recorded(&trees), &|| false)
        .with_context(|| format!("remove {}", path.display()))?;
    Ok(removal.kept_mounts)
}

/// Whether the runtime leaves empty subdirectories in this directory.
pub(crate) fn is_runtime_tree(dir: &Path) -> bool {
    RUNTIME_DIRECTORIES.iter().any(|tree| dir == Path::new(tree))
}

fn observe(host: &Host, settings: &Settings, scope: Scope) -> anyhow::Result<Observed> {
    let mut observed = Observed::default();
    for unit in Unit::ALL {
        if host.init.is_running(unit) {
            observed.running.insert(unit);
        }
        if let Some(file) = host.init.unit_file(unit).filter(|file| file.exists()) {
            observed.installed.insert(unit, file);
        }
    }

    let containerd_root = settings.data_dir().join("containerd");
    let runtime = Directory::standard();
    observed.has_containerd = runtime.program("containerd").is_some();

    if Path::new(CONTAINERD_STATE).exists() {
        observed.runtime_directories.push(CONTAINERD_STATE.into());
    }
    // svcnet's containerd has its database one level deeper. The host's own may have this directory as its
    // root.
    let is_own_root =
        containerd_root.exists() && !containerd_root.join("io.containerd.metadata.v1.bolt").exists();
    if is_own_root {
        observed.runtime_directories.push(containerd_root);
    }

    let mut files = vec![PathBuf::from(CONTAINERD_STATE)];
    if scope != Scope::Stop {
        files.extend(program_files(host, settings)?);
        observed.empty_directories = removable_directories(host, settings);
    }
    if scope == Scope::Everything {
        files.extend(settings_files(host));
        observed.empty_directories.push(CONFIG_DIR.into());
        observed
            .empty_directories
            .insert(0, settings.data_dir().to_path_buf());
    }

    if scope != Scope::Stop {
        for file in unit_files::scope_files() {
            let dir = file.path.parent().filter(|dir| dir.exists());
            observed.empty_directories.extend(dir.map(Path::to_path_buf));
            files.extend([svcnet_files::temporary_path(&file.path), file.path]);
        }

        // These come last, so that an interrupted run can be repeated.
        files.push(record::DIRECTORY.into());
        files.push(host.paths.binary());
    }

    files.retain(|path| disk::exists(path));
    observed.files = files;
    Ok(observed)
}

/// The files that an installation adds, apart from its services, data, settings and binary.
fn program_files(host: &Host, settings: &Settings) -> anyhow::Result<Vec<PathBuf>> {
    let paths = &host.paths;
    let mut files = Vec::new();
    for unit in Unit::ALL {
        files.push(unit.logrotate_file());
        if let Some(file) = host.init.unit_file(unit) {
            files.push(svcnet_files::temporary_path(&file));
        }
    }

    for completion in &user_files::COMPLETIONS {
        files.push(completion.path.into());
    }

    if fs::read_link(paths.kubectl()).is_ok_and(|target| target.starts_with(RUNTIME_ROOT)) {
        files.push(paths.kubectl());
    }

    let kubeconfig = user_files::kubeconfig(settings);
    if disk::read(&kubeconfig.path)? == Some(kubeconfig.content) {
        if !preexisting(host).contains(Path::new(user_files::KUBE_DIR)) {
            files.push(Path::new(user_files::KUBE_DIR).join("cache"));
        }
        files.push(kubeconfig.path);
    }

    files.push(Directory::standard().path().to_path_buf());
    // Earlier releases kept the settings here during an upgrade.
    files.push(Path::new(CONFIG_DIR).join("config.yaml.before"));
    files.push(paths.old_binary());
    files.push(paths.downloaded_binary());
    for path in [paths.binary(), paths.old_binary(), paths.downloaded_binary()] {
        files.push(svcnet_files::temporary_path(&path));
    }

    Ok(files)
}

fn preexisting(host: &Host) -> BTreeSet<PathBuf> {
    if let Some(record) = &host.record {
        return record.preexisting.clone();
    }

    // Releases without a record created none of these.
    let mut directories = BTreeSet::from(RUNTIME_DIRECTORIES.map(PathBuf::from));
    directories.insert(user_files::KUBE_DIR.into());
    directories.insert(host.paths.bin_dir.clone());
    directories
}

fn removable_directories(host: &Host, settings: &Settings) -> Vec<PathBuf> {
    let mut directories = shared_directories(&host.paths, settings);
    let preexisting = preexisting(host);
    directories.retain(|dir| !preexisting.contains(dir));

    // A containerd of the host's own needs its empty directories. It watches that of the CNI configuration,
    // and would not notice a new one.
    if Path::new("/run/containerd/containerd.sock").exists() {
        directories.retain(|dir| dir != Path::new("/run/containerd") && dir != settings.cni_conf_dir());
    }

    directories.push(RUNTIME_ROOT.into());
    directories
}

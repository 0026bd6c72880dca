//! `svcnet install`: installs a role as a service, changes its settings, or upgrades it.

mod api_address;
mod apply;
mod checkpoint;
mod desired;
mod etcd;
mod observed;
mod plan;
mod preflight;
mod proxy;
mod rollback;
mod runtime;
mod settings_draft;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context as _, bail};
use svcnet_programs::{Component, Offer};

use self::desired::Desired;
use self::etcd::{Etcd, Goal};
use self::observed::Observed;
use self::plan::Plan;
use self::preflight::RangeSource;
pub(crate) use self::proxy::UPGRADE_VARIABLE;
use self::settings_draft::SettingsDraft;
use crate::host::binary::Binary;
use crate::host::record::Lock;
use crate::host::services::{Init, Unit};
use crate::host::{Build, Environment, Host, Role, disk, print_line, require_root, user_files};

pub(crate) const DEFAULT_READY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct InstallRequest {
    pub role: Role,
    /// The binary to install.
    pub binary: PathBuf,
    /// The expected build of the binary. The default is the build that is installed.
    pub build: Option<Build>,
    /// Flags of the role, which are merged into the configuration file.
    pub flags: Vec<OsString>,
    /// The settings for which `svcnet check` has a flag.
    pub check_settings: Vec<String>,
    pub with_kubelet: bool,
    pub start: bool,
    pub enable: bool,
    pub bundle: Option<PathBuf>,
    pub mirror: Option<String>,
    /// A backup to restore before the first start.
    pub backup: Option<PathBuf>,
    /// How long each service may take to become ready.
    pub ready_timeout: Duration,
}

impl InstallRequest {
    pub fn new(role: Role, binary: PathBuf) -> Self {
        Self {
            role,
            binary,
            build: None,
            flags: Vec::new(),
            check_settings: Vec::new(),
            with_kubelet: false,
            start: true,
            enable: true,
            bundle: None,
            mirror: None,
            backup: None,
            ready_timeout: DEFAULT_READY_TIMEOUT,
        }
    }

    /// Whether a flag or a variable names a server to join, as opposed to the configuration file.
    fn names_server(&self) -> bool {
        let has_flag = self
            .flags
            .iter()
            .filter_map(|flag| flag.to_str())
            .any(|flag| flag.split('=').next() == Some("--server") && flag != "--server=");
        has_flag || env::var_os("SVCNET_SERVER").is_some_and(|url| !url.is_empty())
    }
}

/// Everything that is known before the host is changed.
struct PreparedInstall {
    observed: Observed,
    desired: Desired,
    plan: Plan,
    /// The programs to download.
    offer: Option<Offer>,
    etcd: Option<Etcd>,
}

/// The errors of the later steps may say that nothing was changed, which holds only for those steps.
const FAILED_AFTER_RESTORE: &str = "the backup is restored, but the rest of the installation failed";

/// Returns once the services are ready, and with a kubelet, once a test pod has responded.
pub async fn install(environment: &Environment, request: &InstallRequest) -> anyhow::Result<()> {
    require_root()?;
    let _lock = Lock::acquire()?;
    let mut host = Host::observe(environment)?;
    let old_binary = host.paths.old_binary();
    let is_downgrade = is_same_file(&request.binary, &old_binary);

    if !is_downgrade || environment.dry_run {
        return run(&mut host, environment, request).await;
    }

    // Link the source under another name, because the installed binary is about to become svcnet.old.
    let mut request = request.clone();
    request.binary = host.paths.downloaded_binary();
    disk::replace_with_link(&old_binary, &request.binary)?;
    let outcome = run(&mut host, environment, &request).await;
    disk::remove_file(&request.binary)?;
    outcome
}

fn is_same_file(first: &Path, second: &Path) -> bool {
    match (fs::canonicalize(first), fs::canonicalize(second)) {
        (Ok(first), Ok(second)) => first == second,
        _ => false,
    }
}

async fn run(host: &mut Host, environment: &Environment, request: &InstallRequest) -> anyhow::Result<()> {
    let binary = host.binary_at(&request.binary);
    let backup = pending_backup(host, request);

    let mut prepared = prepare(host, request, &binary, environment.dry_run).await?;
    if let Some(backup) = backup {
        let contents = run_restore(&binary, request.role, backup, RestoreMode::DryRun)?;
        if environment.dry_run {
            print_line(contents.trim_end());
        }
    }

    if environment.dry_run {
        print_line(prepared.plan.to_string().trim_end());
        return Ok(());
    }

    if let Some(backup) = backup {
        // The downloads come first: if they fail, the host has not changed.
        apply::fetch_runtime(host, prepared.offer.as_ref()).await?;
        let mut record = apply::record(host, request, &prepared.desired);
        record.save()?;

        let output = run_restore(&binary, request.role, backup, RestoreMode::Apply)?;
        print_line(output.trim_end());
        record.restored = Some(backup.to_path_buf());
        record.save()?;

        // Plan again, because the backup contains settings.
        host.record = Some(record);
        prepared = prepare(host, request, &binary, false)
            .await
            .context(FAILED_AFTER_RESTORE)?;
    }

    if let Err(error) = apply::apply(host, request, &prepared).await {
        // A server that was stopped learns of its exclusion only when it starts.
        let directory = svcnet_etcd::Directory::new(prepared.desired.settings.data_dir());
        let can_rejoin =
            prepared.desired.etcd == Some(Goal::Run) && request.names_server() && directory.is_excluded();
        if !can_rejoin {
            return Err(match backup {
                Some(_) => error.context(FAILED_AFTER_RESTORE),
                None => error,
            });
        }

        print_line("this server is excluded from etcd, and rejoins");
        *host = Host::observe(environment)?;
        prepared = prepare(host, request, &binary, false).await?;
        apply::apply(host, request, &prepared).await?;
    }

    // A service does this at its start, but the disk may be absent by then.
    let data_dir = prepared.desired.settings.data_dir();
    if !prepared.desired.start && data_dir.join("agent").try_exists()? {
        svcnet_check::data_dir::register(data_dir)?;
    }

    report(host, request, &prepared);
    Ok(())
}

/// Checks the request and the host, and plans. It changes nothing.
async fn prepare(
    host: &Host,
    request: &InstallRequest,
    binary: &Binary,
    dry_run: bool,
) -> anyhow::Result<PreparedInstall> {
    preflight::check_installation(host, request, binary)?;

    let proxy = proxy::Draft::new(host, request).context("nothing was changed")?;
    let with_kubelet = request.with_kubelet || host.init.is_installed(Unit::Kubelet);
    let draft = SettingsDraft::new(host, request, binary, with_kubelet).await?;
    preflight::check_data_dir(request, &draft).context("nothing was changed")?;
    if request.role == Role::Server && request.backup.is_none() {
        preflight::check_existing_cluster(&draft)?;
    }

    let ranges = if request.backup.is_some() {
        preflight::check_restored(host, request, &draft)?
    } else if request.role == Role::Agent {
        preflight::check_membership(request, &draft.settings, dry_run).await?
    } else {
        RangeSource::Configured
    };
    let etcd = Etcd::check(request, &draft, binary)
        .await
        .context("nothing was changed")?;
    preflight::check_host(
        host,
        request,
        &draft.settings,
        &ranges,
        with_kubelet,
        etcd.is_some(),
    )?;

    let selection = runtime::select(host, request, &draft.settings, with_kubelet, etcd.as_ref()).await?;
    let has_runtime = selection
        .components
        .iter()
        .any(|component| *component != Component::Etcd);
    if has_runtime && !binary.has_command("containerd") {
        bail!(
            "{} is too old to run the kubelet and containerd that svcnet provides: nothing was changed",
            binary.path().display()
        );
    }

    let goal = etcd.as_ref().map(|etcd| etcd.goal);
    let desired = desired::desired(
        host,
        request,
        draft,
        with_kubelet,
        goal,
        &selection,
        proxy.update(),
    );
    if with_kubelet && !desired.units.contains(&Unit::Containerd) {
        proxy.warn_about_own_runtime();
    }

    let observed = Observed::read(host, request, &desired)?;
    let plan = plan::plan(&desired, &observed);

    Ok(PreparedInstall {
        observed,
        desired,
        plan,
        offer: selection.offer,
        etcd,
    })
}

/// The backup to restore, unless an interrupted run has restored it.
fn pending_backup<'a>(host: &Host, request: &'a InstallRequest) -> Option<&'a Path> {
    let backup = request.backup.as_deref()?;
    let restored = host.record.as_ref().and_then(|record| record.restored.as_deref());
    if restored == Some(backup) {
        print_line(format_args!("{} is restored already", backup.display()));
        return None;
    }
    Some(backup)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RestoreMode {
    DryRun,
    Apply,
}

fn run_restore(binary: &Binary, role: Role, backup: &Path, mode: RestoreMode) -> anyhow::Result<String> {
    let mut command = binary.command(&["restore", "--role", role.name()]);
    command.arg(backup);
    if mode == RestoreMode::DryRun {
        command.arg("--dry-run");
    }
    binary.output(&mut command).context("cannot restore the backup")
}

/// Prints the next steps for the user.
fn report(host: &Host, request: &InstallRequest, prepared: &PreparedInstall) {
    let desired = &prepared.desired;
    if host.init == Init::None {
        print_line("This host has neither systemd nor OpenRC. Start svcnet by hand:");
        for unit in &desired.units {
            print_line(format_args!(
                "  {} {}",
                host.paths.binary().display(),
                unit.command()
            ));
        }
    } else if !request.start {
        print_line(format_args!(
            "{} is installed and not started",
            request.role.unit()
        ));
    }

    if request.role != Role::Server {
        return;
    }

    print_line("\nNext:");
    let kubeconfig = user_files::kubeconfig(&desired.settings);
    if disk::read(&kubeconfig.path).ok().flatten() != Some(kubeconfig.content) {
        print_line(format_args!(
            "  export KUBECONFIG={}",
            desired.settings.admin_kubeconfig().display()
        ));
    }

    if user_files::has_program("kubectl") {
        print_line("  kubectl get nodes,svc -o wide");
    } else if host.paths.kubectl().exists() {
        print_line(format_args!(
            "  export PATH=$PATH:{}",
            host.paths.bin_dir.display()
        ));
    } else {
        print_line(
            "  svcnet status                                   # kubectl is not installed; --with-kubelet \
             provides it",
        );
    }

    if desired.units.contains(&Unit::Kubelet) {
        print_line("  kubectl run web --image=nginx                   # runs a container here");
    }
    print_line(
        "  svcnet token create --role join --node NAME     # prints the line that joins the host NAME",
    );
    if desired.etcd.is_some() {
        print_line("  svcnet token create --role server               # prints the line that adds a server");
    }

    let settings = &desired.settings;
    if settings
        .text("write-kubeconfig-group")
        .or(settings.text("write-kubeconfig-mode"))
        .is_none()
    {
        print_line(
            "Only root has access. For other users: svcnet install server --write-kubeconfig-group GROUP",
        );
    } else {
        print_line(format_args!(
            "Without root: export KUBECONFIG={}",
            settings.admin_kubeconfig().display()
        ));
    }
}

/// Installs only the binary and its completion, for labs.
pub fn install_binary(environment: &Environment, source: &Path) -> anyhow::Result<()> {
    require_root()?;
    let _lock = Lock::acquire()?;
    let host = Host::observe(environment)?;
    host.binary_at(source).version()?;

    let target = host.paths.binary();
    if target.exists() && disk::have_same_content(source, &target)? {
        print_line(format_args!("{} is up to date", target.display()));
    } else {
        print_line(format_args!("install {}", target.display()));
        if environment.dry_run {
            return Ok(());
        }
        // During an interrupted upgrade, svcnet.old is the version to return to.
        if target.exists() && !host.has_checkpoint() {
            disk::replace_with_link(&target, &host.paths.old_binary())?;
        }
        disk::replace_program(source, &target)?;
    }

    if !environment.dry_run {
        for file in user_files::completion_files() {
            _ = file.write();
        }
    }

    Ok(())
}

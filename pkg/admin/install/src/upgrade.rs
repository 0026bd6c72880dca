//! `svcnet upgrade`: obtains a binary, and runs its own installer, because only it knows its requirements.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use svcnet_programs::Server;

use crate::host::record::Lock;
use crate::host::services::Init;
use crate::host::{Build, Environment, Host, Role, disk, etcd, is_packaged, print_line, require_root};
use crate::install::UPGRADE_VARIABLE;

#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct UpgradeRequest {
    /// The binary to install. An agent defaults to that of its server.
    pub binary: Option<PathBuf>,
    /// Whether the user has named a source of the runtime, which a server can upgrade alone.
    pub has_runtime_source: bool,
    /// Flags for `svcnet install`.
    pub install_flags: Vec<OsString>,
}

/// Returns whether the upgrade has succeeded. The new binary has reported the details.
pub async fn upgrade(environment: &Environment, request: &UpgradeRequest) -> anyhow::Result<bool> {
    require_root()?;
    if is_packaged() {
        bail!("svcnet is installed as a package: upgrade it with the package manager");
    }

    let host = Host::observe(environment)?;
    let Some(role) = host.installed_role() else {
        bail!(
            "svcnet is not installed as a service here: run `svcnet install server` or `svcnet install agent`"
        );
    };

    // The installer of an earlier release would not notice. The new binary reports invalid settings.
    if let Ok(settings) = host.settings() {
        svcnet_check::data_dir::require_present(settings.data_dir()).context("nothing was changed")?;
    }

    let binary = match (&request.binary, role) {
        (Some(binary), _) => binary.clone(),
        (None, Role::Agent) => download(&host).await.context("nothing was changed")?,
        (None, Role::Server) if request.has_runtime_source => host.paths.binary(),
        (None, Role::Server) => bail!(
            "a server does not download svcnet: run `./install.sh server` of the new version, or give its \
             binary with --binary FILE"
        ),
    };

    let outcome = install(&host, environment, request, role, &binary);
    if binary == host.paths.downloaded_binary() {
        disk::remove_file(&binary)?;
    }
    outcome
}

/// Returns the path of a binary that equals the server's.
async fn download(host: &Host) -> anyhow::Result<PathBuf> {
    let _lock = Lock::acquire()?;
    let installed = host.binary_at(&host.paths.binary());
    let is_core = installed.version()?.build == Build::Core;

    let kubeconfig = host.settings()?.node_kubeconfig();
    if !kubeconfig.exists() {
        bail!("this agent has not joined a cluster yet: give the new binary with --binary FILE");
    }

    let server = Server::with_kubeconfig(&kubeconfig).await?;
    let offer = server.binary(is_core).await?;
    if offer.sha256() == disk::sha256(installed.path())? {
        print_line(format_args!(
            "this host has the server's binary ({})",
            offer.version()
        ));
        return Ok(installed.path().to_path_buf());
    }

    print_line(format_args!(
        "download svcnet {} from the server",
        offer.version()
    ));
    let path = host.paths.downloaded_binary();
    disk::remove_file(&path)?;
    server.download_binary(&offer, &path).await?;
    Ok(path)
}

fn install(
    host: &Host,
    environment: &Environment,
    request: &UpgradeRequest,
    role: Role,
    path: &Path,
) -> anyhow::Result<bool> {
    let mut installer = host.binary_at(path);
    let version = installer.version()?;

    // Its installer would not notice the member, and its server would start an empty cluster.
    if role == Role::Server && !installer.has_command("etcd") && has_managed_etcd(host)? {
        bail!(
            "{} is too old for a server with managed etcd: nothing was changed",
            version.name
        );
    }

    // Earlier releases cannot install themselves.
    if !installer.has_command("install") {
        installer = host.own_binary();
    }

    let mut command = installer.command(&["install", role.name()]);
    command.arg("--binary").arg(path);
    command.arg("--bin-dir").arg(&host.paths.bin_dir);
    command.args(&request.install_flags);
    command.env(UPGRADE_VARIABLE, "1");
    if environment.dry_run {
        command.arg("--dry-run");
    }

    // A service that the user has stopped or disabled stays so.
    if host.init != Init::None && !host.init.is_running(role.unit()) && !host.has_checkpoint() {
        command.arg("--no-start");
    }
    command.arg("--no-enable");

    Ok(installer.status(&mut command)?.success())
}

fn has_managed_etcd(host: &Host) -> anyhow::Result<bool> {
    let settings = host.settings()?;
    let phase = etcd::phase(settings.data_dir())?;
    Ok(phase.is_some())
}

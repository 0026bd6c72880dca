//! `svcnet install`, `upgrade`, `stop`, `start` and `uninstall`.

use std::collections::BTreeSet;
use std::env;
use std::ffi::OsString;
use std::path::{PathBuf, absolute};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args as _, FromArgMatches as _};
use svcnet_install::{Build, Environment, InstallRequest, RemoveRequest, Role, UpgradeRequest};
use svcnet_why::gather::block_on;

use super::exit_code;
use crate::{duration, settings};

/// Install svcnet as a service, change its settings, or upgrade it
///
/// Installs this binary and a systemd or OpenRC service, merges the role's flags and SVCNET_* variables into
/// the configuration file, and waits until the node is ready. It restarts services only if something changed,
/// and rolls back a change after which they do not become ready. It can be interrupted and repeated.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  svcnet install server --with-kubelet
  svcnet install server --service-node-port-range 30000-40000
  svcnet install server --cluster-init
  SVCNET_TOKEN=TOKEN svcnet install agent --server https://SERVER:6443")]
pub(crate) struct InstallArgs {
    /// What to install
    #[arg(value_name = "ROLE")]
    target: Target,
    /// Flags of the role, as for `svcnet server` or `svcnet agent`
    #[arg(value_name = "FLAGS", trailing_var_arg = true, allow_hyphen_values = true)]
    flags: Vec<OsString>,
    /// Also run containers: provide whatever the host lacks of the kubelet, containerd, runc and kubectl
    #[arg(long)]
    with_kubelet: bool,
    /// Restore this file of `svcnet backup` before the first start
    #[arg(long, value_name = "FILE")]
    restore: Option<PathBuf>,
    /// Do not start or restart the services
    #[arg(long)]
    no_start: bool,
    /// Do not enable the services at boot
    #[arg(long)]
    no_enable: bool,
    /// Require the network-only build, even if the host has the full one
    #[arg(long)]
    core: bool,
    /// Require the full build, even if the host has the network-only one
    #[arg(long)]
    full: bool,
    /// Binary to install [default: this one]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    #[command(flatten)]
    sources: SourceFlags,
    #[command(flatten)]
    host: HostFlags,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Target {
    Server,
    Agent,
    /// Only the binary, for labs
    #[value(hide = true)]
    Binary,
}

#[derive(Debug, clap::Args)]
struct SourceFlags {
    /// Take the kubelet, the runtime and etcd from this file of `svcnet bundle`
    #[arg(long, value_name = "FILE", env = "SVCNET_BUNDLE")]
    bundle: Option<PathBuf>,
    /// Download the kubelet, the runtime and etcd from this mirror; it is remembered
    #[arg(
        long,
        value_name = "URL",
        env = "SVCNET_RUNTIME_MIRROR",
        hide_env_values = true
    )]
    runtime_mirror: Option<String>,
    /// Time for each service to become ready
    #[arg(long, value_name = "DURATION", env = "SVCNET_READY_TIMEOUT", default_value = "60s",
          value_parser = duration::parse)]
    ready_timeout: Duration,
}

#[derive(Debug, Default, clap::Args)]
struct HostFlags {
    /// Directory of the installed binary [default: that of the installation, or /usr/local/bin]
    #[arg(long, value_name = "DIR", env = "SVCNET_BIN_DIR")]
    bin_dir: Option<PathBuf>,
    /// Only print what would be done
    #[arg(long)]
    dry_run: bool,
}

/// Upgrade this host's installation
///
/// On an agent, installs the version and the runtime of its server. On a server, installs the given binary.
/// Pods keep running. An upgrade after which the node does not become ready is rolled back.
#[derive(Debug, clap::Args)]
pub(crate) struct UpgradeArgs {
    /// Binary to install [default on an agent: that of its server]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    #[command(flatten)]
    sources: SourceFlags,
    #[command(flatten)]
    host: HostFlags,
}

/// Stop svcnet and the kubelet's pods, and remove what they set up in the kernel
///
/// Pods get their preStop hooks and grace periods, for at most 90 seconds. Data, settings and services stay.
/// `svcnet start` or a reboot starts svcnet again.
#[derive(Debug, clap::Args)]
pub(crate) struct StopArgs {
    /// Continue although other containers would lose their network
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    host: HostFlags,
}

/// Start this host's services, and wait until they are ready
///
/// Undoes `svcnet stop`. Services that are running are not restarted.
#[derive(Debug, clap::Args)]
pub(crate) struct StartArgs {
    /// Time for each service to become ready
    #[arg(long, value_name = "DURATION", env = "SVCNET_READY_TIMEOUT", default_value = "60s",
          value_parser = duration::parse)]
    ready_timeout: Duration,
    #[command(flatten)]
    host: HostFlags,
}

/// Remove svcnet from this host: pods, kernel state, services, data, volumes, settings and programs
///
/// Keeps Retain volumes, other data directories and your own files. In a terminal, it lists the data and asks.
///
/// A server first leaves its managed etcd, unless that would lose the quorum. The command can be interrupted
/// and repeated.
#[derive(Debug, clap::Args)]
pub(crate) struct UninstallArgs {
    /// Keep data, volumes and settings
    #[arg(long)]
    keep_data: bool,
    /// Do not ask for confirmation in a terminal
    #[arg(long, short = 'y')]
    yes: bool,
    /// Do not remove this server's member from etcd, for example because the quorum is lost
    #[arg(long)]
    keep_member: bool,
    /// Continue although other containers would lose their network
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    host: HostFlags,
}

impl HostFlags {
    fn environment(&self) -> Environment {
        let mut environment = Environment::new(|path| Ok(settings::read_values(path)?));
        environment.bin_dir = self.bin_dir.clone();
        environment.config = env::var_os("SVCNET_CONFIG")
            .filter(|path| !path.is_empty())
            .map(PathBuf::from);
        environment.dry_run = self.dry_run;
        environment
    }
}

pub(crate) fn install() -> anyhow::Result<()> {
    let mut args = parse_in_any_order(env::args_os().skip(2).collect())?;
    let mut environment = args.host.environment();
    if let Some(config) = take_config(&mut args.flags) {
        environment.config = Some(config);
    }

    let binary = match &args.binary {
        Some(path) => absolute(path)?,
        None => env::current_exe().context("find this program")?,
    };
    let role = match args.target {
        Target::Server => Role::Server,
        Target::Agent => Role::Agent,
        Target::Binary => return svcnet_install::install_binary(&environment, &binary),
    };

    reject_misspelled_flags(&args.flags)?;
    let mut request = InstallRequest::new(role, binary);
    request.build = match (args.core, args.full) {
        (true, true) => bail!("--core and --full cannot be combined"),
        (true, false) => Some(Build::Core),
        (false, true) => Some(Build::Full),
        (false, false) => None,
    };

    request.flags = args.flags;
    request.check_settings = settings::setting_names(&super::command(), "check");
    request.with_kubelet = args.with_kubelet;
    request.start = !args.no_start;
    request.enable = !args.no_enable;
    request.bundle = args.sources.bundle;
    request.mirror = args.sources.runtime_mirror;
    request.backup = args.restore.map(absolute).transpose()?;
    request.ready_timeout = args.sources.ready_timeout;

    block_on(svcnet_install::install(&environment, &request))
}

/// Parses the arguments after `install` again, with the installer's flags first. clap treats everything after
/// the first unknown flag as trailing arguments.
fn parse_in_any_order(words: Vec<OsString>) -> Result<InstallArgs, clap::Error> {
    if let Some(flag) = words.iter().find(|word| *word == "-h" || *word == "--help") {
        // clap returns the help as an error.
        let args = ["svcnet".into(), "install".into(), flag.clone()];
        super::short_help::apply(super::command(), &args).try_get_matches_from(&args)?;
    }

    let command = InstallArgs::augment_args(clap::Command::new("svcnet install")).args_override_self(true);
    let mut argv = vec![OsString::from("svcnet install")];
    let mut role_args = Vec::new();

    let mut words = words.into_iter();
    while let Some(word) = words.next() {
        let text = word.to_string_lossy();
        let name = text.strip_prefix("--").and_then(|flag| flag.split('=').next());
        let flag = name.and_then(|name| command.get_arguments().find(|arg| arg.get_long() == Some(name)));
        if flag.is_none() {
            role_args.push(word);
            continue;
        }

        let has_separate_value =
            flag.is_some_and(|flag| flag.get_action().takes_values()) && !text.contains('=');
        argv.push(word);
        if has_separate_value {
            argv.extend(words.next());
        }
    }

    argv.extend(role_args);
    let matches = command.try_get_matches_from(argv)?;
    InstallArgs::from_arg_matches(&matches)
}

/// Rejects flags that resemble the installer's own. The role would reject them too, but could not suggest the
/// right name.
fn reject_misspelled_flags(flags: &[OsString]) -> anyhow::Result<()> {
    let command = super::command();
    let mut role_flags = settings::setting_names(&command, "server");
    role_flags.extend(settings::setting_names(&command, "agent"));

    let installer = InstallArgs::augment_args(clap::Command::new("install"));
    let installer_flags: BTreeSet<String> = installer
        .get_arguments()
        .filter_map(clap::Arg::get_long)
        .map(str::to_string)
        .collect();

    for flag in flags.iter().filter_map(|flag| flag.to_str()?.strip_prefix("--")) {
        let name = flag.split('=').next().unwrap_or(flag);
        if !role_flags.iter().any(|known| known == name)
            && let Some(suggestion) = settings::closest_match(name, &installer_flags)
        {
            bail!("unknown flag --{name}: did you mean --{suggestion}?");
        }
    }

    Ok(())
}

/// Removes `--config FILE` from the flags of a role. It locates the settings, and is not a setting itself.
fn take_config(flags: &mut Vec<OsString>) -> Option<PathBuf> {
    for index in 0..flags.len() {
        if let Some(path) = flags[index]
            .to_str()
            .and_then(|flag| flag.strip_prefix("--config="))
        {
            let path = PathBuf::from(path);
            flags.remove(index);
            return Some(path);
        }

        if flags[index] == "--config" && index + 1 < flags.len() {
            flags.remove(index);
            return Some(flags.remove(index).into());
        }
    }
    None
}

pub(crate) fn upgrade(args: &UpgradeArgs) -> anyhow::Result<ExitCode> {
    let sources = &args.sources;
    let mut request = UpgradeRequest::default();
    request.binary = args.binary.as_ref().map(absolute).transpose()?;
    request.has_runtime_source = sources.bundle.is_some() || sources.runtime_mirror.is_some();

    let flags = &mut request.install_flags;
    flags.push(format!("--ready-timeout={}s", sources.ready_timeout.as_secs()).into());
    if let Some(bundle) = &sources.bundle {
        flags.extend(["--bundle".into(), bundle.into()]);
    }
    if let Some(mirror) = &sources.runtime_mirror {
        flags.push(format!("--runtime-mirror={mirror}").into());
    }

    block_on(svcnet_install::upgrade(&args.host.environment(), &request)).map(exit_code)
}

pub(crate) fn stop(args: &StopArgs) -> anyhow::Result<()> {
    let mut request = RemoveRequest::default();
    request.force = args.force;
    svcnet_install::stop(&args.host.environment(), request)
}

pub(crate) fn start(args: &StartArgs) -> anyhow::Result<()> {
    svcnet_install::start(&args.host.environment(), args.ready_timeout)
}

pub(crate) fn prepare_shutdown() -> anyhow::Result<()> {
    svcnet_install::prepare_shutdown(&HostFlags::default().environment())
}

pub(crate) fn uninstall(args: &UninstallArgs) -> anyhow::Result<()> {
    let mut request = RemoveRequest::default();
    request.force = args.force;
    request.keep_data = args.keep_data;
    request.confirm = !args.yes;
    request.keep_member = args.keep_member;
    svcnet_install::uninstall(&args.host.environment(), request)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_of_the_installer_and_of_the_role_can_be_mixed() {
        let line =
            "server --disable dns --with-kubelet --bundle b.tar.gz --config /c --node-name=n --dry-run";
        let mut args = parse_in_any_order(line.split(' ').map(OsString::from).collect()).unwrap();

        assert!(args.with_kubelet);
        assert!(args.host.dry_run);
        assert_eq!(args.sources.bundle, Some("b.tar.gz".into()));
        assert_eq!(take_config(&mut args.flags), Some("/c".into()));
        assert_eq!(args.flags, ["--disable", "dns", "--node-name=n"]);
    }

    #[test]
    fn help_is_not_a_flag_of_the_role() {
        for (flag, is_complete) in [("-h", false), ("--help", true)] {
            let words = ["server", "--disable", "dns", flag].map(OsString::from);
            let help = parse_in_any_order(words.into()).unwrap_err().to_string();

            assert!(help.contains("--with-kubelet"), "{help}");
            assert_eq!(help.contains("--bin-dir"), is_complete, "{help}");
        }
    }

    #[test]
    fn no_flag_of_the_installer_hides_one_of_a_role() {
        let command = crate::cli::command();
        let installer_flags = command.find_subcommand("install").unwrap().get_arguments();

        for name in installer_flags
            .filter_map(clap::Arg::get_long)
            .filter(|name| !["help", "version"].contains(name))
        {
            for role in ["server", "agent"] {
                let mut flags = command.find_subcommand(role).unwrap().get_arguments();
                assert!(
                    !flags.any(|flag| flag.get_long() == Some(name)),
                    "{role} --{name}"
                );
            }
        }
    }
}

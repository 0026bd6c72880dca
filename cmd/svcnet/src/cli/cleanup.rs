//! `svcnet cleanup`: remove what svcnet set up in this host's network.

use std::fmt::Display;
use std::io::Write as _;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::bail;
use svcnet_api::types::CidrList;
use svcnet_api::wellknown::{DEFAULT_CLUSTER_DNS, DEFAULT_KUBECONFIG, DEFAULT_SERVICE_CIDR};
use svcnet_cleanup::replaced_programs::{self, Program};
use svcnet_cleanup::running_processes::running_processes;
use svcnet_cleanup::{CleanupScope, Data, DataPlan, HostRecord, Operation, Plan, STATUS_REFUSED, etcd};
use svcnet_text::terminal;

use super::block_on;
use crate::flags::{Directories, List, default_dns, parse_list};
use crate::settings::SettingSources;

/// Remove everything that svcnet set up in this host's network, and nothing else
///
/// Removes svcnet's interfaces with their addresses and routes, its nftables tables, the cluster DNS address
/// on lo, its sockets, and its CNI plugin and configuration, and restores kernel parameters. Stops a managed
/// etcd. Persistent state is kept unless --data is given.
///
/// Covers both the current settings and those of earlier runs. Stop svcnet and drain the node first: while
/// svcnet or a pod is running, nothing is removed without --force, and the exit status is 3. The pods of
/// svcnet's kubelet are stopped first. After a failure, it lists what remains and exits with status 1; it can
/// then be repeated.
///
/// With --foreign, removes the leftovers of kube-proxy or flannel instead; svcnet may keep running.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Configuration file; must exist only if given explicitly
    #[arg(long, value_name = "FILE", default_value = crate::settings::DEFAULT_FILE)]
    config: PathBuf,
    #[command(flatten)]
    dirs: Directories,
    /// Addresses of the cluster DNS, which svcnet assigned to the interface lo
    #[arg(long, value_name = "ADDRESSES", default_value = DEFAULT_CLUSTER_DNS,
          value_parser = parse_list::<IpAddr>)]
    cluster_dns: List<IpAddr>,
    /// Determines the cluster DNS address if --cluster-dns is not given
    #[arg(long, value_name = "CIDR", default_value = DEFAULT_SERVICE_CIDR, hide = true)]
    service_cluster_ip_range: CidrList,
    /// CNI configuration directory from which to remove svcnet's file
    #[arg(long, value_name = "DIR", default_value = "/etc/cni/net.d")]
    cni_conf_dir: PathBuf,
    /// Remove svcnet's CNI plugin from this directory
    #[arg(long, value_name = "DIR", default_value = "/opt/cni/bin")]
    cni_bin_dir: PathBuf,
    /// The administrator's kubeconfig, which the server wrote
    #[arg(long, value_name = "FILE", default_value = DEFAULT_KUBECONFIG)]
    kubeconfig_out: PathBuf,
    /// The server's directory of snapshots; --data keeps them and their keys
    #[arg(long, value_name = "DIR")]
    snapshot_dir: Option<PathBuf>,
    /// Also delete the data of --data-dir: the store, keys, volumes with the policy Delete, and its entries
    /// in the administrator's kubeconfig. Retain volumes, other data directories and your own files stay
    #[arg(long)]
    data: bool,
    /// With --data, do not ask for confirmation in a terminal
    #[arg(long, short = 'y')]
    yes: bool,
    /// Remove the rules and interfaces of these programs instead, comma-separated: kube-proxy, flannel
    #[arg(long, value_name = "PROGRAMS", conflicts_with = "data", value_delimiter = ',')]
    foreign: Vec<Program>,
    /// Only print what would be removed
    #[arg(long)]
    dry_run: bool,
    /// Continue even if svcnet or the other program is running and may restore its rules, or if pods would
    /// lose their network
    #[arg(long)]
    force: bool,
    /// Change nothing, and exit with status 3 if the cleanup would be refused; for `svcnet uninstall`
    #[arg(long, hide = true, conflicts_with = "foreign")]
    only_check: bool,
    /// Only terminate the kubelet's pods, unless others need the network; for `svcnet stop`
    #[arg(long, hide = true, conflicts_with_all = ["foreign", "dry_run", "only_check", "data"])]
    only_depart: bool,
    /// Of the kernel state, list only what is kept or cannot be removed; for `svcnet stop`
    #[arg(long, hide = true)]
    brief: bool,
}

/// Stops the keepers, the processes that hold sockets during a restart. Their sockets would prevent other
/// programs from listening.
fn stop_keepers(run_dirs: &[PathBuf]) {
    for dir in run_dirs {
        svcnet_handover::terminate_keepers(dir);
        // Earlier releases had a separate keeper for DNS.
        svcnet_dns::close_held_sockets(dir);
    }
}

pub(crate) fn run(args: &Args, sources: &SettingSources) -> anyhow::Result<ExitCode> {
    if !args.foreign.is_empty() {
        return remove_foreign(&args.foreign, args);
    }

    let scope = CleanupScope {
        record: host_record(args, sources),
        data: false,
    };
    if args.only_depart {
        return Ok(depart(args, &scope));
    }

    let observed = args.data.then(|| {
        Data::observe(
            &args.dirs.data_dir,
            Some(&args.kubeconfig_out),
            args.snapshot_dir.as_deref(),
        )
    });
    let mut data = match observed.transpose() {
        Ok(data) => data,
        Err(error) => return Ok(refuse(format_args!("nothing was changed: {error:#}"))),
    };

    let plan = svcnet_cleanup::plan(&scope)?;
    let data_plan = data.as_ref().map(Data::plan).transpose()?.unwrap_or_default();
    let running_etcd = etcd::running(&scope);

    if plan.is_empty() && data_plan.is_empty() && running_etcd.is_empty() {
        print_line("no traces of svcnet remain in this host's network");
        if !args.dry_run && !args.only_check {
            stop_keepers(&Vec::from_iter(scope.record.run_dirs));
            remove_data(data_plan)?;
        }
        return Ok(ExitCode::SUCCESS);
    }

    if args.dry_run {
        let stops: Vec<String> = running_etcd.iter().map(|etcd| format!("{etcd}\n")).collect();
        print_line(format!("{}{plan}{data_plan}", stops.concat()).trim_end());
        return Ok(ExitCode::SUCCESS);
    }

    if let Some(status) = refuse_if_in_use(args, &scope) {
        return Ok(status);
    }
    if args.only_check {
        return Ok(ExitCode::SUCCESS);
    }

    if let Some(data) = &mut data {
        warn_of_abandoned_members(&scope)?;
        if !args.yes
            && let Err(error) = data.confirm(&[])
        {
            return Ok(refuse(format_args!("{error:#}")));
        }
        // svcnet may have started while the question was open.
        if let Some(status) = refuse_if_in_use(args, &scope) {
            return Ok(status);
        }
    }

    remove_network(&scope, &plan, args.brief)?;
    if let Some(data) = data {
        remove_data(data.plan()?)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn depart(args: &Args, scope: &CleanupScope) -> ExitCode {
    if !args.force
        && let Some(reason) = svcnet_cleanup::in_use_by_pods(scope)
    {
        return refuse(format_args!("{reason}, or use --force"));
    }

    // The cleanup that follows tries again.
    if let Err(error) = svcnet_cleanup::terminate_pods() {
        eprintln!("svcnet: warning: {error:#}");
    }
    svcnet_cleanup::announce_departure(&args.dirs.run_dir);
    ExitCode::SUCCESS
}

fn warn_of_abandoned_members(scope: &CleanupScope) -> anyhow::Result<()> {
    let scope = CleanupScope {
        record: scope.record.clone(),
        data: true,
    };
    for warning in block_on(async { Ok(etcd::abandoned_members(&scope).await) })? {
        _ = writeln!(terminal::stderr(), "svcnet: warning: {warning}");
    }
    Ok(())
}

fn remove_data(plan: DataPlan) -> anyhow::Result<()> {
    let kept = plan.apply(&mut |operation| print_line(operation))?;
    kept.iter().for_each(print_line);
    Ok(())
}

fn remove_network(scope: &CleanupScope, plan: &Plan, is_brief: bool) -> anyhow::Result<()> {
    let mut report = |operation: &Operation, result: anyhow::Result<()>| {
        if !is_brief || result.is_err() || matches!(operation, Operation::KeepForwarding { .. }) {
            print_result(operation, result);
        }
    };

    let run_dirs = Vec::from_iter(scope.record.run_dirs.clone());
    svcnet_cleanup::apply(&plan.pods(), &mut report)?;
    stop_keepers(&run_dirs);
    for etcd in etcd::running(scope) {
        etcd.stop()?;
        print_line(etcd);
    }

    let plan = svcnet_cleanup::plan(scope)?;
    if !is_brief {
        plan.filter_removal().iter().for_each(print_line);
    }
    svcnet_cleanup::apply(&plan, &mut report)?;

    let remaining = svcnet_cleanup::plan(scope)?;
    if remaining.is_empty() {
        return Ok(());
    }

    let reason = running_processes(&run_dirs)
        .first()
        .map(|process| format!(" ({process} restores it)"));
    bail!(
        "not everything could be removed{}. Still to do:\n{remaining}",
        reason.unwrap_or_default()
    )
}

fn refuse_if_in_use(args: &Args, scope: &CleanupScope) -> Option<ExitCode> {
    if args.force {
        return None;
    }
    let reason = svcnet_cleanup::in_use(scope)?;
    Some(refuse(format_args!("{reason}, or use --force")))
}

fn refuse(reason: impl Display) -> ExitCode {
    _ = writeln!(terminal::stderr(), "svcnet: {reason}");
    ExitCode::from(STATUS_REFUSED)
}

/// Prints a line and ignores errors: the cleanup must finish even if the reader closes the pipe, as `head`
/// does.
fn print_line(line: impl Display) {
    _ = writeln!(terminal::stdout(), "{line}");
}

fn print_result<O: Display>(operation: &O, result: anyhow::Result<()>) {
    match result {
        Ok(()) => print_line(operation),
        Err(error) => {
            _ = writeln!(terminal::stderr(), "svcnet: cannot {operation}: {error:#}");
        }
    }
}

fn remove_foreign(programs: &[Program], args: &Args) -> anyhow::Result<ExitCode> {
    let plan = replaced_programs::plan(programs)?;
    let names: Vec<String> = programs.iter().map(ToString::to_string).collect();
    let names = names.join(" and ");

    if plan.is_empty() {
        print_line(format!("no traces of {names} remain in this host's network"));
        return Ok(ExitCode::SUCCESS);
    }

    if args.dry_run {
        plan.iter().for_each(print_line);
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(reason) = replaced_programs::in_use(programs)?
        && !args.force
    {
        return Ok(refuse(format_args!("{reason}, or use --force")));
    }

    for operation in &plan {
        print_result(operation, replaced_programs::execute(operation));
    }

    let remaining = replaced_programs::plan(programs)?;
    if remaining.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }

    let remaining: Vec<String> = remaining.iter().map(ToString::to_string).collect();
    bail!(
        "{names} could not be removed completely. Still to do:\n{}",
        remaining.join("\n")
    )
}

/// Combines the locations from the current settings with those that earlier runs recorded.
fn host_record(args: &Args, sources: &SettingSources) -> HostRecord {
    let mut dns = args.cluster_dns.clone();
    if !sources.is_set("cluster-dns") {
        dns.extend(default_dns(&args.service_cluster_ip_range));
        if let Some(facts) = svcnet_join::joined(&args.dirs.data_dir)
            && let Ok(reported) = parse_list::<IpAddr>(&facts.cluster_dns)
        {
            dns.extend(reported);
        }
    }

    let mut record = HostRecord {
        data_dirs: [args.dirs.data_dir.clone()].into(),
        run_dirs: [args.dirs.run_dir.clone()].into(),
        cni_conf_dirs: [args.cni_conf_dir.clone()].into(),
        cni_bin_dirs: [args.cni_bin_dir.clone()].into(),
        kubeconfigs: [args.kubeconfig_out.clone()].into(),
        cluster_dns: dns.into_iter().collect(),
    };

    record.merge(HostRecord::load(&args.dirs.data_dir));
    // Without a choice, the pods of all data directories are stopped. Data is only ever deleted in one.
    if !args.data && !sources.is_set("data-dir") {
        record
            .data_dirs
            .extend(svcnet_cleanup::other_data_dirs(&args.dirs.data_dir));
    }
    record
}

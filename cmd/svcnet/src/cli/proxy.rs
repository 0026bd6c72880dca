//! The proxy: its flags, and the proxy alone as a command.

use std::net::{IpAddr, SocketAddr};
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use ipnet::IpNet;
use svcnet_handover::Part;
use svcnet_node::RolesNote;
use svcnet_policy::userspace::Evaluator;
use svcnet_proxy::inspect::Inspector;
use svcnet_proxy::{Config, Mode, NodePortAddresses, Proxy, Scheduler, Sysctls};
use svcnet_runtime::Context;

use super::inspect::Inspect;
use super::inspection;
use super::single_role::SingleRole;
use crate::flags::{Cluster, List, address_and_port, list_of, network};
use crate::process::Process;
use crate::settings::{GivenSettings, Problems};

const OPS_PORT: u16 = 10249;

#[derive(Debug, Args)]
#[command(next_help_heading = "Proxy")]
pub(crate) struct ProxyFlags {
    /// How Services are implemented: nftables, ipvs or userspace; iptables means nftables. Without ipvs in the kernel, svcnet
    /// uses nftables; with neither, userspace. The ConfigMap kube-proxy in kube-system overrides this flag
    #[arg(long, value_name = "MODE", default_value_t)]
    proxy_mode: Mode,
    /// In ipvs mode, stop interfaces from answering ARP for addresses of other interfaces (true or false)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_value = "false", default_missing_value = "true", hide_default_value = true,
          value_parser = str::parse::<bool>, action = clap::ArgAction::Set)]
    strict_arp: bool,
    /// Serve /healthz and /livez of the proxy here, for external load balancers; empty to disable
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "0.0.0.0:10256",
          value_parser = optional_address)]
    // The path keeps clap from reading it as an optional flag.
    healthz_bind_address: std::option::Option<SocketAddr>,
    /// Scheduler of Services without the annotation svcnet.io/scheduler: random, rr, wrr, lc, wlc, dh, sh, sed, nq, lblc,
    /// lblcr or mh; a mode that lacks it uses the closest one and logs that
    #[arg(long, alias = "ipvs-scheduler", value_name = "NAME", default_value = "random")]
    scheduler: Scheduler,
    /// Addresses of the node that serve node ports, separated by commas: networks, primary, localhost or all
    #[arg(long, value_name = "ADDRESSES", default_value = "all")]
    nodeport_addresses: NodePortAddresses,
    /// Networks that may contain externalIPs of Services, separated by commas [default: no external addresses]
    #[arg(long, value_name = "CIDRS", default_value = "", hide_default_value = true,
          value_parser = |text: &str| list_of(text, network))]
    external_ip_range: List<IpNet>,
}

fn optional_address(text: &str) -> Result<Option<SocketAddr>, String> {
    match text.trim() {
        "" => Ok(None),
        text => address_and_port(text).map(Some),
    }
}

impl ProxyFlags {
    /// `node_local` are Service addresses that this node answers itself; the proxy leaves them alone.
    pub(super) fn config(&self, cluster: &Cluster, node_local: Vec<IpAddr>) -> Config {
        Config {
            cluster_cidrs: cluster.cluster_cidr.iter().collect(),
            service_cidrs: cluster.service_cluster_ip_range.iter().collect(),
            node_local,
            mode: self.proxy_mode,
            strict_arp: self.strict_arp,
            ipvs_timeouts: svcnet_proxy::ipvs::Timeouts::default(),
            healthz: self.healthz_bind_address,
            scheduler: self.scheduler,
            external_ranges: self.external_ip_range.clone(),
            node_ports: self.nodeport_addresses.clone(),
        }
    }
}

pub(super) fn start(
    process: &mut Process,
    ctx: &Context,
    config: Config,
    policy: Option<Evaluator>,
) -> Inspector {
    let mut proxy = Proxy::new(config, ctx).with_handover(process.handover(Part::Relays));
    if let Some(evaluator) = policy {
        proxy = proxy.with_policy(Arc::new(evaluator));
    }
    let inspector = proxy.inspector();
    process.spawn("proxy", proxy.run());
    inspector
}

/// Run only the proxy, in place of kube-proxy, or inspect that of a node
///
/// The kernel translates ClusterIPs, node ports, LoadBalancer and external addresses; changing a Service updates a few map
/// elements, regardless of the number of Services. `nft list ruleset` shows them in the tables ip svcnet and ip6 svcnet. The
/// other modes are ipvs, and userspace for kernels without either. Editing the mode in the ConfigMap kube-proxy in
/// kube-system switches modes without interrupting Services.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = false,
    subcommand_value_name = "COMMAND",
    subcommand_help_heading = "Inspect the running proxy"
)]
pub(crate) struct ProxyArgs {
    #[command(subcommand)]
    inspect: Option<Inspect>,
    #[command(flatten)]
    single_role: SingleRole,
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    proxy: ProxyFlags,
    /// Remove everything that the proxy created on this host, in any mode, and exit (true or false)
    #[arg(long, value_name = "BOOL", help_heading = "Proxy", num_args = 0..=1, require_equals = true,
          default_value = "false", default_missing_value = "true", hide_default_value = true,
          value_parser = str::parse::<bool>, action = clap::ArgAction::Set)]
    cleanup: bool,
}

pub(crate) fn run(args: &ProxyArgs, given: &GivenSettings) -> anyhow::Result<ExitCode> {
    let dirs = &args.single_role.process.dirs;
    if args.cleanup {
        clean_up(&Sysctls::new(&dirs.run_dir))?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(inspect) = &args.inspect {
        return inspect.run();
    }
    let mut problems = Problems::new(given);
    args.cluster.check(&mut problems);
    args.single_role.run(OPS_PORT, problems, |process, ctx| {
        let proxy = start(process, ctx, args.proxy.config(&args.cluster, Vec::new()), None);
        inspection::serve(
            process,
            ctx,
            args.cluster.cluster_cidr.iter().collect(),
            Some(proxy),
        );
        process.spawn("roles", RolesNote::new(ctx, &["proxy"]).unless_noted().run());
        Ok(())
    })?;
    Ok(ExitCode::SUCCESS)
}

fn clean_up(sysctls: &Sysctls) -> anyhow::Result<()> {
    let cleared = svcnet_proxy::cleanup(sysctls).map_err(|why| anyhow::anyhow!("clean up: {why}"))?;
    for mode in &cleared {
        println!("removed the objects of {mode} mode");
    }
    if cleared.is_empty() {
        println!("no traces of the proxy remain on this host");
    }
    Ok(())
}

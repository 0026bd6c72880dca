//! `svcnet controller`: the controllers alone.

use std::path::PathBuf;

use svcnet_api::wellknown::DEFAULT_KUBECONFIG;
use svcnet_controller::{Config, Controllers, Options, Selection, Timing};
use svcnet_runtime::cache::Layout;
use svcnet_runtime::{Context, foreign};

use super::lan::ControllerFlags;
use crate::flags::{Cluster, NodeFlags, OpsFlags, ProcessFlags};
use crate::process::{self, Process};
use crate::restart::RestartConfig;
use crate::settings::{Problems, SettingSources};

const OPS_PORT: u16 = 10257;

/// Run only the controllers: workloads, endpoints, node lifecycle, pod CIDRs, LoadBalancer addresses
///
/// The controllers manage Deployments, Jobs and other workloads (full build only), create EndpointSlices,
/// assign a pod CIDR to each node, detect failed nodes by their Leases, assign LoadBalancer addresses from
/// pools, and finalize deleted namespaces. If several processes run, only the holder of the Lease
/// kube-system/svcnet-controller is active.
///
/// Under another Kubernetes, only `loadbalancer` runs by default. It never changes a status that another
/// controller wrote.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    process: ProcessFlags,
    #[command(flatten)]
    ops: OpsFlags,
    #[command(flatten)]
    node: NodeFlags,
    /// Kubeconfig of an administrator
    #[arg(long, value_name = "FILE", help_heading = "API", default_value = DEFAULT_KUBECONFIG)]
    kubeconfig: PathBuf,
    /// Controllers to run alongside those of another Kubernetes, comma-separated: addresses, endpoints,
    /// loadbalancer, namespaces, node-life, node-networks, orphans, scheduler, taints [default: all;
    /// loadbalancer under another Kubernetes]
    #[arg(long, value_name = "CONTROLLERS", help_heading = "Controllers")]
    only: Option<Selection>,
    /// Assign addresses to Services of this loadBalancerClass instead of those without one
    #[arg(long, value_name = "CLASS", help_heading = "Controllers")]
    load_balancer_class: Option<String>,
    #[command(flatten)]
    features: ControllerFlags,
    #[command(flatten)]
    cluster: Cluster,
}

fn has_flag(name: &str) -> bool {
    let command = <Args as clap::Args>::augment_args(clap::Command::new("controller"));
    command.get_arguments().any(|arg| arg.get_long() == Some(name))
}

pub(crate) fn run(args: &Args, sources: &SettingSources) -> anyhow::Result<()> {
    if args.process.dirs.is_missing() {
        return process::wait_for_data_dir(&args.process, Some(args.ops.address(OPS_PORT)));
    }

    let mut problems = Problems::new(sources);
    let name = args.node.name.name(&mut problems);
    args.cluster.check(&mut problems);
    let options = args.features.options(&mut problems);
    let build_warning = super::build::check_settings(has_flag, &mut problems);
    problems.check()?;

    let dirs = &args.process.dirs;
    process::run(&args.process.logging, RestartConfig::none(), async |process| {
        super::build::warn(build_warning);
        process.serve_ops(args.ops.address(OPS_PORT)).await?;
        process::claim_data_dir(&dirs.data_dir)?;

        let kubeconfig = if sources.is_set("kubeconfig") {
            args.kubeconfig.clone()
        } else {
            svcnet_apiserver::admin_kubeconfig::select(&dirs.data_dir, &args.kubeconfig)
        };
        let cache = Layout::of_role(&dirs.cache(), &dirs.run_dir, "controller");
        let ctx = process.context(&kubeconfig, &name, dirs, Some(cache)).await?;

        let is_foreign = foreign::wait_for_server_kind(&ctx.client, &process.start).await;
        let mut problems = Problems::new(sources);
        let selection = Selection::at_server(is_foreign, args.only.clone()).unwrap_or_else(|error| {
            problems.add("only", error);
            Selection::All
        });
        problems.check()?;
        tracing::info!(controllers = %selection, "selected the controllers for this API server");

        let config = Config {
            cluster_cidr: args.cluster.cluster_cidr.clone(),
            allocator: None,
            selection,
            load_balancer_class: args.load_balancer_class.clone(),
        };
        start(process, &ctx, config, options, &args.features)?;
        ctx.informers.start();
        Ok(())
    })
}

pub(super) fn start(
    process: &mut Process,
    ctx: &Context,
    config: Config,
    mut options: Options,
    flags: &ControllerFlags,
) -> anyhow::Result<()> {
    Controllers::check(&config)?;

    let ctx = ctx.clone();
    // Another Kubernetes has its own workload controllers.
    if config.selection == Selection::All {
        super::build::add_workloads(&mut options, flags);
    }

    process.spawn("controller", async move {
        svcnet_controller::lead_with((config, options), None, &ctx, Timing::default()).await
    });
    Ok(())
}

//! `svcnet server`: API server, controllers and an agent in one process.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use svcnet_auto_deploy::AutoDeploy;
use svcnet_check::cluster_ranges::{NodeStart, RangeSource};
use svcnet_controller::alloc::ServiceAllocator;
use svcnet_controller::{NO_LOAD_BALANCER, Options, Selection};
use svcnet_netlink::Rtnl;
use svcnet_node::{NodeName, ServerLabel, host_address};
use svcnet_overlay::Mode;
use svcnet_runtime::{Context, Health, node_of, output};

use super::agent::{self, Agent, AgentFlags, AgentRole, ProcessKind};
use super::apiserver::{self, ApiFlags, ApiServerOptions, Started};
use super::datastore::Datastore;
use super::lan::{self, ControllerFlags};
use super::snapshots::SnapshotFlags;
use super::{api_address, build, controller};
use crate::flags::{Cluster, KubeconfigFlags, NodeFlags, OpsFlags, ProcessFlags, RestartFlags, host_name};
use crate::process::{self, Process};
use crate::settings::{Problems, SettingSources};

/// Run the API server and the controllers, with an agent on the same host
///
/// Creates a single-node cluster, which other nodes join with `svcnet agent`. Writes the administrator's
/// kubeconfig to /etc/svcnet/kubeconfig.yaml (mode 0600) and the token for additional servers to
/// DATA-DIR/token. The API server listens on port 6443, with its own /healthz, /readyz and /metrics; the
/// controllers and the agent serve theirs at 127.0.0.1:10249.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  # Three servers: run this on the first one, and the second line on the others
  svcnet server --cluster-init
  svcnet server --server https://10.0.0.1:6443 --token-file FILE

  # Use another Service range
  svcnet server --service-cluster-ip-range 10.43.0.0/16 --cluster-dns 10.43.0.10

  # Dual stack
  svcnet server --cluster-cidr 10.244.0.0/16,fd00:244::/56 \\
    --service-cluster-ip-range 10.96.0.0/12,fd00:96::/112")]
pub(crate) struct Args {
    #[command(flatten)]
    node: NodeFlags,
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    api: ApiFlags,
    /// Virtual address for the API, which one working server holds; a free address in the servers' network,
    /// the same on all of them
    #[arg(long, value_name = "ADDRESS", help_heading = "API")]
    api_address: Option<IpAddr>,
    /// Do not run an agent, so that this host is not a node
    #[arg(long, value_name = "BOOL", help_heading = "Node", num_args = 0..=1, require_equals = true,
          default_value = "false", default_missing_value = "true", hide_default_value = true,
          value_parser = str::parse::<bool>, action = clap::ArgAction::Set)]
    disable_agent: bool,
    #[command(flatten)]
    pub(super) agent: AgentFlags,
    #[command(flatten)]
    features: ControllerFlags,
    #[command(flatten)]
    snapshots: SnapshotFlags,
    #[command(flatten)]
    restart: RestartFlags,
    #[command(flatten)]
    process: ProcessFlags,
    #[command(flatten)]
    ops: OpsFlags,
}

pub(super) struct ValidatedSettings {
    name: NodeName,
    datastore: Datastore,
    options: Options,
}

impl Args {
    /// Checks the settings, at the start and for `svcnet config check`.
    pub(super) fn validate(&self, problems: &mut Problems<'_>) -> ValidatedSettings {
        let name = self.node_name(problems.sources, problems);
        let datastore = self.api.check(&self.process.dirs, problems);
        self.cluster.check(problems);
        let options = self.features.options(problems);

        if let Some(address) = self.api_address {
            lan::check_api_address(address, &self.api.bind_address, &self.cluster, problems);
        }

        ValidatedSettings {
            name,
            datastore,
            options,
        }
    }

    /// Reads the node name. Call this before the server starts, because that rewrites the agent's kubeconfig.
    fn node_name(&self, sources: &SettingSources, problems: &mut Problems<'_>) -> NodeName {
        let former = node_of(&KubeconfigFlags::default_path(&self.process.dirs));
        let is_needed = sources.is_set("node-name") || former.is_none();
        NodeName {
            given: if is_needed {
                Some(self.node.name.name(problems))
            } else {
                None
            },
            host: host_name(),
            former,
        }
    }
}

/// Whether pods on this host have a network. Assumes that they do if the kernel cannot be queried.
fn has_pods() -> bool {
    let networks = Rtnl::open().and_then(|mut rt| svcnet_cni::bridge::networks_in_use(&mut rt));
    networks.map_or(true, |networks| !networks.is_empty())
}

pub(crate) fn run(args: &Args, sources: &SettingSources) -> anyhow::Result<()> {
    if args.process.dirs.is_missing() {
        return process::wait_for_data_dir(&args.process, Some(args.ops.address(agent::OPS_PORT)));
    }

    let mut problems = Problems::new(sources);
    let ValidatedSettings {
        name,
        datastore,
        options,
    } = args.validate(&mut problems);
    let build_warning = args.agent.check_build(ProcessKind::Server, &mut problems);
    problems.check()?;

    let restart = args.restart.config(&args.process.dirs);
    process::run(&args.process.logging, restart, async |process| {
        build::warn(build_warning);
        process.serve_ops(args.ops.address(agent::OPS_PORT)).await?;
        start(process, args, sources, name, datastore, options).await
    })
    .inspect_err(|_| svcnet_cleanup::free_gateways())
}

async fn start(
    process: &mut Process,
    args: &Args,
    sources: &SettingSources,
    name: NodeName,
    datastore: Datastore,
    features: Options,
) -> anyhow::Result<()> {
    let dirs = &args.process.dirs;
    let name = name.choose(has_pods);
    let underlay = args.agent.network.underlay(args.node.node_ip);
    let ips = host_address::node_ips(&process.start, args.node.node_ip, &underlay).await;

    let node_start = NodeStart {
        server: None,
        has_overlay: !args.disable_agent && args.agent.runs(AgentRole::Overlay),
        has_run: dirs.cache().exists(),
    };
    args.cluster.check_on_host(sources, node_start)?;

    let address = args.cluster.api_address(sources, ips, dirs.has_run_server())?;
    let has_external_etcd = datastore.etcd.is_some();
    let address_choice = args.node.node_ip.is_none().then(|| underlay.clone());
    let options = ApiServerOptions {
        api: &args.api,
        datastore,
        cluster: &args.cluster,
        node_name: name.clone(),
        node_ip: address,
        address_choice: address_choice.as_ref(),
        virtual_address: args.api_address,
        data_dir: dirs.data_dir.clone(),
        default_certificate: args.agent.ingress_flags.default_ssl_certificate.clone(),
    };

    args.snapshots.expect_directory(&dirs.data_dir);
    let Started {
        server,
        allocator,
        etcd,
    } = apiserver::start(process, options).await?;

    let has_embedded_store = etcd.is_none() && !has_external_etcd;
    let mut disabled = args.agent.disabled();
    if args.features.disable_autoscaler {
        disabled.push("autoscaler");
    }
    if args.features.disable_scheduler {
        disabled.push("scheduler");
    }
    let server = server.with_disabled(&disabled);
    let server = super::publisher::attach_to_server(server, &dirs.data_dir, &args.agent, sources)?;

    let controller_config = server.controller_kubeconfig().to_path_buf();
    let controller_client = server.controller_client();
    let agent_config = server.agent_kubeconfig().to_path_buf();
    let deploy_config = server.private_admin_kubeconfig().to_path_buf();
    let admin_config = server.admin_kubeconfig().to_path_buf();
    let snapshots = Box::new(server.snapshots());

    let virtual_address = server.virtual_address()?;
    apiserver::serve(process, server, etcd, address_choice)?;

    // Controllers and agent have credentials of their own. The controllers need no journal: the server is in
    // this process.
    let ctx = process.context_with(controller_client, &name, dirs);
    start_controllers(process, args, &ctx, allocator, features)?;
    args.snapshots.start(process, &ctx, snapshots);
    let manifests = AutoDeploy::new(deploy_config, &ctx).with_embedded_store(has_embedded_store);
    process.spawn("manifests", manifests.run());

    if let Some(address) = args.api_address
        && let Some(server) = virtual_address
    {
        // Its health checks must pass through the listener, as the requests of other clients do.
        let ctx = process.context(&controller_config, &name, dirs, None).await?;
        api_address::start(process, address, server, &ctx);
    }

    if args.disable_agent {
        let recorder = svcnet_host_kubelet::proxy::record(ctx.clone(), args.cluster.no_proxy());
        process.spawn("http-proxy", recorder);
    } else {
        let mut cluster = args.cluster.clone();
        cluster.is_cidr_verified = true;
        let agent = Agent {
            flags: &args.agent,
            cluster: &cluster,
            ips: host_address::with_other_family(ips, &underlay, &cluster.cluster_cidr).await,
            underlay: &underlay,
            range_source: RangeSource::ThisServer,
            registers_node: true,
            kubeconfig: &agent_config,
            joined_kubeconfig: None,
        };

        let ctx = process
            .context(&agent_config, &name, dirs, Some(args.restart.cache(dirs)))
            .await?;
        process
            .listeners
            .push(("API server", (Ipv4Addr::UNSPECIFIED, args.api.secure_port).into()));
        agent.wait_for_other_host(process, &ctx).await;
        agent.start(process, &ctx)?;
    }

    print_next_steps_when_ready(process, args, address, admin_config);
    Ok(())
}

fn print_next_steps_when_ready(process: &Process, args: &Args, address: IpAddr, admin_config: PathBuf) {
    let health = process.health.clone();
    let url = args.api.url(args.api_address.unwrap_or(address));
    let overlay = args.agent.network.overlay;
    svcnet_runtime::task::spawn(async move {
        wait_until_ready(&health).await;
        print_next_steps(&url, &admin_config, overlay);
    });
}

fn start_controllers(
    process: &mut Process,
    args: &Args,
    ctx: &Context,
    allocator: ServiceAllocator,
    features: Options,
) -> anyhow::Result<()> {
    let load_balancer_class = if args.agent.runs(AgentRole::LoadBalancer) {
        None
    } else {
        Some(NO_LOAD_BALANCER.to_string())
    };
    let config = svcnet_controller::Config {
        cluster_cidr: args.cluster.cluster_cidr.clone(),
        allocator: Some(allocator),
        selection: Selection::All,
        load_balancer_class,
    };
    controller::start(process, ctx, config, features, &args.features)?;

    if args.agent.runs(AgentRole::Ingress) {
        build::publish_ingress_status(process, ctx, &args.agent.ingress_flags);
    }
    if !args.disable_agent {
        process.spawn("server-label", ServerLabel::new(ctx).run());
    }

    ctx.informers.start();
    Ok(())
}

async fn wait_until_ready(health: &Health) {
    loop {
        let (is_ready, _) = health.report();
        if is_ready {
            return;
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
}

fn print_next_steps(url: &str, kubeconfig: &Path, overlay: Mode) {
    let flags = if overlay == Mode::default() {
        String::new()
    } else {
        format!(" --overlay {overlay}")
    };
    output::print_line(format!(
        "The cluster is ready. Its API is served at {url}. Try:
  export KUBECONFIG={kubeconfig}
  kubectl get nodes,svc -o wide
To add a node, create a token for it here and pass it to the node in a file:
  svcnet token create --role join --node NAME
  svcnet agent{flags} --server {url} --token-file FILE      on that node",
        kubeconfig = kubeconfig.display(),
    ));
}

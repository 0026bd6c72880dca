//! The full build: the core, plus the lab, the workload controllers, the ingress and the dashboard.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use svcnet_agent_api::NoParameters;
use svcnet_apiserver::ApiServer;
use svcnet_controller::Options;
use svcnet_ingress::Publisher;
pub(crate) use svcnet_lab::names::LabName;
use svcnet_lab::names::Member;
use svcnet_lab::state::LabDir;
use svcnet_lab_kubelet::Kubelet;
use svcnet_lab_kubelet::pod::{Capacity, ClusterDns, Lab};
use svcnet_netlink::netns::NetNs;
use svcnet_node::Machine;
use svcnet_policy::userspace::Evaluator;
use svcnet_runtime::Context;
use svcnet_ui::{FLOWS, FlowTable, REQUESTS, RequestCounts, WatchFormat};
use svcnet_why::gather::{ClientHost, block_on};

use crate::cli::acme::AcmeFlags;
use crate::cli::agent::{Agent, AgentRole};
use crate::cli::ingress_flags::IngressFlags;
use crate::cli::lan::ControllerFlags;
use crate::cli::local_agent::{InspectFlags, Output};
use crate::cli::{connectivity, container, ingress, lab, manifest, pod, pod_logs, ui};
use crate::process::Process;
use crate::settings::{Problems, SettingSources};

pub(in crate::cli) fn add_workloads(options: &mut Options, flags: &ControllerFlags) {
    let mut settings = svcnet_workloads::Settings::default();
    settings.storage_path = flags.default_local_storage_path.as_ref().map(ToString::to_string);
    settings.disable_autoscaler = flags.disable_autoscaler;

    options.tasks.push(Arc::new(move |ctx: &Context| {
        svcnet_workloads::start_with(ctx, settings.clone())
    }));
    options.runs_workloads = true;
}

/// The commands that only the full build has.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    Ingress(Box<ingress::IngressArgs>),
    /// Run a process as a pod, in labs, in tests, and on hosts without a container runtime
    #[command(subcommand)]
    Pod(pod::Command),
    Lab(lab::Args),
    Manifest(Box<manifest::Args>),
    Ui(ui::Args),
    Test(connectivity::Args),
}

impl Command {
    pub(in crate::cli) fn run(self, sources: &SettingSources) -> anyhow::Result<ExitCode> {
        match self {
            Self::Ingress(args) => ingress::run(&args, sources),
            Self::Pod(command) => pod::run(command).map(|()| ExitCode::SUCCESS),
            Self::Lab(args) => lab::run(args),
            Self::Manifest(args) => manifest::run(&args, sources).map(|()| ExitCode::SUCCESS),
            Self::Ui(args) => ui::run(&args).map(|()| ExitCode::SUCCESS),
            Self::Test(args) => connectivity::run(&args),
        }
    }

    pub(in crate::cli) fn exits_on_broken_pipe(&self) -> bool {
        match self {
            Self::Lab(args) => !args.is_relay(),
            Self::Manifest(_) => true,
            Self::Ingress(_) | Self::Pod(_) | Self::Ui(_) | Self::Test(_) => false,
        }
    }
}

/// Runs a helper process of a lab, if the arguments select one.
pub(crate) fn run_helper(args: &[OsString]) -> Option<ExitCode> {
    if let Some(directory) = container::supervised_directory(args) {
        return Some(container::supervise(directory));
    }

    // A lab runs hundreds of these, and parsing the command line with clap would double their memory.
    if args.get(1)? == "stand-in" {
        let arguments: Vec<String> = args
            .iter()
            .skip(2)
            .map(|arg| arg.to_string_lossy().into_owned())
            .collect();
        return Some(svcnet_lab_kubelet::images::stand_in::main(&arguments));
    }

    None
}

/// Adds the dashboard.
pub(in crate::cli) fn extend_api(server: ApiServer) -> ApiServer {
    server.with_dashboard(svcnet_ui::respond)
}

/// Adds the ACME controller.
pub(in crate::cli) fn add_acme(options: &mut Options, flags: &AcmeFlags, problems: &mut Problems<'_>) {
    let email = flags.acme_email.as_deref().unwrap_or_default();
    let mut config = match svcnet_acme::Config::load(email, &flags.acme_server, flags.acme_ca_file.as_deref())
    {
        Ok(config) => config,
        Err(error) => return problems.add("acme-ca-file", error),
    };

    if let Some(domains) = &flags.acme_wildcard
        && let Err(error) = config.set_wildcard(domains)
    {
        problems.add("acme-wildcard", error);
    }
    if let Some(domains) = &flags.acme_dns_domains
        && let Err(error) = config.set_dns_domains(domains)
    {
        problems.add("acme-dns-domains", error);
    }
    if let Some(grants) = &flags.acme_allow
        && let Err(error) = config.set_grants(grants)
    {
        problems.add("acme-allow", error);
    }

    let config = Arc::new(config);
    options.orders_certificates = true;
    options
        .tasks
        .push(Arc::new(move |ctx| svcnet_acme::start(&config, ctx)));
}

/// Starts the controller of a server that creates the ingress's objects and writes the status of Ingresses.
pub(in crate::cli) fn publish_ingress_status(process: &mut Process, ctx: &Context, flags: &IngressFlags) {
    let service = flags.publish_service.clone();
    process.spawn("ingress-status", Publisher::new(ctx, true, service).run());
}

pub(in crate::cli) fn start_ingress(
    agent: &Agent<'_>,
    process: &mut Process,
    ctx: &Context,
    policy: Option<Evaluator>,
    arbiter: svcnet_ports::Arbiter,
) -> anyhow::Result<()> {
    let flags = &agent.flags.ingress_flags;
    ingress::start(
        process,
        ctx,
        agent.cluster,
        flags,
        ingress::IngressNode {
            node_ips: Some(agent.ips),
            kubeconfig: agent.kubeconfig,
        },
        policy,
        arbiter,
    )?;

    // In a svcnet cluster, the server writes the status.
    if !agent.registers_node {
        let service = flags.publish_service.clone();
        process.spawn("ingress-status", Publisher::new(ctx, false, service).run());
    }
    Ok(())
}

/// Starts the lab's kubelet, if this node belongs to a lab.
pub(in crate::cli) fn start_lab_pods(agent: &Agent<'_>, process: &mut Process, ctx: &Context) {
    let Some(lab) = agent.flags.lab() else {
        return;
    };

    let machine = Machine::this();
    let has_dns = agent.flags.runs(AgentRole::Dns);
    let config = svcnet_lab_kubelet::Config {
        pods: svcnet_lab_kubelet::pod::Config {
            node_ips: agent.ips.iter().collect(),
            capacity: Capacity {
                cpu: 1000 * machine.cpus as u64,
                memory: 1024 * machine.memory_kib,
            },
            cluster_dns: ClusterDns {
                addresses: if has_dns { agent.cluster.dns() } else { Vec::new() },
                domain: agent.cluster.cluster_domain.clone(),
            },
            lab: Lab {
                name: lab.to_string(),
                option: lab.option(),
                images: LabDir::of(lab).images(),
                engine: LabDir::of(lab).engine(),
            },
        },
        kubeconfig: agent.kubeconfig.to_path_buf(),
        supervisor: vec![container::SUPERVISOR.into()],
    };
    process.spawn("pods", Kubelet::new(config, ctx).run());
}

/// Cleans up abandoned Pods of `svcnet pod run`, and adds the handlers for their logs and for `svcnet test`.
pub(in crate::cli) fn serve_process_pods(agent: &Agent<'_>, process: &mut Process, ctx: &Context) {
    if let Some(scope) = agent.local_pod_scope(ctx) {
        process.spawn(
            "process-pods",
            svcnet_lab::pod::AbandonedPods::new(ctx, scope).run(),
        );
    }
    pod_logs::serve_processes(process, ctx);

    let pod_run_flags = match agent.flags.lab() {
        Some(_) => None,
        None => Some(pod_run_flags(agent, ctx)),
    };

    let config = svcnet_connectivity::agent::Config {
        data_dir: ctx.data_dir.clone(),
        pod_run_flags,
    };
    svcnet_connectivity::agent::serve(&process.routes, config);
}

/// The flags with which `svcnet pod run` starts a pod on this node.
fn pod_run_flags(agent: &Agent<'_>, ctx: &Context) -> Vec<OsString> {
    let addresses: Vec<String> = agent.ips.iter().map(|ip| ip.to_string()).collect();
    vec![
        "--node-name".into(),
        ctx.node_name.clone().into(),
        "--node-ip".into(),
        addresses.join(",").into(),
        "--run-dir".into(),
        ctx.run_dir.clone().into(),
        "--kubeconfig".into(),
        agent.kubeconfig.into(),
    ]
}

/// Adds the agent's handlers for the traffic figures of the dashboard.
pub(in crate::cli) fn serve_dashboard_data(process: &Process) {
    let metrics = process.render_metrics();
    process.routes.add(REQUESTS, move |NoParameters {}| {
        Ok(RequestCounts::parse(&metrics()))
    });
    process.routes.add(FLOWS, |query| FlowTable::read(&query));
}

/// Runs `svcnet status --watch`.
pub(in crate::cli) fn watch_status(
    inspect: &InspectFlags,
    output: Output,
    data_dir: &Path,
) -> anyhow::Result<()> {
    inspect.require_cluster()?;

    let format = match output {
        Output::Text => WatchFormat::Text,
        Output::Json => WatchFormat::Json,
    };

    block_on(async {
        let (agents, _) = inspect.agents().await?;
        svcnet_ui::watch_on_host(agents.client().clone(), format, Some(data_dir.to_path_buf())).await
    })
}

/// Returns the client host of the lab with this kubeconfig, if `source` names it.
pub(in crate::cli) fn lab_client(source: &str, kubeconfig: &Path) -> Option<ClientHost> {
    if source != Member::Client.to_string() {
        return None;
    }

    let lab = svcnet_lab::state::labs()
        .into_iter()
        .find(|lab| LabDir::of(lab).kubeconfig() == kubeconfig)?;
    let record = LabDir::of(&lab).record().ok()?;
    let addresses = record.stack.segment_addresses(&Member::Client);

    Some(ClientHost {
        name: Member::Client.to_string(),
        addresses: addresses.iter().map(ipnet::IpNet::addr).collect(),
        netns: NetNs::open(&lab.netns(&Member::Client)).ok()?,
    })
}

/// The error for a host without a cluster. It suggests the same command in a lab, if there is one.
pub(in crate::cli) fn no_cluster_message() -> String {
    let Some(lab) = svcnet_lab::state::labs().into_iter().next() else {
        return "svcnet is not running on this host, which has not joined a cluster. `svcnet server` starts \
                a cluster, `svcnet lab up` a test lab"
            .to_string();
    };

    let arguments: Vec<String> = std::env::args().skip(1).collect();
    // A browser cannot reach the loopback interface of a lab's node.
    let command = match arguments.first() {
        Some(command) if command == "ui" => format!("ui{}", lab.option()),
        _ => format!("exec{} n1 -- svcnet {}", lab.option(), arguments.join(" ")),
    };
    format!("svcnet is not running on this host. There is a lab: svcnet lab {command}")
}

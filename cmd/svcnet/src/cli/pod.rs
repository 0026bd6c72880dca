//! `svcnet pod`: run a process as a pod.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Subcommand;
use svcnet_api::names;
use svcnet_api::types::NodeIps;
use svcnet_api::wellknown::DEFAULT_RUN_DIR;
use svcnet_lab::pod::{self, ContainerPort, PodSpec, Responder, spec};
use svcnet_runtime::connect;
use svcnet_runtime::telemetry::{self, LogFormat};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::flags::host_name;
use crate::settings::Installed;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Run(RunArgs),
    /// Stop a pod of `svcnet pod run` on this node, or clean up after one that was killed
    Rm(RmArgs),
    /// Run the built-in responder in this network namespace
    #[command(hide = true)]
    Respond(RespondArgs),
}

/// Run a process as a pod, until the pod is deleted or this command is stopped
///
/// The process gets a network namespace, an address from the CNI plugin, and a Pod object that is Ready while
/// the process listens on its ports. If it exits, it is restarted with the back-off of a kubelet. `kubectl
/// logs` shows its output.
///
/// Without a command, a built-in responder runs. Over HTTP, / and /hostname return the pod's name, and
/// /clientip returns the client's address and port. Over plain TCP and UDP, send the word hostname or
/// clientip.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  svcnet pod run web1 --label app=nginx --container-port 80
  svcnet pod run dns1 --label app=dns --container-port 53/udp=dns --container-port 53=dns-tcp
  svcnet pod run web2 --label app=nginx --container-port 8080=http -- python3 -m http.server 8080")]
pub(crate) struct RunArgs {
    /// Name of the pod
    name: String,
    #[command(flatten)]
    pod: PodFlags,
    /// Name of the pod's network namespace [default: pod-NAMESPACE-NAME]
    #[arg(long, value_name = "NAME")]
    netns: Option<String>,
    /// Name of this node [default: the host name]
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Address of this node for the Pod's status, or one of each family, separated by a comma
    #[arg(long, value_name = "ADDRESS")]
    node_ip: Option<NodeIps>,
    #[command(flatten)]
    api: ApiArgs,
}

/// Flags of `svcnet pod run` and `svcnet lab pod run`.
#[derive(Debug, clap::Args)]
pub(super) struct PodFlags {
    /// Program and arguments [default: an HTTP server that returns the pod's name (/, /hostname) and the
    /// client's address (/clientip)]
    #[arg(last = true, value_name = "COMMAND")]
    pub(super) command: Vec<String>,
    /// Namespace of the Pod object
    #[arg(long, short, default_value = "default")]
    pub(super) namespace: String,
    /// Label, as KEY=VALUE; can be repeated
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = spec::parse_label)]
    pub(super) label: Vec<(String, String)>,
    /// Port that the pod listens on, as NUMBER[/udp][=NAME]; can be repeated
    #[arg(long, value_name = "PORT")]
    pub(super) container_port: Vec<ContainerPort>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RmArgs {
    /// Name of the pod
    name: String,
    /// Namespace of the Pod object
    #[arg(long, short, default_value = "default")]
    namespace: String,
    /// Name of the pod's network namespace [default: pod-NAMESPACE-NAME]
    #[arg(long, value_name = "NAME")]
    netns: Option<String>,
    #[command(flatten)]
    api: ApiArgs,
}

#[derive(Debug, clap::Args)]
struct ApiArgs {
    /// --run-dir of this node's agent
    #[arg(long, value_name = "DIR", default_value = DEFAULT_RUN_DIR)]
    run_dir: PathBuf,
    /// Kubeconfig of the API server
    /// [default: /etc/svcnet/kubeconfig.yaml, else that of this node's agent]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RespondArgs {
    /// Name to respond with
    #[arg(long, env = "HOSTNAME", default_value = "svcnet")]
    name: String,
    /// Text before the name in the response to /
    #[arg(long, value_name = "TEXT")]
    greeting: Option<String>,
    /// Port to listen on, as NUMBER[/udp]; can be repeated
    #[arg(long, value_name = "PORT")]
    container_port: Vec<ContainerPort>,
}

impl ApiArgs {
    fn kubeconfig(&self) -> PathBuf {
        self.kubeconfig.clone().unwrap_or_else(|| {
            let installed = Installed::load();
            installed.kubeconfig(&installed.data_dir())
        })
    }
}

fn netns_name(netns: Option<String>, namespace: &str, name: &str) -> String {
    netns.unwrap_or_else(|| format!("pod-{namespace}-{name}"))
}

pub(crate) fn run(command: Command) -> anyhow::Result<()> {
    // A supervisor is nearly always idle: one thread is enough.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the runtime")?;

    let result = runtime.block_on(async {
        match command {
            Command::Run(args) => run_pod(args).await,
            Command::Rm(args) => {
                let netns = netns_name(args.netns, &args.namespace, &args.name);
                let client = connect::client(&args.api.kubeconfig()).await.ok();
                Ok(pod::remove(&args.name, &netns, &args.api.run_dir, client.as_ref()).await?)
            }
            Command::Respond(args) => respond(args).await,
        }
    });

    runtime.shutdown_background();
    result
}

async fn respond(args: RespondArgs) -> anyhow::Result<()> {
    let responder = Responder {
        name: args.name,
        greeting: args.greeting,
        ports: args.container_port,
    };

    // PID 1 of a container only receives the signals that it handles.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        result = responder.run() => Ok(result?),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}

async fn run_pod(args: RunArgs) -> anyhow::Result<()> {
    telemetry::log_to_stderr("info", LogFormat::Text)?;
    let problems = names::dns_subdomain(&args.name).join("; ");
    anyhow::ensure!(
        problems.is_empty(),
        "{:?} is not a valid pod name: {problems}",
        args.name
    );

    let pod = PodSpec {
        netns: netns_name(args.netns, &args.pod.namespace, &args.name),
        name: args.name,
        namespace: args.pod.namespace,
        labels: args.pod.label.into_iter().collect(),
        ports: args.pod.container_port,
        command: args.pod.command,
        node: args.node_name.unwrap_or_else(host_name),
        host_ips: args.node_ip,
        run_dir: args.api.run_dir.clone(),
    };

    let client = connect::client(&args.api.kubeconfig()).await?;
    let shutdown = CancellationToken::new();
    stop_on_signals(shutdown.clone())?;
    pod::run(pod, client, shutdown).await
}

fn stop_on_signals(shutdown: CancellationToken) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;

    svcnet_runtime::task::spawn(async move {
        // Further signals are ignored, so that the pod is removed completely.
        loop {
            tokio::select! {
                _ = terminate.recv() => shutdown.cancel(),
                _ = interrupt.recv() => shutdown.cancel(),
                _ = hangup.recv() => {}
            }
        }
    });
    Ok(())
}

//! `svcnet ingress`: the ingress alone, its access log, and reports about manifests.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context as _;
use clap::Args;
use svcnet_agent_api::NoParameters;
use svcnet_api::connection_policy::ConnectionPolicy;
use svcnet_api::types::NodeIps;
use svcnet_api::wellknown::component;
use svcnet_handover::Part;
use svcnet_ingress::dataplane::incidents::INCIDENTS;
use svcnet_ingress::report::Objects;
use svcnet_ingress::responses::RESPONSES;
use svcnet_ingress::wire::Entry;
use svcnet_ingress::{Facts, IngressRole, Publisher};
use svcnet_policy::userspace::Evaluator;
use svcnet_ports::{Arbiter, Role};
use svcnet_runtime::{Context, connect, ops, reported};
use svcnet_text::terminal;
use svcnet_why::gather::run_requests;

use super::ingress_flags::IngressFlags;
use super::local_agent::{InspectFlags, Output};
use super::single_role::SingleRole;
use super::{block_on, exit_code, input, ports};
use crate::flags::{Cluster, parse_socket_addr};
use crate::process::Process;
use crate::settings::{Problems, SettingSources};

const OPS_PORT: u16 = 10254;

/// The node on which the ingress runs.
pub(super) struct IngressNode<'a> {
    /// The addresses of the Pod that represents the ingress. Without them, no Pod is created.
    pub(super) node_ips: Option<NodeIps>,
    pub(super) kubeconfig: &'a Path,
}

pub(super) fn start(
    process: &mut Process,
    ctx: &Context,
    cluster: &Cluster,
    flags: &IngressFlags,
    IngressNode { node_ips, kubeconfig }: IngressNode<'_>,
    policy: Option<Evaluator>,
    arbiter: Arbiter,
) -> anyhow::Result<()> {
    let config = svcnet_ingress::Config {
        threads: flags.ingress_threads.unwrap_or_else(cpu_count),
        dns: cluster.dns(),
        domain: cluster.cluster_domain.clone(),
        host_ports: flags.ingress_host_ports,
        node_ips: node_ips.into_iter().flat_map(NodeIps::iter).collect(),
        policy: policy.map(|policy| Arc::new(policy) as Arc<dyn ConnectionPolicy>),
        default_certificate: flags.default_ssl_certificate.clone(),
        default_service: flags.default_backend_service.clone(),
        has_service: flags.publish_service.is_some(),
        access_log: flags.ingress_access_log.clone(),
        shutdown: process.stopping.clone(),
    };

    let restart = svcnet_ingress::Restart::new(process.handover(Part::Ingress), kubeconfig.into());
    let role = IngressRole::with_arbiter(config, ctx, restart, arbiter)?;

    let responses = role.responses();
    process
        .routes
        .add(RESPONSES, move |NoParameters {}| Ok(responses.read()));
    let reader = role.responses();
    process
        .routes
        .add(INCIDENTS, move |NoParameters {}| Ok(reader.incidents()));
    super::pod_logs::serve_ingress(process, ctx, role.recent_lines());
    process.spawn_draining("ingress", role.run());
    Ok(())
}

fn cpu_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Run only the ingress, which routes HTTP and HTTPS requests to Services, or inspect it
///
/// Serves Ingresses written for ingress-nginx, including their annotations, without reloads. Listens on ports
/// 10080 and 10443, and on 80 and 443 while they are free. Under another Kubernetes, it also writes the
/// status of Ingresses.
#[derive(Debug, Args)]
#[command(
    subcommand_help_heading = "Inspect Ingresses",
    after_help = "\
Examples:
  # Check manifests written for ingress-nginx
  svcnet ingress report -f manifests/

  # Check the Ingresses in the cluster
  svcnet ingress report

  # Follow the requests to one host
  svcnet ingress log shop.test"
)]
pub(crate) struct IngressArgs {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    single_role: SingleRole,
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    ingress: IngressFlags,
}

/// The subcommands. Without one, `svcnet ingress` runs the role.
#[derive(Debug, clap::Subcommand)]
enum Command {
    Report(ReportArgs),
    Log(LogArgs),
}

/// Report how svcnet handles Ingresses written for ingress-nginx
///
/// Checks the cluster or manifest files, and lists what is served, what has no effect, what is rejected, and
/// where svcnet behaves differently. Exits with status 1 if anything is rejected or unreadable, or if an
/// Ingress in the cluster has no IngressClass.
#[derive(Debug, Args)]
struct ReportArgs {
    /// Manifest file, directory, or - for standard input; can be repeated
    #[arg(long, short, value_name = "PATH")]
    filename: Vec<PathBuf>,
    #[command(flatten)]
    inspect: InspectFlags,
}

/// Follow the access log of this node's ingress
#[derive(Debug, Args)]
struct LogArgs {
    /// Show only requests to this host
    host: Option<String>,
    /// Address of the svcnet process that serves Ingresses on this host
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:10249",
          value_parser = parse_socket_addr, hide = true)]
    metrics_bind_address: SocketAddr,
    /// Output format; json prints one object per line
    #[arg(long, short, value_enum, value_name = "FORMAT", default_value_t = Output::Text)]
    output: Output,
    /// Alias of --output json
    #[arg(long, hide = true, conflicts_with = "output")]
    json: bool,
}

pub(crate) fn run(args: &IngressArgs, sources: &SettingSources) -> anyhow::Result<ExitCode> {
    match &args.command {
        Some(Command::Report(report)) => return run_report(report),
        Some(Command::Log(log)) => return follow_access_log(log),
        None => {}
    }

    let mut problems = Problems::new(sources);
    args.cluster.check(&mut problems);

    args.single_role
        .run("ingress", OPS_PORT, problems, |process, ctx| {
            process.spawn(
                "ingress-status",
                Publisher::new(ctx, false, args.ingress.publish_service.clone()).run(),
            );

            let config = svcnet_ports::Config::new(Role::IngressProcess, &[Role::Ingress]);
            let arbiter = ports::start_arbiter(process, ctx, &args.cluster, config);
            start(
                process,
                ctx,
                &args.cluster,
                &args.ingress,
                IngressNode {
                    node_ips: args.single_role.node.node_ip,
                    kubeconfig: &args.single_role.kubeconfig(),
                },
                None,
                arbiter,
            )
        })?;
    Ok(ExitCode::SUCCESS)
}

fn run_report(args: &ReportArgs) -> anyhow::Result<ExitCode> {
    svcnet_netlink::signal::exit_on_broken_pipe();
    let mut objects = Objects::default();

    if args.filename.is_empty() {
        args.inspect.require_cluster()?;
        let kubeconfig = args.inspect.kubeconfig(&args.inspect.data_dir());
        block_on(run_requests(&kubeconfig, async {
            let client = connect::client(&kubeconfig).await?;
            anyhow::Ok(objects.read_ingresses(&client).await?)
        }))?;
    }

    for path in &args.filename {
        if path == Path::new(input::STDIN) || !path.is_dir() {
            let text = input::read_manifest(path)?;
            objects.add_manifest(&text).with_context(|| input::name(path))?;
        } else {
            read_files(path, &mut objects)?;
        }
    }

    let report = objects.report();
    print!("{report}");
    Ok(exit_code(report.is_complete()))
}

/// Reads all YAML and JSON files at or below a path. A bad file does not hide the others.
fn read_files(path: &Path, objects: &mut Objects) -> anyhow::Result<()> {
    if !path.is_dir() {
        let text = input::read(path)?;
        return objects.add_manifest(&text).with_context(|| input::name(path));
    }

    let entries = std::fs::read_dir(path).with_context(|| format!("read {}", path.display()))?;
    let mut paths = entries
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<Vec<_>, _>>()?;
    paths.sort();

    for entry in paths {
        let name = entry.file_name().unwrap_or_default().to_string_lossy();
        let extension = entry.extension().and_then(|extension| extension.to_str());
        let is_manifest = entry.is_dir() || matches!(extension, Some("yaml" | "yml" | "json"));

        if matches!(&*name, "kustomization.yaml" | "kustomization.yml") {
            eprintln!(
                "svcnet: {} is not applied; for its result: kubectl kustomize {} | svcnet ingress report -f \
                 -",
                entry.display(),
                path.display()
            );
        } else if is_manifest
            && !name.starts_with('.')
            && let Err(error) = read_files(&entry, objects)
        {
            objects.add_unread(format!("{error:#}"));
        }
    }
    Ok(())
}

fn follow_access_log(args: &LogArgs) -> anyhow::Result<ExitCode> {
    svcnet_netlink::signal::exit_on_broken_pipe();
    let address = args.metrics_bind_address;
    let status = ops::status(address).with_context(|| format!("no svcnet process answers at {address}"))?;
    let socket = reported::<Facts>(&status, component::INGRESS)
        .map(|facts| facts.log)
        .filter(|socket| !socket.as_os_str().is_empty())
        .with_context(|| format!("the process at {address} serves no Ingresses"))?;
    let stream = UnixStream::connect(&socket).with_context(|| format!("connect to {}", socket.display()))?;

    for line in BufReader::new(stream).lines() {
        let line = line?;
        let entry: Entry = serde_json::from_str(&line).context("read the log")?;
        let host = entry.host.split(':').next().unwrap_or_default();

        if let Some(host_filter) = &args.host
            && !host_filter.eq_ignore_ascii_case(host)
        {
            continue;
        }

        let mut out = terminal::stdout();
        if args.json || args.output == Output::Json {
            writeln!(out, "{line}")?;
        } else {
            writeln!(out, "{entry}")?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

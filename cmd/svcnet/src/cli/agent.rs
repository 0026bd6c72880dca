//! `svcnet agent`: all roles of a node in one process.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use svcnet_agent_api::NoParameters;
use svcnet_api::types::NodeIps;
use svcnet_api::wellknown::{OWN_LINKS, ROLE_SERVER};
use svcnet_check::cluster_ranges::{NodeStart, RangesOf, gateways_stay_reachable};
use svcnet_cleanup::HostRecord;
use svcnet_cni::CniDaemon;
use svcnet_cni::isolation::Isolation;
use svcnet_handover::Part;
use svcnet_ingress::Publisher;
use svcnet_join::{LeftoverToken, Member, Membership, TokenSettings, remove_token};
use svcnet_lab::names::{LabName, NameError};
use svcnet_lab::state::LabDir;
use svcnet_lab_kubelet::Kubelet;
use svcnet_lab_kubelet::pod::{Capacity, ClusterDns, Lab};
use svcnet_netlink::Rtnl;
use svcnet_netlink::nft::Family;
use svcnet_netlink::probe_source::ProbeSource;
use svcnet_netlink::underlay::Choice;
use svcnet_node::{Machine, NodeRole, RolesNote, host_address};
use svcnet_overlay::Mode;
use svcnet_policy::PolicyRole;
use svcnet_policy::attach::Attacher;
use svcnet_policy::drops::DROPS;
use svcnet_policy::userspace::Evaluator;
use svcnet_proxy::inspect::Inspector;
use svcnet_readiness::Prober;
use svcnet_runtime::join::{JoinToken, TokenReach};
use svcnet_runtime::{Context, HostId, discover_servers, follow_servers, renew};
use tokio::sync::watch;

use super::announcer::{self, AnnouncerFlags};
use super::container;
use super::dns::{self, DnsFlags};
use super::ingress::{self, IngressFlags};
use super::inspection;
use super::isolation::PolicyIsolation;
use super::overlay::{self, NetworkFlags};
use super::proxy::{self, ProxyFlags};
use crate::flags::{
    Cluster, KubeconfigFlags, List, NodeFlags, OpsFlags, ProcessFlags, RestartFlags, list_of,
};
use crate::k3s;
use crate::process::{self, Process};
use crate::settings::{GivenSettings, Problems};

pub(super) const OPS_PORT: u16 = 10249;
/// The values of `--disable`.
const ROLES: [&str; 7] = ["overlay", "policy", "cni", "proxy", "dns", "announcer", "ingress"];

/// Flags of an agent, whether alone or inside a server process.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Node")]
pub(crate) struct AgentFlags {
    /// Do not run these roles, separated by commas: overlay, policy, cni, proxy, dns, announcer, ingress
    #[arg(long, value_name = "ROLES", default_value = "", hide_default_value = true,
          value_parser = |text: &str| list_of(text, role))]
    disable: List<&'static str>,
    #[command(flatten)]
    pub(super) network: NetworkFlags,
    #[command(flatten)]
    proxy: ProxyFlags,
    #[command(flatten)]
    dns: DnsFlags,
    #[command(flatten)]
    announcer: AnnouncerFlags,
    /// Serve Ingress objects: true or false [default: true; false with --kubeconfig, where another controller may do it]
    #[arg(long, value_name = "BOOL", help_heading = "Ingress", num_args = 0..=1, default_missing_value = "true",
          value_parser = str::parse::<bool>, action = clap::ArgAction::Set)]
    ingress: Option<bool>,
    #[command(flatten)]
    pub(super) serving: IngressFlags,
    #[command(flatten)]
    runtimes: RuntimeFlags,
    /// Run the pods of this node as sandboxed processes, as a node of this lab. `svcnet lab up` sets it; empty where a kubelet runs them
    #[arg(long, value_name = "LAB", default_value = "", hide = true, value_parser = |text: &str| list_of(text, lab))]
    lab_pods: List<LabName>,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Pod network")]
struct RuntimeFlags {
    /// Write the network configuration for container runtimes to this directory (usually /etc/cni/net.d)
    #[arg(long, value_name = "DIR")]
    cni_conf_dir: Option<PathBuf>,
    /// Install the CNI plugin in this directory (usually /opt/cni/bin)
    #[arg(long, value_name = "DIR")]
    cni_bin_dir: Option<PathBuf>,
    /// Socket of the container runtime, which knows the labels of pods that are not in the API
    /// [default: the usual one of containerd or CRI-O, if it exists]
    #[arg(long, value_name = "PATH")]
    cri_socket: Option<PathBuf>,
}

fn role(name: &str) -> Result<&'static str, String> {
    let known = ROLES.into_iter().find(|role| *role == name);
    let hint = k3s::component_hint(name).map_or(String::new(), |hint| format!("; {hint}"));
    known.ok_or_else(|| format!("{name:?} is not a role of an agent ({}){hint}", ROLES.join(", ")))
}

fn lab(name: &str) -> Result<LabName, String> {
    name.parse().map_err(|error: NameError| error.to_string())
}

impl AgentFlags {
    /// The lab whose pods this agent runs.
    fn lab(&self) -> Option<&LabName> {
        self.lab_pods.first()
    }

    pub(super) fn runs(&self, role: &str) -> bool {
        !self.disable.contains(&role)
    }
}

/// Run everything that a node needs in one process: overlay, NetworkPolicy, CNI daemon, proxy, DNS, announcer, ingress
///
/// The agent joins a svcnet server with a token, which contains the hash of the server's CA: it sends nothing to any other
/// server. With a kubeconfig it works under any Kubernetes API, in place of kube-proxy, flannel, CoreDNS and MetalLB. It
/// keeps the last known state of the cluster on disk, so it can start while the server is away, and its rules stay in the
/// kernel when it stops.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  svcnet agent --server https://10.0.0.1:6443 --token-file FILE    a token of `svcnet token create --role join --node NAME`
  svcnet agent                                                     later starts need neither
  svcnet agent --kubeconfig /etc/kubernetes/kubelet.conf --disable overlay,cni,dns    in place of kube-proxy")]
#[command(next_help_heading = "API")]
pub(crate) struct Args {
    #[command(flatten)]
    process: ProcessFlags,
    #[command(flatten)]
    ops: OpsFlags,
    #[command(flatten)]
    node: NodeFlags,
    /// Server to join, as in https://10.0.0.1:6443; if several share a datastore, list them separated by commas, and the agent
    /// fails over between them
    #[arg(long, value_name = "URLS")]
    server: Option<String>,
    /// Join token. Other users of this host can see it here; --token-file and SVCNET_TOKEN_FILE hide it
    #[arg(long, value_name = "TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// File with the join token, which `svcnet token create --role join --node NAME` prints on the server
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    api: KubeconfigFlags,
    /// Create and update this node's Node object and Lease: true or false
    /// [default: true; false with --kubeconfig, where a kubelet does it]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true",
          value_parser = str::parse::<bool>, action = clap::ArgAction::Set)]
    register_node: Option<bool>,
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    agent: AgentFlags,
    #[command(flatten)]
    restart: RestartFlags,
}

pub(crate) fn run(args: &Args, given: &GivenSettings) -> anyhow::Result<()> {
    let mut problems = Problems::new(given);
    let dirs = &args.process.dirs;
    let kubeconfig = args.api.path(dirs);
    let name = args.node.name.name(&mut problems);
    let token = args.token(kubeconfig.exists(), &mut problems);
    args.cluster.check(&mut problems);
    if args.server.is_none() && !kubeconfig.exists() {
        problems.add(
            "server",
            format_args!(
                "an agent needs --server and --token-file to join (the server prints the commands when it starts), or --kubeconfig; \
                 {} does not exist{}",
                kubeconfig.display(),
                hint_for_k3s()
            ),
        );
    }
    problems.check()?;
    // A kubeconfig from the user belongs to another Kubernetes, or is renewed by other means.
    let is_own = args.api.kubeconfig.is_none();
    let membership = Membership {
        kubeconfig,
        facts: svcnet_join::facts_path(&dirs.data_dir),
        server: args.server.clone().filter(|_| is_own),
        token,
        node: name.clone(),
    };
    let restart = args.restart.config(&args.process.dirs);
    process::run(&args.process.logging, restart, async |process| {
        process.serve_ops(args.ops.address(OPS_PORT)).await?;
        let mut underlay = args.underlay(&membership);
        let mut ips = host_address::node_ips(&process.start, args.node.node_ip, &underlay).await;
        let member = svcnet_join::establish(&membership, ips.primary(), &process.start).await?;
        if let Some((id, reach)) = member.as_ref().and_then(|member| member.unneeded_token.as_ref())
            && let Some(left) = forget_token(given, id, reach.as_ref())
        {
            process.start.tell(left);
        }
        let cluster = args.cluster_of(given, member.as_ref())?;
        let start = NodeStart {
            server: Some(membership.server.as_deref().unwrap_or_default()),
            has_overlay: args.agent.runs("overlay"),
            has_run: dirs.cache().exists(),
        };
        cluster.check_on_host(given, start)?;
        let ctx = process
            .context(&membership.kubeconfig, &name, dirs, Some(dirs.cache()))
            .await?;
        if is_own && (member.is_some() || membership.facts.exists()) {
            let kubeconfig = membership.kubeconfig.clone();
            let renewing = renew::keep(ctx.client.clone(), kubeconfig, name.clone(), ctx.shutdown.clone());
            process.spawn("certificate", renewing);
        }
        if underlay.is_open() && member.is_some_and(|member| member.is_new) {
            ips = choose_address(process, &ctx, &membership, (ips, &mut underlay)).await?;
        }
        let agent = Agent {
            flags: &args.agent,
            cluster: &cluster,
            ips,
            underlay: &underlay,
            ranges_of: RangesOf::OtherServer,
            registers_node: args.register_node.unwrap_or(is_own),
            kubeconfig: &membership.kubeconfig,
            follows: is_own.then_some(&*membership.kubeconfig),
        };
        agent.wait_for_other_host(process, &ctx).await;
        agent.start(process, &ctx)
    })
    .inspect_err(|_| svcnet_cleanup::free_gateways())
}

/// Chooses between the address of the default route and that in a server's network, once, when a node joins.
async fn choose_address(
    process: &Process,
    ctx: &Context,
    membership: &Membership,
    (ips, underlay): (NodeIps, &mut Choice),
) -> anyhow::Result<NodeIps> {
    let Some(server) = host_address::server_on_another_link(&ctx.client, ips.primary()).await else {
        return Ok(ips);
    };
    membership.pin_server(server)?;
    underlay.reach = Some(server);
    let chosen = host_address::node_ips(&process.start, None, underlay).await;
    tracing::info!(
        "this node has the address {}, because the server {server} is in the same network; --node-ip {} chooses the address of the \
         default route",
        chosen.primary(),
        ips.primary()
    );
    Ok(chosen)
}

/// Removes the token of a node that has joined from its settings, as far as they are in the configuration file.
fn forget_token(given: &GivenSettings, id: &str, reach: Option<&TokenReach>) -> Option<LeftoverToken> {
    let flag = if given.has("token") { "token" } else { "token-file" };
    let in_effect = given.has(flag).then(|| given.name(flag));
    let settings = TokenSettings {
        file: given.file_with("token"),
        in_effect: in_effect.as_deref(),
        is_in_file: flag == "token" && given.is_from_file(flag),
    };
    remove_token(settings, id, reach)
}

/// For users who come from k3s with its variables set.
fn hint_for_k3s() -> &'static str {
    let is_set = |name| std::env::var_os(name).is_some();
    if ["K3S_URL", "K3S_TOKEN", "K3S_TOKEN_FILE"].into_iter().any(is_set) {
        ". svcnet does not read the variables of k3s: set SVCNET_SERVER, and SVCNET_TOKEN or SVCNET_TOKEN_FILE"
    } else {
        ""
    }
}

impl Args {
    /// The settings of the cluster: those that were given here, else what its server reported.
    fn cluster_of(&self, given: &GivenSettings, member: Option<&Member>) -> anyhow::Result<Cluster> {
        let mut cluster = self.cluster.clone();
        if let Some(member) = member {
            cluster.adopt(given, &member.facts)?;
            let reported = member.facts.cluster_cidr.parse();
            cluster.range_known =
                self.api.kubeconfig.is_none() && reported.as_ref() == Ok(&cluster.cluster_cidr);
            let mut problems = Problems::new(given);
            cluster.check(&mut problems);
            problems.check()?;
        }
        Ok(cluster)
    }

    /// How to find the interface towards the other nodes: by the flags, else as chosen when the node joined.
    fn underlay(&self, membership: &Membership) -> Choice {
        let mut choice = self.agent.network.underlay(self.node.node_ip);
        if choice.is_open() && self.api.kubeconfig.is_none() {
            choice.reach = membership.pinned_server();
        }
        choice
    }

    fn token(&self, has_joined: bool, problems: &mut Problems<'_>) -> Option<JoinToken> {
        let (flag, text) = match (&self.token, &self.token_file) {
            (Some(text), _) => ("token", text.clone()),
            (None, Some(path)) => match svcnet_text::read(path) {
                Ok(text) => ("token-file", text),
                // Deleted after joining, as it should be.
                Err(error) if error.kind() == ErrorKind::NotFound && has_joined => return None,
                Err(error) => {
                    problems.add("token-file", format_args!("{}: {error}", path.display()));
                    return None;
                }
            },
            (None, None) => {
                if self.server.is_some() && !has_joined {
                    problems.add(
                        "token-file",
                        "joining needs a token; `svcnet token create --role join --node NAME` on the server creates one",
                    );
                }
                return None;
            }
        };
        // The error does not repeat the secret.
        text.parse().map_err(|error| problems.add(flag, error)).ok()
    }
}

/// An agent that is about to start.
pub(super) struct Agent<'a> {
    pub(super) flags: &'a AgentFlags,
    pub(super) cluster: &'a Cluster,
    pub(super) ips: NodeIps,
    /// How to find the interface towards the other nodes; with an address only if `--node-ip` gave one.
    pub(super) underlay: &'a Choice,
    pub(super) ranges_of: RangesOf,
    /// False where a kubelet does it.
    pub(super) registers_node: bool,
    pub(super) kubeconfig: &'a Path,
    /// The kubeconfig of an agent that follows its server to another address.
    pub(super) follows: Option<&'a Path>,
}

impl Agent<'_> {
    /// Waits while another host runs under this node's name.
    pub(super) async fn wait_for_other_host(&self, process: &Process, ctx: &Context) {
        if self.registers_node {
            let host = HostId::this(Some(self.ips.primary()));
            svcnet_node::wait_for_other_host(ctx.client.clone(), &ctx.node_name, host, &process.start).await;
        }
    }

    /// Starts the node's roles and the watches that they share.
    pub(super) fn start(&self, process: &mut Process, ctx: &Context) -> anyhow::Result<()> {
        let Self { flags, cluster, .. } = *self;
        if self.registers_node {
            self.start_node(process, ctx)?;
        }
        let serves_ingress = flags.runs("ingress") && flags.ingress.unwrap_or(self.registers_node);
        let mut roles: Vec<&str> = ROLES.into_iter().filter(|role| flags.runs(role)).collect();
        roles.retain(|role| *role != "ingress" || serves_ingress);
        if self.ranges_of == RangesOf::ThisServer {
            roles.push(ROLE_SERVER);
        }
        process.spawn("roles", RolesNote::new(ctx, &roles).run());
        if self.follows.is_some() || self.ranges_of == RangesOf::ThisServer {
            process.spawn("servers", discover_servers(ctx, self.kubeconfig));
        }
        if flags.runs("overlay") {
            let gateways = gateways_stay_reachable(cluster.ranges(), self.ranges_of, ctx.shutdown.clone());
            process.spawn("gateways", gateways);
            let wireguard =
                flags
                    .network
                    .wireguard(cluster, self.kubeconfig, self.ranges_of == RangesOf::ThisServer);
            overlay::start(process, ctx, cluster, &flags.network, self.underlay, wireguard)?;
        }
        let policy = flags.runs("policy").then(|| self.start_policy(process, ctx));
        let (attacher, evaluator) = policy.transpose()?.unzip();
        let probe_source = flags.runs("cni").then(|| self.start_cni(process, ctx, attacher));
        let probe_source = probe_source.transpose()?;
        let proxy = flags
            .runs("proxy")
            .then(|| self.start_proxy(process, ctx, evaluator.clone()));
        self.start_inspection(process, ctx, proxy);
        if flags.runs("dns") {
            dns::start(process, ctx, cluster, &flags.dns)?;
        }
        if flags.runs("announcer") {
            // A detected address may change: then the announcer follows the Node object.
            let is_fixed = !self.registers_node || self.underlay.address.is_some();
            let moved = announcer::start(process, ctx, &flags.announcer, is_fixed.then_some(self.ips))?;
            if let Some(kubeconfig) = self.follows {
                let (client, kubeconfig) = (ctx.client.clone(), kubeconfig.to_path_buf());
                process.restart_after(async move { follow_servers(&client, &kubeconfig, moved).await });
            }
        }
        if serves_ingress {
            let node = (Some(self.ips), self.kubeconfig);
            ingress::start(process, ctx, cluster, &flags.serving, node, evaluator)?;
            if !self.registers_node {
                // The controllers of svcnet do it in a cluster of its own.
                let service = flags.serving.publish_service.clone();
                process.spawn("ingress-status", Publisher::new(ctx, false, service).run());
            }
        }
        self.start_probe(process, ctx, probe_source);
        if let Some(lab) = flags.lab() {
            self.start_pods(process, ctx, lab);
        }
        ctx.informers.start();
        process.release_unused_parts();
        Ok(())
    }

    fn start_proxy(&self, process: &mut Process, ctx: &Context, policy: Option<Evaluator>) -> Inspector {
        let Self { flags, cluster, .. } = *self;
        // The node's own DNS server answers these addresses: they must not be translated.
        let node_local = if flags.runs("dns") {
            cluster.dns()
        } else {
            Vec::new()
        };
        let mut config = flags.proxy.config(cluster, node_local);
        // The announcer must be the only one to answer for an address.
        config.strict_arp |= flags.runs("announcer");
        proxy::start(process, ctx, config, policy)
    }

    fn start_inspection(&self, process: &mut Process, ctx: &Context, proxy: Option<Inspector>) {
        inspection::serve(process, ctx, self.cluster.cluster_cidr.iter().collect(), proxy);
        super::pod_logs::serve_processes(process, ctx);
        let pod_run_flags = self.flags.lab().is_none().then(|| {
            let addresses: Vec<String> = self.ips.iter().map(|ip| ip.to_string()).collect();
            let flags: [(&str, OsString); 4] = [
                ("--node-name", ctx.node_name.clone().into()),
                ("--node-ip", addresses.join(",").into()),
                ("--run-dir", ctx.run_dir.clone().into()),
                ("--kubeconfig", self.kubeconfig.into()),
            ];
            flags
                .into_iter()
                .flat_map(|(flag, value)| [flag.into(), value])
                .collect()
        });
        let config = svcnet_connectivity::agent::Config {
            data_dir: ctx.data_dir.clone(),
            pod_run_flags,
        };
        svcnet_connectivity::agent::serve(&process.routes, config);
        // In another Kubernetes, the kubelet forwards questions.
        if self.follows.is_some() || self.registers_node {
            let standby = svcnet_agent_api::stand_by(ctx.clone(), process.routes.clone());
            process.spawn("standby", standby);
        }
    }

    fn start_node(&self, process: &mut Process, ctx: &Context) -> anyhow::Result<()> {
        let config = svcnet_node::Config {
            node_ips: self.ips.iter().collect(),
            follow: Some(self.underlay.clone()).filter(|choice| choice.address.is_none()),
            pod_networks: || {
                let networks = Rtnl::open().and_then(|mut rt| svcnet_cni::bridge::networks_in_use(&mut rt));
                // On failure the node asks for no former network.
                networks.unwrap_or_default()
            },
            machine: Machine {
                runs_pods: self.flags.lab().is_some(),
                ..Machine::this()
            },
        };
        let handover = process.handover(Part::Lease);
        let role = NodeRole::new(config, ctx)?.with_handover(handover, self.kubeconfig.into());
        process.spawn("node", role.run());
        Ok(())
    }

    fn start_policy(&self, process: &mut Process, ctx: &Context) -> anyhow::Result<(Attacher, Evaluator)> {
        let networks = self.cluster.cluster_cidr.iter();
        let config = svcnet_policy::Config {
            families: networks.map(|net| Family::of(net.addr())).collect(),
            // Another network plugin could assign the relays' address to a pod.
            relays: self.flags.runs("cni") && self.flags.runs("overlay"),
        };
        let mut role = PolicyRole::new(&config, ctx)?;
        if self.cluster.range_known {
            role = role.with_known_range(self.cluster.cluster_cidr.clone());
        }
        let (ends, evaluator) = ((role.attacher(), role.evaluator()), role.evaluator());
        process
            .routes
            .add(DROPS, move |NoParameters {}| Ok(evaluator.recent_drops()?));
        process.spawn("policy", role.run());
        Ok(ends)
    }

    fn start_pods(&self, process: &mut Process, ctx: &Context, lab: &LabName) {
        let machine = Machine::this();
        let has_dns = self.flags.runs("dns");
        let config = svcnet_lab_kubelet::Config {
            pods: svcnet_lab_kubelet::pod::Config {
                node_ips: self.ips.iter().collect(),
                capacity: Capacity {
                    cpu: 1000 * machine.cpus as u64,
                    memory: 1024 * machine.memory_kib,
                },
                cluster_dns: ClusterDns {
                    addresses: if has_dns { self.cluster.dns() } else { Vec::new() },
                    domain: self.cluster.cluster_domain.clone(),
                },
                lab: Lab {
                    name: lab.to_string(),
                    option: lab.option(),
                    images: LabDir::of(lab).images(),
                    engine: LabDir::of(lab).engine(),
                },
            },
            kubeconfig: self.kubeconfig.to_path_buf(),
            supervisor: vec![container::SUPERVISOR.into()],
        };
        process.spawn("pods", Kubelet::new(config, ctx).run());
    }

    /// Returns the place on the pod network that probes start from.
    fn start_cni(
        &self,
        process: &mut Process,
        ctx: &Context,
        attacher: Option<Attacher>,
    ) -> anyhow::Result<watch::Receiver<Option<ProbeSource>>> {
        let (network, runtimes) = (&self.flags.network, &self.flags.runtimes);
        let record = HostRecord {
            cni_conf_dirs: runtimes.cni_conf_dir.iter().cloned().collect(),
            cni_bin_dirs: runtimes.cni_bin_dir.iter().cloned().collect(),
            ..HostRecord::default()
        };
        record.save(&ctx.data_dir);
        let config = svcnet_cni::Config {
            underlay: self.underlay.clone(),
            direct: !network.overlay.encapsulates(),
            mtu: network.mtu,
            cluster_dns: self.cluster.dns(),
            cluster_domain: self.cluster.cluster_domain.clone(),
            cni_conf_dir: runtimes.cni_conf_dir.clone(),
            cni_bin_dir: runtimes.cni_bin_dir.clone(),
            cri_socket: runtimes.cri_socket.clone(),
            has_kubelet: !self.registers_node,
            resolv_conf: None,
            isolation: attacher.map(|attacher| -> Arc<dyn Isolation> { Arc::new(PolicyIsolation(attacher)) }),
        };
        let mut daemon = CniDaemon::new(config, ctx)?;
        if network.overlay == Mode::Wireguard {
            daemon = daemon.with_wireguard();
        }
        let probe_source = daemon.probe_source();
        process.spawn("cni", daemon.run());
        Ok(probe_source)
    }

    /// Starts the probes that decide whether the node is ready. Without a pod network they start from the host itself.
    fn start_probe(
        &self,
        process: &mut Process,
        ctx: &Context,
        probe_source: Option<watch::Receiver<Option<ProbeSource>>>,
    ) {
        let Self { flags, cluster, .. } = *self;
        let dns = cluster.dns();
        let config = svcnet_readiness::Config {
            probe_source: probe_source.unwrap_or_else(|| watch::channel(Some(ProbeSource::host())).1),
            peers: flags.runs("overlay"),
            services: flags.runs("proxy"),
            dns: if flags.runs("dns") {
                dns.clone()
            } else {
                Vec::new()
            },
            domain: cluster.cluster_domain.clone(),
            encapsulates: flags.network.overlay.encapsulates(),
            host: svcnet_firewall::Settings {
                pods: cluster.cluster_cidr.iter().collect(),
                dns,
                vxlan: (flags.network.vxlan_vni, flags.network.vxlan_port),
                // Empty: this agent does not configure container runtimes.
                cni_conf_dir: flags.runtimes.cni_conf_dir.clone().unwrap_or_default(),
                cni_conf_file: svcnet_cni::conflist::FILE_NAME.to_string(),
                links: OWN_LINKS.map(str::to_string).to_vec(),
            },
            parts: ["overlay", "cni", "proxy", "dns"]
                .into_iter()
                .filter(|part| flags.runs(part))
                .collect(),
        };
        let mut prober = Prober::new(config, ctx);
        if cluster.range_known {
            prober = prober.with_known_range(cluster.cluster_cidr.clone());
        }
        if flags.network.overlay == Mode::Wireguard {
            prober = prober.with_wireguard(flags.network.wireguard_port);
        }
        process.spawn("probe", prober.run());
    }
}

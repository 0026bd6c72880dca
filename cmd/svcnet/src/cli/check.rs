//! `svcnet check`: finds missing prerequisites and conflicting software on this host.

mod rules;

use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use ipnet::IpNet;
use serde_json::json;
use svcnet_api::types::CidrList;
use svcnet_api::wellknown::{
    API_PORT, DEFAULT_CLUSTER_CIDR, DEFAULT_CLUSTER_DNS, DEFAULT_SERVICE_CIDR, OWN_LINKS, VXLAN_PORT,
    VXLAN_VNI, WIREGUARD_PORT, component,
};
use svcnet_check::range_overlaps::Ranges;
use svcnet_check::{Finding, Locations, Verdict};
use svcnet_etcd::{CLIENT_PORT, PEER_PORT, Phase};
use svcnet_firewall::Settings;
use svcnet_overlay::{Mode, OverlayStatus};
use svcnet_runtime::{Status, ops, reported};
use svcnet_text::terminal;
use svcnet_why::gather::{LocalNode, block_on};

use super::agent::AgentRole;
use super::kubelet::HostFlags;
use super::local_agent::Output;
use super::{build, exit_code};
use crate::flags::{Directories, List, parse_list, parse_socket_addr};
use crate::settings::{Installed, SettingSources};

/// Check whether svcnet can run on this host, and print commands that fix problems
///
/// Tests kernel features in a temporary network namespace, and inspects the host's network without changing
/// it. Reports firewalls, leftovers of other container networks, and port conflicts. Exits with status 1 if
/// svcnet cannot run here. Flags default to the settings of this host.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Show only problems
    #[arg(long, short)]
    quiet: bool,
    /// Output format
    #[arg(long, short, value_enum, value_name = "FORMAT", default_value_t = Output::Text)]
    output: Output,
    /// Check only what `svcnet lab` needs: labs do not use this host's network
    #[arg(long, hide = !build::IS_FULL)]
    lab: bool,
    /// Also check whether this host can run containers with a kubelet
    #[arg(long, conflicts_with = "lab")]
    with_kubelet: bool,
    /// With --with-kubelet, skip the programs and sockets that `svcnet install` provides
    #[arg(long, requires = "with_kubelet")]
    before_install: bool,
    /// Also check the ports of managed etcd, for a server with --cluster-init or --server [default: on
    /// a member]
    #[arg(long, conflicts_with = "lab")]
    with_etcd: bool,
    /// etcd's port for servers
    #[arg(long, value_name = "PORT", default_value_t = CLIENT_PORT)]
    etcd_port: u16,
    /// etcd's port for its members
    #[arg(long, value_name = "PORT", default_value_t = PEER_PORT)]
    etcd_peer_port: u16,
    /// Port of the API server
    #[arg(long, value_name = "PORT", default_value_t = API_PORT)]
    secure_port: u16,
    /// Address of the svcnet process on this host
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:10249",
          value_parser = parse_socket_addr, hide = true)]
    metrics_bind_address: SocketAddr,
    #[command(flatten)]
    dirs: Directories,
    /// Skip the address ranges, which a server or a backup has yet to supply
    #[arg(long, hide = true)]
    unknown_ranges: bool,
    /// Pod address range; a cluster member defaults to that of its cluster
    #[arg(long, value_name = "CIDRS", default_value = DEFAULT_CLUSTER_CIDR)]
    cluster_cidr: CidrList,
    /// Service address range; a cluster member defaults to that of its cluster
    #[arg(long, value_name = "CIDRS", default_value = DEFAULT_SERVICE_CIDR)]
    service_cluster_ip_range: CidrList,
    /// Addresses of the cluster DNS
    #[arg(long, value_name = "ADDRESSES", default_value = DEFAULT_CLUSTER_DNS,
          value_parser = parse_list::<IpAddr>)]
    cluster_dns: List<IpAddr>,
    /// Overlay mode to check: vxlan, direct, auto or wireguard [default: wireguard if the local agent uses
    /// it, otherwise vxlan]
    #[arg(long, value_name = "MODE", conflicts_with = "lab")]
    overlay: Option<Mode>,
    /// Roles whose nftables rules are not checked, comma-separated
    #[arg(long, value_name = "ROLES", default_value = "", hide_default_value = true,
          value_parser = AgentRole::parse_list)]
    disable: List<AgentRole>,
    /// Check no nftables rules, for a server that is not a node
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_value = "false", default_missing_value = "true", hide_default_value = true,
          value_parser = str::parse::<bool>, action = clap::ArgAction::Set)]
    disable_agent: bool,
    /// Service implementation to check: nftables, ipvs or userspace
    #[arg(long, value_name = "MODE", default_value_t)]
    proxy_mode: svcnet_proxy::Mode,
    /// WireGuard UDP port [default: the local agent's, otherwise 51820]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=65533))]
    wireguard_port: Option<u16>,
    /// VXLAN UDP port
    #[arg(long, value_name = "PORT", default_value_t = VXLAN_PORT)]
    vxlan_port: u16,
    /// VXLAN network identifier (VNI)
    #[arg(long, value_name = "NUMBER", default_value_t = VXLAN_VNI)]
    vxlan_vni: u32,
    /// CNI configuration directory of the container runtime
    #[arg(long, value_name = "DIR", default_value = "/etc/cni/net.d")]
    cni_conf_dir: PathBuf,
    #[command(flatten)]
    kubelet: HostFlags,
}

pub(crate) fn run(args: &Args, sources: &SettingSources) -> anyhow::Result<ExitCode> {
    if args.lab {
        build::require_full("`svcnet lab`")?;
    }

    // Other users cannot read the settings, or tell svcnet's own sockets from those of other programs.
    let (mut findings, is_checked) = match svcnet_check::missing_root() {
        Some(finding) => (vec![finding], false),
        None => (all_findings(args, sources)?, true),
    };

    if args.before_install {
        findings.retain(|finding| finding.what != svcnet_check::KUBECTL);
    }
    if args.quiet {
        findings.retain(|finding| finding.verdict != Verdict::Fine);
    }

    let missing_count = findings
        .iter()
        .filter(|finding| finding.verdict == Verdict::Missing)
        .count();
    let mut out = terminal::stdout();
    if args.output == Output::Json {
        let report = json!({"ok": missing_count == 0, "findings": findings});
        writeln!(out, "{report:#}")?;
        return Ok(exit_code(missing_count == 0));
    }

    for finding in &findings {
        // A closed standard output does not change the result.
        _ = print_finding(&mut out, finding);
    }
    _ = match missing_count {
        _ if !is_checked => writeln!(out, "nothing else was checked: run this command with sudo"),
        0 => writeln!(out, "svcnet can run on this host"),
        _ => writeln!(
            out,
            "svcnet cannot run here; problems marked MISSING: {missing_count}"
        ),
    };

    Ok(exit_code(missing_count == 0))
}

fn all_findings(args: &Args, sources: &SettingSources) -> anyhow::Result<Vec<Finding>> {
    let mut locations = Locations::default();
    locations.data_dir.clone_from(&args.dirs.data_dir);
    locations.run_dir.clone_from(&args.dirs.run_dir);
    locations.api_port = args.secure_port;

    let status = ops::status(args.metrics_bind_address).unwrap_or_default();
    let ranges = effective_ranges(args, sources, &status);
    let mut findings = if args.lab {
        svcnet_check::lab()
    } else {
        let settings = Settings {
            pods: ranges.pods.iter().collect(),
            dns: ranges.dns.clone(),
            vxlan: (args.vxlan_vni, args.vxlan_port),
            cni_conf_dir: args.cni_conf_dir.clone(),
            cni_conf_file: svcnet_cni::conflist::FILE_NAME.to_string(),
            links: OWN_LINKS.map(str::to_string).to_vec(),
        };
        let (mode, wireguard_port) = effective_overlay(args, &status);
        svcnet_check::host_at(&locations, &settings, &status, mode, wireguard_port)
    };

    if args.lab {
        let pods = DEFAULT_CLUSTER_CIDR.parse()?;
        findings.extend(rules::samples(&[], svcnet_proxy::Mode::default(), &pods).load());
    } else {
        if !args.disable_agent {
            findings.extend(rules::samples(&args.disable, args.proxy_mode, &ranges.pods).load());
            if args.proxy_mode == svcnet_proxy::Mode::Ipvs && AgentRole::Proxy.is_enabled(&args.disable) {
                findings.push(svcnet_check::ipvs());
            }
        }
        if !args.unknown_ranges {
            findings.extend(svcnet_check::ranges_at(&locations, &ranges));
        }
        findings.extend(etcd_findings(args));
        findings.extend(proxy_finding());
        findings.extend(svcnet_check::pod_network(&status));
        findings.extend(svcnet_check::features(&status));
    }

    if args.with_kubelet {
        findings.extend(kubelet_findings(args)?);
    }

    Ok(findings)
}

fn proxy_finding() -> Option<Finding> {
    let error = svcnet_http_client::internet::Settings::saved().err()?;
    Some(Finding {
        what: "proxy settings".to_string(),
        verdict: Verdict::Missing,
        detail: format!("{error:#}; remedy: correct the file"),
    })
}

/// Checks the ports of etcd on request, and on a member.
fn etcd_findings(args: &Args) -> Vec<Finding> {
    let directory = svcnet_etcd::Directory::new(&args.dirs.data_dir);
    if !args.with_etcd && !directory.is_member() {
        return Vec::new();
    }

    // A server that creates a cluster runs a temporary etcd.
    let is_founding = matches!(directory.read_phase(), Ok(Some(Phase::Founding)));
    svcnet_check::etcd_ports(
        args.etcd_port,
        args.etcd_peer_port,
        directory.is_running() || is_founding,
    )
}

fn kubelet_findings(args: &Args) -> anyhow::Result<Vec<Finding>> {
    let data_dir = &args.dirs.data_dir;
    let mut findings = block_on(async { Ok(args.kubelet.findings(&args.dirs, args.before_install).await) })?;
    findings.extend(crate::k3s::misplaced_files(data_dir));

    if let Some(error) = Installed::load().problem() {
        findings.push(Finding {
            what: "settings".to_string(),
            verdict: Verdict::Optional,
            detail: format!("checked with the defaults instead: {error:#}"),
        });
    }
    Ok(findings)
}

/// Returns the mode and WireGuard port from the flags, falling back to those of the local agent.
fn effective_overlay(args: &Args, status: &Status) -> (Mode, u16) {
    let running_port = reported::<OverlayStatus>(status, component::OVERLAY)
        .and_then(|overlay| overlay.wireguard)
        .filter(|wireguard| !wireguard.is_leaving)
        .map(|wireguard| wireguard.port);

    let mode = match args.overlay {
        Some(mode) => mode,
        None if running_port.is_some() => Mode::Wireguard,
        None => Mode::default(),
    };
    let port = args.wireguard_port.or(running_port).unwrap_or(WIREGUARD_PORT);
    (mode, port)
}

/// Returns the ranges from the flags, falling back to those of the local agent, then to those recorded at
/// joining.
fn effective_ranges(args: &Args, sources: &SettingSources, status: &Status) -> Ranges {
    let mut ranges = Ranges {
        pods: args.cluster_cidr.clone(),
        services: args.service_cluster_ip_range.clone(),
        dns: args.cluster_dns.clone(),
    };

    let Some(ClusterRanges { pods, services, dns }) = ClusterRanges::read(status, &args.dirs.data_dir) else {
        return ranges;
    };

    if !sources.is_set("cluster-cidr")
        && let Ok(pods) = pods.parse()
    {
        ranges.pods = pods;
    }
    if !sources.is_set("service-cluster-ip-range")
        && let Ok(services) = services.parse()
    {
        ranges.services = services;
    }
    if !sources.is_set("cluster-dns") && !dns.is_empty() {
        ranges.dns = dns;
    }

    ranges
}

/// The ranges of the cluster that this host belongs to. The CIDRs are in the syntax of their flags.
struct ClusterRanges {
    pods: String,
    services: String,
    dns: Vec<IpAddr>,
}

impl ClusterRanges {
    fn read(status: &Status, data_dir: &Path) -> Option<Self> {
        if let Some((node, proxy)) = LocalNode::of_agent(status.clone()) {
            return Some(Self {
                pods: comma_separated(&proxy.config.cluster_cidrs),
                services: comma_separated(&proxy.config.service_cidrs),
                dns: node.dns,
            });
        }

        let facts = svcnet_join::joined(data_dir)?;
        Some(Self {
            dns: facts
                .cluster_dns
                .split(',')
                .filter_map(|ip| ip.parse().ok())
                .collect(),
            pods: facts.cluster_cidr,
            services: facts.service_cidr,
        })
    }
}

fn comma_separated(networks: &[IpNet]) -> String {
    let texts: Vec<String> = networks.iter().map(ToString::to_string).collect();
    texts.join(",")
}

fn print_finding(out: &mut impl Write, finding: &Finding) -> io::Result<()> {
    let label = match finding.verdict {
        Verdict::Fine => "ok",
        Verdict::Optional => "optional",
        Verdict::Missing => "MISSING",
    };
    writeln!(out, "{label:<9} {:<28} {}", finding.what, finding.detail)
}

//! Finds what svcnet set up in this host's network.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use svcnet_model::ingress_names::FILE_PREFIX;
use svcnet_model::wellknown::{BRIDGE_NAME, VXLAN_NAME, WIREGUARD_LINKS};
use svcnet_netlink::addr::Address;
use svcnet_netlink::local::LocalFor;
use svcnet_netlink::network_rule::NetworkRule;
use svcnet_netlink::nft::{Socket, Table};
use svcnet_netlink::route::{PROTOCOL_SVCNET, Route, RouteFilter};
use svcnet_netlink::sysctls::Sysctls;
use svcnet_netlink::{Rtnl, bridge_filter};
use svcnet_overlay::wireguard;
use svcnet_proxy::{ipvs, uplinks};
use svcnet_runtime::cache::{self, SecretKind};

use crate::host_record::HostRecord;
use crate::{Data, FAMILIES, kubelet, mounts, readable_entries};

pub(crate) const PROXY_TABLE: &str = "svcnet";
/// The nftables tables of the roles, in both address families.
const TABLES: [&str; 8] = [
    PROXY_TABLE,
    "svcnet-overlay",
    wireguard::NFT_TABLE,
    svcnet_policy::layout::TABLE,
    svcnet_announcer::NFT_TABLE,
    svcnet_announcer::BGP_NFT_TABLE,
    svcnet_cni::hostport::TABLE,
    svcnet_dns::NFT_TABLE,
];

/// The scope of a cleanup: the locations of the current and earlier settings.
#[derive(Debug, Clone)]
pub struct CleanupScope {
    pub record: HostRecord,
    /// Whether to remove the state and the administrator's kubeconfig too.
    pub data: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    Kubelet(kubelet::Operation),
    Ipvs,
    /// The rules that route replies through the right one of several uplinks.
    Uplinks,
    /// One of the overlay's chains in the table `filter`, which belongs to iptables.
    SharedChain(Table, &'static str),
    Table(Table),
    Route(Route),
    RoutingRule(NetworkRule),
    Link {
        index: u32,
        name: String,
    },
    Address(Address),
    /// An address that only a local route of svcnet assigns to this host.
    LocalAddress(LocalFor, IpAddr),
    /// A kernel parameter, the timeouts of IPVS, or a bridge's own filter setting.
    Restore {
        record: Sysctls,
        name: String,
        value: String,
    },
    /// IP forwarding, which stays enabled because another program now needs it.
    KeepForwarding {
        record: Sysctls,
        name: String,
        bridge: String,
    },
    /// The file with the original kernel parameters, needed until all of them are restored.
    Record(Sysctls),
    File(PathBuf),
    /// Another network's configuration, with its original name.
    Rename(PathBuf, PathBuf),
    EmptyDirectory(PathBuf),
    /// The data of a data directory; see [`Data`].
    Directory(PathBuf),
}

impl Operation {
    pub(crate) fn stops_pods(&self) -> bool {
        matches!(self, Self::Kubelet(kubelet::Operation::Pods(..)))
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kubelet(operation) => operation.fmt(f),
            Self::Ipvs => {
                f.write_str("delete virtual services, interface kube-ipvs0 and nftables tables svcnet-ipvs")
            }
            Self::Uplinks => f.write_str("delete routing rules and nftables tables svcnet-uplinks"),
            Self::SharedChain(table, chain) => write!(f, "delete chain {chain} of nftables table {table}"),
            Self::Table(table) => write!(f, "delete nftables table {table}"),
            Self::Route(route) => write!(f, "delete route {route}"),
            Self::RoutingRule(rule) => write!(f, "delete routing rule {rule}"),
            Self::Link { name, .. } => write!(f, "delete interface {name}"),
            Self::Address(address) => write!(f, "delete address {}", address.net.addr()),
            Self::LocalAddress(_, ip) => write!(f, "delete local route {ip}"),
            Self::Restore { name, value, .. } => match bridge_filter::parse_record_key(name) {
                Some((bridge, family)) => {
                    write!(f, "turn off filtering of bridged {family} packets on {bridge}")
                }
                None if name == ipvs::TIMEOUTS_KEY => write!(f, "restore the ipvs timeouts {value}"),
                None => write!(f, "restore {} = {value}", name.replace('/', ".")),
            },
            Self::KeepForwarding { name, bridge, .. } => {
                write!(f, "keep {} = 1, which {bridge} needs", name.replace('/', "."))
            }
            Self::Record(record) => write!(f, "delete {}", record.path().display()),
            Self::File(path) | Self::EmptyDirectory(path) => write!(f, "delete {}", path.display()),
            Self::Rename(_, original) => write!(f, "restore {}", original.display()),
            Self::Directory(path) => write!(f, "delete the data of {}", path.display()),
        }
    }
}

/// The operations of a cleanup, ordered so that none depends on something already removed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    pub(crate) operations: Vec<Operation>,
    /// The links with filters of the fast path. `Operation` is exhaustive, so it cannot gain a variant.
    pub(crate) filtered_links: Vec<String>,
}

impl Plan {
    pub(crate) fn from_operations(operations: Vec<Operation>) -> Self {
        Self {
            operations,
            filtered_links: Vec::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.operations.is_empty() && self.filtered_links.is_empty()
    }

    /// The part that stops the kubelet's pods. That changes what is left to do, so plan again afterwards.
    #[must_use]
    pub fn pods(&self) -> Self {
        let pods = self
            .operations
            .iter()
            .filter(|operation| operation.stops_pods())
            .cloned()
            .collect();
        Self::from_operations(pods)
    }

    /// Describes the removal of the fast path's filters, if there are any. [`apply`](crate::apply()) does
    /// that first, and does not report it.
    pub fn filter_removal(&self) -> Option<String> {
        if self.filtered_links.is_empty() {
            return None;
        }
        Some(format!(
            "delete the eBPF filters of {}",
            self.filtered_links.join(", ")
        ))
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(line) = self.filter_removal() {
            writeln!(f, "{line}")?;
        }
        for operation in &self.operations {
            writeln!(f, "{operation}")?;
        }
        Ok(())
    }
}

/// The purposes of svcnet's local routes.
const LOCAL_ROUTE_PURPOSES: [LocalFor; 6] = [
    LocalFor::Relays,
    LocalFor::Loopback,
    LocalFor::HostPorts,
    LocalFor::LoopbackByIpvs,
    LocalFor::RelaySource,
    LocalFor::IngressSource,
];

/// Describes what remains in the data directories after a successful cleanup.
pub fn kept_data(scope: &CleanupScope) -> Vec<String> {
    if !scope.data {
        return Vec::new();
    }

    scope
        .record
        .data_dirs
        .iter()
        .filter_map(|dir| Data::observe(dir, None, None).ok()?.plan().ok())
        .flat_map(|plan| plan.kept())
        .collect()
}

/// Finds everything that svcnet set up and that still exists.
pub fn plan(scope: &CleanupScope) -> anyhow::Result<Plan> {
    let mut operations = Vec::new();
    let record = &scope.record;

    // Stop the pods first: releasing their addresses needs the CNI plugin, which is deleted with the files.
    let pods = kubelet::plan(record)?;
    operations.extend(pods.into_iter().map(Operation::Kubelet));

    // Restore parameters before deleting tables: one of them exposes traffic that only a rule blocks.
    let records: Vec<Sysctls> = record.run_dirs.iter().flat_map(|dir| Sysctls::all(dir)).collect();
    let mut rtnl = Rtnl::open()?;
    let bridges = other_bridges(&mut rtnl)?;
    operations.extend(
        records
            .iter()
            .flat_map(|record| parameter_restorations(record, &bridges)),
    );

    if ipvs::exists().context("look for the ipvs mode's objects")? {
        operations.push(Operation::Ipvs);
    }
    if uplinks::exists().context("look for routing rules")? {
        operations.push(Operation::Uplinks);
    }

    // Delete shared chains before tables: they accept packets that one of the tables filters.
    operations.extend(shared_chains()?);
    let rules = kubelet::plan_rules(&record.data_dirs)?;
    operations.extend(rules.into_iter().map(Operation::Kubelet));
    operations.extend(existing_tables()?.into_iter().map(Operation::Table));

    let filtered_links = svcnet_fast_path::links_with_filters(&mut rtnl)?
        .into_iter()
        .map(|link| link.name)
        .collect();
    operations.extend(link_removals(record, &mut rtnl)?);

    operations.extend(file_removals(scope, &records));
    if scope.data {
        for dir in &record.data_dirs {
            if !Data::observe(dir, None, None)?.plan()?.is_empty() {
                operations.push(Operation::Directory(dir.clone()));
            }
        }
    }

    Ok(Plan {
        operations,
        filtered_links,
    })
}

/// Plans the removal of interfaces, routes, routing rules and addresses.
fn link_removals(record: &HostRecord, rtnl: &mut Rtnl) -> anyhow::Result<Vec<Operation>> {
    let links = rtnl.links()?;
    let bridge = links
        .iter()
        .find(|link| link.name == BRIDGE_NAME)
        .map(|link| link.index);

    let managed: Vec<_> = links
        .iter()
        // The bridge's ports connect to pods; deleting a port deletes its peer in the pod.
        .filter(|link| {
            let is_port = bridge.is_some() && link.master == bridge;
            let is_tunnel = link.name == VXLAN_NAME || WIREGUARD_LINKS.contains(&link.name.as_str());
            is_port || is_tunnel || svcnet_cni::bandwidth::is_ifb_name(&link.name)
        })
        .chain(links.iter().filter(|link| Some(link.index) == bridge))
        .collect();

    let filter = RouteFilter {
        protocol: Some(PROTOCOL_SVCNET),
        ..RouteFilter::default()
    };
    let mut operations = Vec::new();
    for route in rtnl.routes(filter)? {
        // The kernel removes the routes of an interface with it.
        if managed.iter().all(|link| link.index != route.link) {
            operations.push(Operation::Route(route));
        }
    }

    let rules = rtnl.network_rules(wireguard::ROUTING_TABLE)?;
    operations.extend(rules.into_iter().map(Operation::RoutingRule));
    operations.extend(managed.iter().map(|link| Operation::Link {
        index: link.index,
        name: link.name.clone(),
    }));

    let loopback = links.iter().find(|link| link.loopback).map(|link| link.index);
    for address in rtnl.addresses(loopback)? {
        if record.cluster_dns.contains(&address.net.addr()) {
            operations.push(Operation::Address(address));
        }
    }
    for purpose in LOCAL_ROUTE_PURPOSES {
        for ip in rtnl.local_addresses(purpose)? {
            operations.push(Operation::LocalAddress(purpose, ip));
        }
    }

    Ok(operations)
}

/// Lists other programs' bridges for containers and virtual machines that have an IPv4 address.
fn other_bridges(rtnl: &mut Rtnl) -> anyhow::Result<Vec<String>> {
    let links = rtnl.links()?;
    let addresses = rtnl.addresses(None)?;

    let mut bridges = Vec::new();
    for link in &links {
        let has_ipv4 = addresses
            .iter()
            .any(|address| address.link == link.index && address.net.addr().is_ipv4());
        if has_ipv4 && link.name != BRIDGE_NAME && link.is_inner_bridge(&links) {
            bridges.push(link.name.clone());
        }
    }
    Ok(bridges)
}

/// Restores the recorded kernel parameters. Bridges come last: they need their own setting until the host's
/// is restored.
///
/// Forwarding stays on for other programs' bridges: Docker turns it on only at its start, and not if svcnet
/// had done so already.
pub(crate) fn parameter_restorations(record: &Sysctls, bridges: &[String]) -> Vec<Operation> {
    let mut originals = record.previous_values_in_order();
    originals.sort_by_key(|(name, _)| bridge_filter::parse_record_key(name).is_some());

    let mut operations = Vec::new();
    for (name, value) in originals {
        let record = record.clone();
        operations.push(match bridges.first() {
            Some(bridge) if value == "0" && forwards_ipv4(&name) => Operation::KeepForwarding {
                record,
                name,
                bridge: bridge.clone(),
            },
            _ => Operation::Restore { record, name, value },
        });
    }
    operations
}

/// Whether the parameter turns on forwarding, for all links or for one.
fn forwards_ipv4(name: &str) -> bool {
    let is_per_link = name.starts_with("net/ipv4/conf/") && name.ends_with("/forwarding");
    name == "net/ipv4/ip_forward" || is_per_link
}

/// Plans the removal of recorded parameters, sockets, cached Secrets, and CNI files.
fn file_removals(scope: &CleanupScope, records: &[Sysctls]) -> Vec<Operation> {
    let record = &scope.record;
    let mut operations: Vec<Operation> = records.iter().cloned().map(Operation::Record).collect();

    let files = run_files(&record.run_dirs);
    let handovers: Vec<PathBuf> = record
        .run_dirs
        .iter()
        .map(|dir| svcnet_handover::directory(dir))
        .filter(|dir| dir.exists())
        .collect();

    let mut in_run_dirs: Vec<PathBuf> = records.iter().map(|record| record.path().to_path_buf()).collect();
    in_run_dirs.extend_from_slice(&files);
    in_run_dirs.extend_from_slice(&handovers);

    for directory in record.run_dirs.iter().map(|dir| cache::state_directory(dir)) {
        if directory.is_dir() {
            remove_tree(&directory, &mut operations);
            in_run_dirs.push(directory);
        }
    }

    for directory in handovers {
        operations.extend(readable_entries(&directory).map(|socket| Operation::File(socket.path())));
        operations.push(Operation::EmptyDirectory(directory));
    }

    // Any pair of former directories may have been in use together.
    let mut installed: BTreeSet<PathBuf> = BTreeSet::new();
    for conf in &record.cni_conf_dirs {
        for bin in &record.cni_bin_dirs {
            installed.extend(svcnet_cni::conflist::installed(conf, bin));
        }
    }
    operations.extend(files.into_iter().chain(installed).map(Operation::File));
    for dir in &record.cni_conf_dirs {
        for (path, original) in svcnet_cni::conflist::disabled_configs(dir) {
            operations.push(Operation::Rename(path, original));
        }
    }

    for dir in &record.run_dirs {
        // A mount point cannot be removed, so it is only emptied.
        if becomes_empty(dir, &in_run_dirs) && !mounts::is_mount_point(dir) {
            operations.push(Operation::EmptyDirectory(dir.clone()));
        }
    }
    operations
}

/// Lists the sockets and files that the roles have left in the run directories.
fn run_files(run_dirs: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
    let mut files = Vec::new();
    files.extend(run_dirs.iter().map(|dir| svcnet_cni::socket_path(dir)));
    files.extend(run_dirs.iter().flat_map(|dir| wireguard::control_sockets(dir)));
    files.extend(run_dirs.iter().map(|dir| svcnet_announcer::holdings_file(dir)));
    files.extend(run_dirs.iter().map(|dir| svcnet_announcer::departure_file(dir)));
    files.extend(run_dirs.iter().map(|dir| svcnet_ports::fallback_file(dir)));
    files.extend(
        run_dirs
            .iter()
            .flat_map(|dir| svcnet_host_kubelet::launch::run_files(dir)),
    );
    files.retain(|file| file.exists());

    files.extend(run_dirs.iter().flat_map(|dir| role_files(dir)));
    files
}

/// Plans the removal of a directory and its contents, without following symbolic links.
fn remove_tree(directory: &Path, operations: &mut Vec<Operation>) {
    for entry in readable_entries(directory) {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_tree(&entry.path(), operations);
        } else {
            operations.push(Operation::File(entry.path()));
        }
    }

    operations.push(Operation::EmptyDirectory(directory.to_path_buf()));
}

/// Whether the directory exists and holds only these files.
fn becomes_empty(dir: &Path, files: &[PathBuf]) -> bool {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return false;
    };
    entries.flatten().all(|entry| files.contains(&entry.path()))
}

fn shared_chains() -> anyhow::Result<Vec<Operation>> {
    let mut found = Vec::new();
    for family in FAMILIES {
        let table = Table::new(family, "filter");
        match Socket::open().and_then(|mut socket| socket.chains(&table)) {
            Ok(chains) => {
                let managed = svcnet_overlay::SHARED_CHAINS
                    .into_iter()
                    .filter(|name| chains.iter().any(|chain| chain.name == *name));
                found.extend(managed.map(|name| Operation::SharedChain(table.clone(), name)));
            }
            Err(error) if error.is_unsupported() => {}
            Err(error) => return Err(error).context("list chains of nf_tables"),
        }
    }

    Ok(found)
}

pub(crate) fn existing_tables() -> anyhow::Result<Vec<Table>> {
    let managed = TABLES
        .into_iter()
        .flat_map(|name| FAMILIES.map(|family| Table::new(family, name)));

    let mut found = Vec::new();
    for table in managed.chain([svcnet_policy::antispoofing::table()]) {
        match Socket::open().and_then(|mut socket| socket.table(&table)) {
            Ok(Some(_)) => found.push(table),
            Ok(None) => {}
            // A kernel without nf_tables has no tables.
            Err(error) if error.is_unsupported() => {}
            Err(error) => return Err(error).with_context(|| format!("look for nftables table {table}")),
        }
    }

    Ok(found)
}

/// Lists the cached Secrets and the files of the ingress in a run directory. The core build also removes
/// those that the full build left.
fn role_files(run_dir: &Path) -> Vec<PathBuf> {
    readable_entries(run_dir)
        .filter(|entry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            name.starts_with(FILE_PREFIX) || SecretKind::is_file_name(&name)
        })
        .map(|entry| entry.path())
        .collect()
}

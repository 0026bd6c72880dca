//! Rebuilds the leases of running containers whose files are damaged or missing.
//!
//! The kernel has their addresses, MAC address, namespace, host ports and rate limits. The name of a damaged
//! file contains the container ID; without a file, a placeholder is used ([`link::placeholder`]). The API
//! identifies the pod that has the address.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use ipnet::IpNet;
use kube::api::{Api, ListParams};
use svcnet_files::mountinfo;
use svcnet_model::read::pod;
use svcnet_model::types::{MacAddr, Pod};
use svcnet_model::wellknown::BRIDGE_NAME;
use svcnet_netlink::Rtnl;
use svcnet_netlink::link::Link;
use svcnet_netlink::netns::NetNs;
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::lenient::Lenient as _;
use svcnet_runtime::reason;

use super::serve::Server;
use crate::ipam::{Lease, RECOVERED};
use crate::link::{self, is_link_local, mac_of};
use crate::protocol::{PodRef, RuntimeConfig};
use crate::{bandwidth, conflist, hostport, registrar};

/// Maximum number of addresses per lease. A container with CAP_NET_ADMIN can add any number.
const ADDRESSES_MAX: usize = 8;

impl Server {
    /// Gives a lease to each container link without one. Must run before any address is assigned, and before
    /// host ports are synced.
    pub(super) fn recover_leases(&self) -> anyhow::Result<()> {
        let mut rt = Rtnl::open()?;
        let links = rt.links()?;
        let bridge = links
            .iter()
            .find(|link| link.name == BRIDGE_NAME)
            .map(|link| link.index);

        let leased: BTreeSet<String> = self.attachments().iter().map(link::host_name).collect();
        let unleased_links: Vec<&Link> = links
            .iter()
            .filter(|link| link::is_host_end(link, bridge) && !leased.contains(&link.name))
            .collect();
        if unleased_links.is_empty() {
            return Ok(());
        }

        let networks: Vec<IpNet> = match bridge {
            Some(bridge) => rt
                .addresses(Some(bridge))?
                .iter()
                .map(|gateway| gateway.net)
                .collect(),
            None => Vec::new(),
        };
        let paths = namespace_paths(&mut rt);

        for host in unleased_links {
            let Some(mut lease) = self.rebuild_lease(&mut rt, host, &networks)? else {
                continue;
            };
            lease.netns = host
                .peer_netns
                .and_then(|id| paths.get(&id))
                .cloned()
                .unwrap_or_default();

            tracing::warn!(
                link = host.name,
                address = ?lease.addresses,
                "rebuilt the lost lease of a running container"
            );
            if let Err(error) = self.ipam().adopt(lease) {
                tracing::warn!(%error, "cannot write a rebuilt lease: the next start rebuilds it again");
            }
        }

        Ok(())
    }

    /// Builds a lease from the kernel's state; `None` if the link has no address. `networks` are the bridge's
    /// networks.
    fn rebuild_lease(&self, rt: &mut Rtnl, host: &Link, networks: &[IpNet]) -> anyhow::Result<Option<Lease>> {
        let (pod_end, observed) = match rt.peer_of(host) {
            Ok(Some(peer)) => peer,
            Ok(None) => return Ok(None),
            Err(error) => {
                let link = rt.link(&host.name)?;
                let has_peer = link.and_then(|link| link.peer_netns).is_some_and(|id| id >= 0);
                // Without a peer, the namespace was deleted in the meantime, and the link with it.
                return if has_peer { Err(error.into()) } else { Ok(None) };
            }
        };

        let mac = pod_end.mac.map(MacAddr::new);
        let mut addresses = pod_addresses(&observed, mac, networks);

        let ipam = self.ipam();
        addresses.retain(|address| !ipam.leases().any(|lease| lease.addresses.contains(address)));
        addresses.truncate(ADDRESSES_MAX);
        let damaged = ipam
            .damaged()
            .find(|damaged| link::host_name(damaged) == host.name)
            .cloned();
        drop(ipam);

        let Some(attachment) = damaged.or_else(|| link::placeholder(&host.name, &pod_end.name)) else {
            return Ok(None);
        };
        let Some(first) = addresses.first() else {
            return Ok(None);
        };

        let runtime = RuntimeConfig {
            mac: mac.filter(|mac| *mac != mac_of(*first)),
            port_mappings: hostport::mappings_to(&addresses)?,
            bandwidth: bandwidth::observe(rt, &attachment)?,
            ..RuntimeConfig::default()
        };
        Ok(Some(Lease {
            serial: RECOVERED,
            attachment,
            addresses,
            netns: PathBuf::new(),
            pod: None,
            network: conflist::NETWORK.to_string(),
            runtime,
            unpinned: false,
        }))
    }

    fn unidentified_leases(&self) -> Vec<Lease> {
        self.ipam()
            .leases()
            .filter(|lease| lease.serial == RECOVERED && lease.pod.is_none())
            .cloned()
            .collect()
    }

    /// Identifies the pod of each rebuilt lease, if exactly one of these pods has its address.
    fn identify_leases(&self, pods: &[Pod]) {
        for mut lease in self.unidentified_leases() {
            let owners: Vec<&Pod> = pods.iter().filter(|pod| has_address_of(pod, &lease)).collect();
            let [owner] = owners[..] else { continue };

            // The first address is the pod's primary one.
            let order = pod::addresses(owner);
            let mac = lease.runtime.mac.or(lease.addresses.first().copied().map(mac_of));
            lease.addresses.sort_by_key(|address| {
                order
                    .iter()
                    .position(|other| other == address)
                    .unwrap_or(usize::MAX)
            });
            lease.runtime.mac = mac.filter(|mac| Some(*mac) != lease.addresses.first().copied().map(mac_of));
            lease.runtime.by_kubelet = !registrar::is_ours(owner);
            lease.pod = Some(PodRef {
                namespace: owner.metadata.namespace.clone().unwrap_or_default(),
                name: owner.metadata.name.clone().unwrap_or_default(),
                // The runtime's uid may differ from the object's.
                uid: None,
            });

            let _lock = self.container_locks.lock(lease.attachment.container());
            let mut ipam = self.ipam();
            let is_recovered = ipam
                .get(&lease.attachment)
                .is_some_and(|current| current.serial == RECOVERED);
            if !is_recovered {
                continue;
            }
            if let Err(error) = ipam.adopt(lease) {
                tracing::warn!(%error, "cannot write a rebuilt lease: the next start rebuilds it again");
            }
        }

        self.restore_isolation();
    }
}

/// Waits until the pods of rebuilt leases are identified through the API. Returns immediately if there are
/// none.
pub(super) async fn identify_pods(server: &Arc<Server>, node: &str) {
    let api: Api<Pod> = Api::all(server.client.clone());
    let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
    let mut backoff = Backoff::default();

    while !server.unidentified_leases().is_empty() {
        match api.list_leniently(&on_node).await {
            Ok(pods) => {
                let server = Arc::clone(server);
                let pods: Vec<Pod> = pods.into_iter().collect();
                // Fails only while the runtime shuts down.
                _ = svcnet_runtime::task::spawn_blocking(move || server.identify_leases(&pods)).await;
                return;
            }
            Err(error) => {
                let delay = backoff.failed(
                    "cannot look up the pods of rebuilt leases, retrying",
                    &reason(&error),
                );
                tokio::time::sleep(delay).await;
            }
        }
    }
}

fn has_address_of(pod: &Pod, lease: &Lease) -> bool {
    !pod::has_finished(pod)
        && pod::addresses(pod)
            .iter()
            .any(|address| lease.addresses.contains(address))
}

/// The addresses that the daemon may have assigned to a link, starting with the one that its MAC address is
/// derived from.
fn pod_addresses(observed: &[IpNet], mac: Option<MacAddr>, networks: &[IpNet]) -> Vec<IpAddr> {
    let mut addresses: Vec<IpAddr> = observed
        .iter()
        .filter(|net| net.prefix_len() == net.max_prefix_len())
        .map(IpNet::addr)
        .collect();
    // Sandboxes such as gVisor remove the addresses from the link, but the MAC address encodes the IPv4 one.
    if let Some([0x0a, 0x58, a, b, c, d]) = mac.map(MacAddr::octets)
        && !addresses.contains(&IpAddr::from([a, b, c, d]))
    {
        addresses.push([a, b, c, d].into());
    }

    // Without a network of the family, as while the bridge is down, any address may be a pod's.
    addresses.retain(|address| {
        let mut of_family = networks
            .iter()
            .filter(|net| net.addr().is_ipv4() == address.is_ipv4() && !is_link_local(net.addr()))
            .peekable();
        of_family.peek().is_none() || of_family.any(|net| net.contains(address))
    });
    addresses.sort_by_key(|address| (Some(mac_of(*address)) != mac, address.is_ipv6()));
    addresses
}

/// Maps the ID of each peer network namespace to a path. A bind mount is preferred to a process, whose pid
/// may be reused.
fn namespace_paths(rt: &mut Rtnl) -> BTreeMap<i32, PathBuf> {
    let mounts = mountinfo::read()
        .unwrap_or_default()
        .into_iter()
        .filter(|mount| mount.fs_type == "nsfs")
        .map(|mount| mount.point);
    let processes = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter(|entry| entry.file_name().to_string_lossy().parse::<u32>().is_ok())
        .map(|process| process.path().join("ns/net"));

    let mut paths = BTreeMap::new();
    for path in mounts.chain(processes) {
        if let Ok(netns) = NetNs::open_path(&path)
            && let Ok(Some(id)) = rt.id_of(&netns)
        {
            paths.entry(id).or_insert(path);
        }
    }

    paths
}

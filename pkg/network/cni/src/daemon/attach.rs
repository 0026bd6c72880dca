//! ADD: reserves an address, enforces policies, creates the link, sets limits and maps host ports. If a step
//! fails, the previous ones are rolled back.

use std::path::Path;
use std::time::Duration;

use ipnet::IpNet;
use serde_json::Value;
use svcnet_model::types::MacAddr;
use svcnet_model::wellknown::BRIDGE_NAME;
use svcnet_netlink::Rtnl;
use svcnet_netlink::netns::NetNs;
use svcnet_runtime::resolv_conf::ResolvConf;
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

use super::serve::{Network, Server, not_ready_error};
use crate::ipam::{self, AddressRequest, Lease, RangeSet, Unsynced};
use crate::isolation::IsolatedContainer;
use crate::link::{self, CreatedLink, PodLink, default_route};
use crate::protocol::{
    AddResult, Attachment, CniError, Context, Dns, Interface, IpConfig, PodRef, Request, Route, code,
};
use crate::{bandwidth, hostport, registrar};

/// How long to wait for the API server when looking up a pod.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

impl Server {
    pub(super) fn add(&self, attachment: &Attachment, request: &Request) -> Result<Value, CniError> {
        let network = self.network().ok_or_else(|| not_ready_error(code::RETRY))?;
        let sets = network.range_sets(&request.config)?;
        let path = request.netns.as_deref().unwrap_or(Path::new(""));
        let netns = NetNs::open_path(path).context(code::CONTAINER_GONE, "failed to open netns")?;

        let _lock = self.container_locks.lock(attachment.container());
        let mut rt = Rtnl::open().map_err(attach_error)?;
        self.clear_incomplete_attachment(&mut rt, &netns, &network, attachment)?;

        let pod = request
            .pod
            .as_ref()
            .map(|pod| self.pod_for_lease(pod, request.runtime.by_kubelet));
        let (lease, unsynced) = self.reserve(attachment, &sets, path, pod.as_ref(), request)?;
        let pod_link = pod_link(&lease, &network);

        // Sync to disk while the kernel creates the link.
        let sync_task = spawn_blocking(|| unsynced.sync());
        let created = self.set_up_container(&mut rt, &netns, &lease, &pod_link);
        let synced = wait_for_sync(sync_task).context(code::IO, "failed to write the lease");
        let created = match (created, synced) {
            (Ok(created), Ok(())) => created,
            (Err(error), _) | (_, Err(error)) => {
                if let Err(error) = self.detach(&mut rt, attachment) {
                    tracing::warn!(%attachment, %error, "cannot roll back a failed attachment");
                }
                return Err(error);
            }
        };

        self.registrar.register(&lease, network.host);
        tracing::info!(%attachment, address = ?lease.addresses, "container attached");
        let result = self.add_result(&lease, &pod_link, &created, path);
        Ok(result.render(request.config.version, request.config.prev_result.as_ref()))
    }

    /// A second ADD for a complete attachment is an error. An incomplete one was left by a killed agent: its
    /// links are deleted, and ADD starts over.
    fn clear_incomplete_attachment(
        &self,
        rt: &mut Rtnl,
        netns: &NetNs,
        network: &Network,
        attachment: &Attachment,
    ) -> Result<(), CniError> {
        let Some(lease) = self.ipam().get(attachment).cloned() else {
            return Ok(());
        };

        let is_complete =
            link::check(rt, netns, &pod_link(&lease, network)).is_ok_and(|mismatches| mismatches.is_empty());
        // A link repair also completes the link of an interrupted ADD, whose caller has no result yet.
        let was_repaired = self.repaired.lock().remove(attachment);
        if is_complete && !was_repaired {
            return Err(exists_error(&link::Error::Exists(
                attachment.ifname().to_string(),
            )));
        }

        link::delete(rt, attachment).map_err(attach_error)?;
        bandwidth::delete(rt, attachment).map_err(attach_error)
    }

    fn reserve(
        &self,
        attachment: &Attachment,
        sets: &[RangeSet],
        netns: &Path,
        pod: Option<&PodRef>,
        request: &Request,
    ) -> Result<(Lease, Unsynced), CniError> {
        let request = AddressRequest {
            attachment,
            network: &request.config.name,
            netns,
            pod,
            runtime: &request.runtime,
            unpinned: !request.config.macspoofchk,
        };

        let rejection = match self.try_reserve(&request, sets) {
            Err(error) if matches!(error.code, code::EXHAUSTED | code::ADDRESS | code::PORT_TAKEN) => error,
            other => return other,
        };

        // The address or port may belong to a container that no longer exists. The address may also be the
        // agent's own.
        let released = self.release_stale_leases().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot release addresses of containers that no longer exist");
            0
        });

        // Hold the lock, so that the agent does not reclaim its address before the container has it.
        let mut probe = self.probe_namespace.lock();
        let mut is_probe_deleted = false;
        if rejection.code != code::PORT_TAKEN {
            match self.delete_probe(&mut probe) {
                Ok(existed) => is_probe_deleted = existed,
                Err(error) => tracing::warn!(%error, "cannot release the agent's own address"),
            }
        }

        if released == 0 && !is_probe_deleted {
            return Err(rejection);
        }

        self.try_reserve(&request, sets)
    }

    fn try_reserve(
        &self,
        request: &AddressRequest<'_>,
        sets: &[RangeSet],
    ) -> Result<(Lease, Unsynced), CniError> {
        let mut ipam = self.ipam();
        if let Some((mapping, other)) = hostport::conflict(request, ipam.leases()) {
            let holder = &other.attachment;
            let reason = match &other.pod {
                Some(pod) => format!("it is mapped to {holder} (pod {}/{})", pod.namespace, pod.name),
                None => format!("it is mapped to {holder}"),
            };
            return Err(
                CniError::new(code::PORT_TAKEN, format!("host port {mapping} is already in use"))
                    .because(reason),
            );
        }

        if ipam
            .get(request.attachment)
            .is_some_and(|lease| is_stale(lease, request, sets))
        {
            ipam.release(request.attachment).map_err(ipam_error)?;
        }
        ipam.reserve(request, sets).map_err(ipam_error)
    }

    fn set_up_container(
        &self,
        rt: &mut Rtnl,
        netns: &NetNs,
        lease: &Lease,
        pod_link: &PodLink,
    ) -> Result<CreatedLink, CniError> {
        if let Some(isolation) = &self.isolation {
            let mut container = IsolatedContainer::from(lease);
            container.set_awaits_registration(self.awaits_registration(lease));

            isolation
                .enforce(container)
                .context(code::ISOLATION, "failed to isolate the container")?;
        }

        let created = link::add(rt, netns, pod_link).map_err(|error| match error {
            link::Error::Exists(_) => exists_error(&error),
            other => attach_error(other),
        })?;
        bandwidth::apply(rt, &lease.attachment, &lease.runtime.bandwidth, pod_link.mtu)
            .context(code::KERNEL, "failed to limit the bandwidth")?;
        self.map_host_ports(lease)?;
        Ok(created)
    }

    /// The pod reference to store in the lease. With a kubelet, svcnet creates no Pod object for a pod that
    /// is not in the API. Without a uid, the policy role does not wait for one, and applies NetworkPolicies
    /// once a Pod of that name exists.
    fn pod_for_lease(&self, pod: &PodRef, by_kubelet: bool) -> PodRef {
        let mut stored = pod.clone();
        if (self.has_kubelet || by_kubelet) && self.is_unknown(pod) {
            stored.uid = None;
        }
        stored
    }

    /// Whether the pod may lack its object until this ADD has completed.
    fn awaits_registration(&self, lease: &Lease) -> bool {
        let Some(pod) = &lease.pod else { return false };

        let is_registered_here = !self.has_kubelet && !lease.runtime.by_kubelet;
        (is_registered_here && self.registrar.may_be_deleting(pod)) || self.is_unknown(pod)
    }

    /// Whether a pod is missing from the API. If the API server does not respond, the pod is assumed to
    /// exist.
    fn is_unknown(&self, pod: &PodRef) -> bool {
        if self
            .isolation
            .as_ref()
            .is_some_and(|isolation| isolation.knows(pod))
        {
            return false;
        }
        let Some(uid) = &pod.uid else { return false };

        let known = timeout(LOOKUP_TIMEOUT, registrar::is_known(&self.client, pod, uid));
        !Handle::current().block_on(known).unwrap_or(true)
    }

    fn add_result(&self, lease: &Lease, link: &PodLink, created: &CreatedLink, netns: &Path) -> AddResult {
        let interfaces = vec![
            interface(BRIDGE_NAME, created.bridge_mac, link.mtu, None),
            interface(&link.host_name, Some(created.host_mac), link.mtu, None),
            interface(&link.ifname, Some(link.mac), link.mtu, Some(netns)),
        ];

        let mut ips = Vec::new();
        let mut routes = Vec::new();
        for &(address, gateway) in &link.addresses {
            ips.push(IpConfig {
                interface: Some(2),
                address: IpNet::from(address),
                gateway: Some(gateway),
            });
            routes.push(Route {
                dst: default_route(gateway),
                gw: Some(gateway),
            });
        }

        AddResult {
            interfaces,
            ips,
            routes,
            dns: lease
                .runtime
                .dns
                .clone()
                .unwrap_or_else(|| self.default_dns(lease)),
        }
    }

    /// The resolver settings of a container whose runtime passes none.
    fn default_dns(&self, lease: &Lease) -> Dns {
        let namespace = lease.pod.as_ref().map_or("default", |pod| pod.namespace.as_str());
        let dns = Dns::of_pod(&self.cluster_dns, namespace, &self.cluster_domain);
        if self.cluster_dns.is_empty() {
            return dns;
        }

        dns.with_search_of(&ResolvConf::read(&self.resolv_conf).unwrap_or_default())
    }
}

fn interface(name: &str, mac: Option<MacAddr>, mtu: u32, sandbox: Option<&Path>) -> Interface {
    Interface {
        name: name.to_string(),
        mac: mac.map(|mac| mac.to_string()).unwrap_or_default(),
        mtu: Some(mtu),
        sandbox: sandbox.map(|path| path.display().to_string()),
    }
}

/// A join error means that the runtime is shutting down and the lease may not be on disk.
fn wait_for_sync(sync_task: JoinHandle<Result<(), ipam::Error>>) -> anyhow::Result<()> {
    Ok(Handle::current().block_on(sync_task)??)
}

/// The lease of an interrupted ADD may be from the node's previous pod CIDR, or have other settings.
fn is_stale(lease: &Lease, request: &AddressRequest<'_>, sets: &[RangeSet]) -> bool {
    let is_inside = lease
        .addresses
        .iter()
        .all(|address| sets.iter().any(|set| set.contains(*address)));
    !is_inside || lease.runtime != *request.runtime || lease.unpinned != request.unpinned
}

/// The link of a lease on this node.
pub(super) fn pod_link(lease: &Lease, network: &Network) -> PodLink {
    let mac = lease.runtime.mac;
    PodLink::new(
        &lease.attachment,
        &lease.addresses,
        mac,
        &network.cidrs,
        network.mtu,
    )
}

fn ipam_error(error: ipam::Error) -> CniError {
    let code = match error {
        ipam::Error::Exhausted { .. } => code::EXHAUSTED,
        ipam::Error::Taken { .. } | ipam::Error::NotAll(_) => code::ADDRESS,
        ipam::Error::Locked(_) | ipam::Error::File { .. } | ipam::Error::NotALease { .. } => code::IO,
    };
    CniError::new(code, error.to_string())
}

fn attach_error(error: impl ToString) -> CniError {
    CniError::new(code::KERNEL, "failed to attach the container").because(error)
}

fn exists_error(error: &link::Error) -> CniError {
    CniError {
        code: code::EXISTS,
        ..attach_error(error)
    }
}

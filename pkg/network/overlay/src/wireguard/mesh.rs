//! Keeps this node's WireGuard devices in their desired state, and probes the paths through them.

mod announcement;
mod probing;
mod replacement;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::jiff::Timestamp;
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::VXLAN_NAME;
use svcnet_model::wireguard::PublicKey;
use svcnet_netlink::Rtnl;
use svcnet_netlink::nft::{self, Batch, Family, Ruleset};
use svcnet_netlink::route::{PROTOCOL_SVCNET, Route, RouteFilter};
use svcnet_netlink::rt::Shared;
use svcnet_netlink::wireguard::Device;
use svcnet_runtime::{Change, Context, Index, Scope, resolve};
use svcnet_wireguard::Handle;
use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

use super::control::Control;
use super::desired::{Desired, RELAY_OVERHEAD, States, ambiguous_addresses, can_remove_wireguard, desired};
use super::keys::Keys;
use super::local_hosts::LocalHosts;
use super::peer_state::{HandshakeAttempt, PeerState, Transport};
use super::prober::Prober;
use super::view::{Cluster, Host, Member};
use super::vpn_access::{Frontend, VpnAccess};
use super::{Channel, Settings, Tunnels, apply, endpoints, plan, rules};
use crate::desired::{Facts, routable_cidrs, service_ranges};
use crate::observe::on_link_net;
use crate::path_mtu::Probes;
use crate::view::View;
use crate::{Config, Kernel, Mode};

/// How long VXLAN or WireGuard is kept after its last use: peers announce a change only after they have made
/// it.
const GRACE: Duration = Duration::from_secs(5);
const RESOLVE_INTERVAL: Duration = Duration::from_secs(60);

/// The state of the rest of the overlay.
#[derive(Clone, Copy)]
pub(crate) struct OverlayState<'a> {
    pub(crate) config: &'a Config,
    pub(crate) view: &'a View,
    pub(crate) facts: &'a Facts,
}

pub(crate) struct Mesh {
    pub(crate) settings: Settings,
    name: String,
    client: kube::Client,
    members: Index<Member>,
    service_changes: mpsc::Receiver<Change<Service>>,
    /// The ports of each Service, which VPN clients may reach.
    frontends: Index<Vec<Frontend>>,
    /// The elements that this process last wrote to the sets of its tables.
    vpn_access: VpnAccess,
    states: States,
    keys: Keys,
    /// The devices, in the order of [`Channel::ALL`].
    devices: [Control; 3],
    local_hosts: LocalHosts,
    handles: BTreeMap<Channel, Handle>,
    /// The result of the last sync.
    current: Option<SyncedState>,
    prober: Prober,
    path_mtu: Probes,
    ticks: u64,
    tick: Tick,
    api: Option<ApiResolver>,
    clock: ClockReading,
    previous_transport: PreviousTransport,
    /// Whether the key was replaced on request, and the Node still has that request.
    has_replaced_key: bool,
    cloned_from: Option<String>,
}

/// The task that resolves the names of the API hosts.
struct ApiResolver {
    addresses: watch::Receiver<Vec<IpAddr>>,
    _task: AbortOnDropHandle<()>,
}

/// The wall-clock time that this node announces.
struct ClockReading {
    wall: Timestamp,
    read_at: Instant,
}

impl ClockReading {
    fn now() -> Self {
        Self {
            wall: Timestamp::now(),
            read_at: Instant::now(),
        }
    }
}

/// A handshake attempt with the peer that has `key`.
struct PeerAttempt {
    channel: Channel,
    key: PublicKey,
    attempt: HandshakeAttempt,
}

/// The transport that this node is migrating away from: VXLAN, or WireGuard if the node is leaving that mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PreviousTransport {
    Needed,
    UnusedSince(Instant),
    Removed,
}

impl PreviousTransport {
    fn next(self, is_needed: bool) -> Self {
        if is_needed {
            return Self::Needed;
        }

        match self {
            Self::Needed => Self::UnusedSince(Instant::now()),
            Self::UnusedSince(since) if since.elapsed() < GRACE => self,
            Self::UnusedSince(_) | Self::Removed => Self::Removed,
        }
    }
}

/// The state of the periodic tick. A tick waits for the devices, which neither the overlay's check nor the
/// cancellable [`Mesh::next`] may do. So the check requests a tick, `next` returns, and the tick runs with
/// the changes that are applied after each event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tick {
    Requested,
    Due,
    Done,
}

struct SyncedState {
    cluster: Cluster,
    desired: Desired,
    key: PublicKey,
    vpn_key: Option<PublicKey>,
    rulesets: Vec<Ruleset>,
    /// The last state of the VPN's device.
    vpn: Device,
}

impl Mesh {
    /// Returns `None` unless the node uses WireGuard, or still has its device.
    pub(crate) fn new(mode: Mode, ctx: &Context) -> anyhow::Result<Option<Self>> {
        let mut rt = Rtnl::open()?;
        let is_leaving = mode != Mode::Wireguard;
        if is_leaving && rt.link(Channel::Direct.link())?.is_none() {
            return Ok(None);
        }

        Ok(Some(Self {
            settings: Settings::default(),
            name: ctx.node_name.clone(),
            client: ctx.client.clone(),
            members: Index::default(),
            service_changes: ctx.informers.subscribe(Scope::default()),
            frontends: Index::default(),
            vpn_access: VpnAccess::default(),
            states: States::new(),
            keys: Keys::new(&ctx.data_dir),
            devices: Channel::ALL.map(|channel| Control::new(&ctx.run_dir, channel.link())),
            local_hosts: LocalHosts::default(),
            handles: BTreeMap::new(),
            current: None,
            prober: Prober::open().context("open a socket to probe WireGuard's paths (needs CAP_NET_RAW)")?,
            path_mtu: Probes::default(),
            ticks: 0,
            tick: Tick::Done,
            api: None,
            clock: ClockReading::now(),
            previous_transport: PreviousTransport::Removed.next(is_leaving || rt.link(VXLAN_NAME)?.is_some()),
            has_replaced_key: false,
            cloned_from: None,
        }))
    }

    /// Handles a watch event, and returns whether it affects WireGuard.
    pub(crate) fn observe_nodes(&mut self, change: Change<Node>) -> bool {
        let has_changed = !self
            .members
            .take(change, |node| Some(Member::of(node)))
            .is_empty();
        self.has_replaced_key &= self.own().is_some_and(|own| own.wants_new_key);
        has_changed
    }

    pub(crate) fn has_invalid_vpn_clients(&self) -> bool {
        self.own().is_some_and(|own| own.has_invalid_vpn_clients)
    }

    fn own(&self) -> Option<&Member> {
        self.members.get(&ObjectKey::new("", &self.name))
    }

    /// Reconciles the devices. Returns `None` once a node in another mode has removed them.
    pub(crate) async fn sync(
        &mut self,
        overlay: OverlayState<'_>,
        kernel: &mut Kernel<Shared>,
    ) -> anyhow::Result<Option<Tunnels>> {
        let mut cluster = self.cluster(overlay, &mut kernel.rt).await?;
        let is_replaced = self.replace_key_if_due(&cluster).await?;
        self.observe_devices().await;
        let rekeyed = self.update_states(&cluster).await;

        let link = overlay.facts.underlay.link;
        let ambiguous = ambiguous_addresses(&cluster, &self.states);
        cluster.absent_locally = self.local_hosts.update(&mut kernel.rt, link, ambiguous).await?;
        let mut desired = desired(&cluster, &self.states);

        let is_needed = if cluster.host.is_leaving {
            !can_remove_wireguard(&cluster, &desired)
        } else {
            desired.tunnels.needs_vxlan
        };

        self.previous_transport = self.previous_transport.next(is_needed);
        if cluster.host.is_leaving && self.previous_transport == PreviousTransport::Removed {
            apply::remove_all(kernel).await?;
            tracing::info!(
                "no node sends to this node over WireGuard any more: removed the WireGuard interfaces"
            );
            return Ok(None);
        }

        desired.tunnels.needs_vxlan = self.previous_transport != PreviousTransport::Removed;

        let services: Vec<IpNet> = service_ranges(overlay.config, overlay.view).into_iter().collect();
        let rulesets = rules::rulesets(
            &cluster.own.pod_cidrs,
            &cluster.host.cluster_cidr,
            &desired.tunnels.clients,
            &services,
            !desired.tunnels.needs_vxlan,
        );

        self.apply_rules(&cluster, &desired, &rulesets, &mut kernel.nft)
            .context("nftables rules of WireGuard")?;
        self.apply(&cluster, &desired, &mut kernel.rt).await?;

        for (name, state) in &mut self.states {
            state.transport = desired.transports.get(name).copied();
        }

        let tunnels = desired.tunnels.clone();
        let vpn_key = if desired.devices.contains_key(&Channel::Vpn) {
            Some(self.keys.of(Channel::Vpn)?.public())
        } else {
            None
        };

        self.current = Some(SyncedState {
            vpn_key,
            key: self.keys.of(Channel::Direct)?.public(),
            vpn: self.current.take().map(|current| current.vpn).unwrap_or_default(),
            cluster,
            desired,
            rulesets,
        });

        self.probe_now(|name| is_replaced || rekeyed.iter().any(|rekeyed| rekeyed == name));
        self.path_mtu
            .set_source(overlay.facts, overlay.config.verify_every);
        self.path_mtu.set_targets(self.path_mtu_targets());
        Ok(Some(tunnels))
    }

    /// Replaces the tables that differ, each with the elements of its sets, in one transaction: VPN clients
    /// are never unfiltered.
    fn apply_rules(
        &mut self,
        cluster: &Cluster,
        desired: &Desired,
        rulesets: &[Ruleset],
        nft: &mut nft::Socket,
    ) -> Result<(), nft::Error> {
        let access = if desired.tunnels.clients.is_empty() {
            VpnAccess::default()
        } else {
            let frontends = self.frontends.iter().flat_map(|(_, frontends)| frontends);
            VpnAccess::of(cluster, frontends.copied())
        };
        // After a restart, the elements of the previous process stay until the Services are listed.
        let has_changed = access != self.vpn_access && self.frontends.is_synced();

        let mut batch = Batch::new();
        for (ruleset, pods) in rulesets.iter().zip(&cluster.own.pod_cidrs) {
            if has_changed || !ruleset.holds(nft, |_| false)? {
                batch.remove_table(ruleset.table());
                ruleset.create(&mut batch);
                access.add_elements(&mut batch, ruleset, Family::of(pods.gateway()));
            }
        }

        if !batch.is_empty() {
            nft.commit(batch)?;
            self.vpn_access = access;
        }
        Ok(())
    }

    /// Reads this host's state, and adds a state for each new peer.
    async fn cluster(&mut self, overlay: OverlayState<'_>, rt: &mut Rtnl<Shared>) -> anyhow::Result<Cluster> {
        let OverlayState { config, view, facts } = overlay;
        let routes = rt.routes(RouteFilter::default()).await?;
        let links: BTreeMap<u32, String> = rt
            .links()
            .await?
            .into_iter()
            .map(|link| (link.index, link.name))
            .collect();
        let addresses = rt.addresses(None).await?;
        let (ours, others): (Vec<_>, Vec<_>) = routes
            .into_iter()
            .partition(|route| route.protocol == PROTOCOL_SVCNET);

        let (mtu, _) = facts.underlay.with_wireguard(config.mtu);
        let host = Host {
            name: self.name.clone(),
            settings: self.settings.clone(),
            is_leaving: config.mode != Mode::Wireguard,
            address: facts.underlay.address,
            addresses: addresses.iter().map(|address| address.net.addr()).collect(),
            on_link: others
                .iter()
                .filter(|route| route.link == facts.underlay.link)
                .filter_map(on_link_net)
                .collect(),
            // VPN clients on the host override the default route with two /1 routes.
            routed: others
                .iter()
                .map(|route| route.destination)
                .filter(|net| net.prefix_len() > 1)
                .collect(),
            api: self.api_addresses(),
            cluster_cidr: config.cluster_cidr.clone(),
            mtu,
        };

        let mut peers = BTreeMap::new();
        for (key, member) in self.members.iter() {
            let member = Member {
                pod_cidrs: routable_cidrs(config, view, facts, &key.name),
                ..member.clone()
            };
            peers.insert(key.name.clone(), member);
        }
        let own = peers.remove(&self.name).unwrap_or_default();

        self.states.retain(|name, _| peers.contains_key(name));
        let routed: BTreeMap<IpNet, &Route> = ours.iter().map(|route| (route.destination, route)).collect();
        for (name, member) in &peers {
            self.states.entry(name.clone()).or_insert_with(|| {
                let route = member.pod_cidrs.first().and_then(|pods| routed.get(&pods.net()));
                let route_with_link = route.and_then(|route| {
                    let link = links.get(&route.link)?;
                    Some((*route, link))
                });
                initial_state(route_with_link, host.mtu)
            });
        }

        let mut cluster = Cluster::new(host, own, peers);
        let current = self
            .current
            .as_ref()
            .map(|current| current.cluster.host.settings.port);
        cluster.host.settings.port = endpoints::own_port(&cluster, current);
        Ok(cluster)
    }

    fn api_addresses(&mut self) -> Vec<IpAddr> {
        let hosts = &self.settings.api_hosts;
        let resolver = self.api.get_or_insert_with(|| {
            let (sender, addresses) =
                watch::channel(hosts.iter().filter_map(|host| host.parse().ok()).collect());
            let task = svcnet_runtime::task::spawn(resolve_all(hosts.clone(), sender));
            ApiResolver {
                addresses,
                _task: AbortOnDropHandle::new(task),
            }
        });
        resolver.addresses.borrow_and_update().clone()
    }

    /// Records the peers' announcements, and returns the peers with a new key.
    async fn update_states(&mut self, cluster: &Cluster) -> Vec<String> {
        let mut rekeyed = Vec::new();
        let mut attempts = Vec::new();
        for (name, member) in &cluster.peers {
            let Some(state) = self.states.get_mut(name) else {
                continue;
            };

            let key = cluster.key(name);
            if key.is_none() {
                state.direct.clear_results();
                state.relayed.clear_results();
            }
            if state.key != key {
                state.key = key;
                rekeyed.push(name.clone());
            }

            if let Some(announced) = &member.announced {
                state.set_time(announced.time);
            }

            let attempt = state
                .direct
                .set_candidates(endpoints::candidates(cluster, name, member));
            if let Some(key) = key
                && let Some(attempt) = attempt
            {
                attempts.push(PeerAttempt {
                    channel: Channel::Direct,
                    key,
                    attempt,
                });
            }
        }

        self.attempt_handshakes(&attempts).await;
        rekeyed
    }

    async fn apply(
        &mut self,
        cluster: &Cluster,
        desired: &Desired,
        rt: &mut Rtnl<Shared>,
    ) -> anyhow::Result<()> {
        for channel in Channel::ALL {
            let Some(device) = desired.devices.get(&channel) else {
                self.handles.remove(&channel);
                rt.delete_link_named(channel.link()).await?;
                continue;
            };

            let port = channel.port(cluster.host.settings.port);
            let control = &mut self.devices[channel as usize];
            let handle = control.ensure(rt, port, cluster.host.mtu).await?;
            let previous = self.handles.insert(channel, handle);
            if previous != Some(handle) {
                let implementation = handle.implementation;
                tracing::info!(link = handle.name, port, ?implementation, "WireGuard is up");
            }

            apply::addresses(rt, handle.index, &device.addresses).await?;
            let observed = control.read(handle).await?;
            let key = self.keys.of(channel)?;
            let mut changes = Vec::new();
            if observed.public_key != Some(key.public().0) {
                changes.push(key.change());
            }
            changes.extend(plan::plan(device, &observed));
            control.change(handle, changes).await?;
        }

        let pods = cluster.own.pod_cidrs.iter().map(|cidr| cidr.net());
        let sources: Vec<IpNet> = pods.chain(desired.tunnels.clients.iter().copied()).collect();
        apply::pod_routes(rt, &sources, &desired.pod_routes, &self.handles).await?;
        Ok(())
    }

    pub(crate) fn are_rules_intact(&self, nft: &mut nft::Socket) -> bool {
        self.current
            .iter()
            .flat_map(|current| &current.rulesets)
            .all(|ruleset| ruleset.holds(nft, |_| false).unwrap_or(true))
    }

    /// Rereads the wall clock if it was stepped, and returns whether it was.
    fn detect_clock_step(&mut self) -> bool {
        /// Smaller steps are ignored: they delay a handshake by at most this long.
        const STEP_SECONDS: u64 = 30;
        let expected = SystemTime::from(self.clock.wall) + self.clock.read_at.elapsed();
        let step = expected.elapsed().unwrap_or_else(|ahead| ahead.duration());
        let has_stepped = step.as_secs() > STEP_SECONDS;

        if has_stepped {
            self.clock = ClockReading::now();
        }
        has_stepped
    }
}

/// The initial state of a peer. Until probes have a result, it keeps the route installed by an earlier agent,
/// which is given with the name of its link. `mtu` is the devices' MTU.
fn initial_state(route: Option<(&Route, &String)>, mtu: u32) -> PeerState {
    let Some((route, link)) = route else {
        return PeerState::new(Prober::new_id(), None);
    };
    let Some(channel) = Channel::ALL.into_iter().find(|channel| channel.link() == link) else {
        return PeerState::new(Prober::new_id(), Some(Transport::Unencrypted));
    };

    let mut state = PeerState::new(Prober::new_id(), Some(Transport::Wireguard(channel)));
    let overhead = if channel == Channel::Relayed {
        RELAY_OVERHEAD
    } else {
        0
    };
    state.channel_mut(channel).path_mtu = route.mtu.filter(|limit| *limit < mtu.saturating_sub(overhead));
    state
}

/// Keeps the addresses of the API hosts up to date. The last addresses are kept while a name does not
/// resolve.
async fn resolve_all(hosts: Vec<String>, addresses: watch::Sender<Vec<IpAddr>>) {
    let mut known = BTreeMap::new();
    loop {
        for host in &hosts {
            if let Ok(found) = resolve::lookup(host).await {
                known.insert(host, found.map(|found| found.ip()).collect::<Vec<_>>());
            }
        }

        let mut all: Vec<IpAddr> = known.values().flatten().copied().collect();
        all.sort();
        addresses.send_if_modified(|current| {
            let has_changed = *current != all;
            *current = all;
            has_changed
        });
        tokio::time::sleep(RESOLVE_INTERVAL).await;
    }
}

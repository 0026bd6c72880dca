//! WireGuard's view of the nodes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use svcnet_model::flannel::{self, WireguardAnnouncement};
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::node;
use svcnet_model::types::{CidrList, PodCidr};
use svcnet_model::wellknown::{ANNOTATION_ROLES, ROLE_SERVER};
use svcnet_model::wireguard::{
    ANNOTATION_REPLACE_KEY, Announcement, PublicKey, Relay, VpnClient, annotation,
};

use super::Settings;
use super::addresses::AddressKind;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) pod_cidrs: Vec<PodCidr>,
    pub(super) internal_ips: Vec<IpAddr>,
    /// The InternalIPs and all other addresses of the node.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) announced: Option<Announcement>,
    /// Set if the node runs flannel with WireGuard.
    pub(super) flannel: Option<WireguardAnnouncement>,
    /// Whether the node has a VXLAN link.
    pub(super) has_vxlan: bool,
    /// Whether the node's agent or kubelet reaches the API server.
    pub(super) is_alive: bool,
    pub(super) is_server: bool,
    pub(super) created: Timestamp,
    pub(super) vpn_clients: Vec<VpnClient>,
    /// Whether the annotation with the VPN clients does not decode. `vpn_clients` is then empty.
    pub(super) has_invalid_vpn_clients: bool,
    pub(super) wants_new_key: bool,
}

impl Member {
    pub(super) fn of(node: &Node) -> Self {
        let announced = Announcement::of(node);
        let flannel = match announced {
            Some(_) => None,
            None => WireguardAnnouncement::of(node),
        };
        let roles = annotation(node, ANNOTATION_ROLES).unwrap_or_default();
        let created = node.metadata.creation_timestamp.as_ref();
        let vpn_clients = VpnClient::all_of(node);

        // A node that lists an address twice must not conflict with itself.
        let mut seen = BTreeSet::new();
        let mut internal_ips = Vec::new();
        for address in node::internal_ips(node) {
            if seen.insert(address) {
                internal_ips.push(address);
            }
        }

        Self {
            pod_cidrs: node::pod_cidrs(node),
            internal_ips,
            addresses: node::addresses(node).collect(),
            flannel,
            announced,
            has_vxlan: flannel::Announcement::of(node).is_some_and(|plain| plain.vteps().next().is_some()),
            is_alive: node::ready(node).is_none_or(|ready| !ConditionStatus::Unknown.matches(&ready.status)),
            is_server: roles.split(',').any(|role| role == ROLE_SERVER),
            created: created.map_or(Timestamp::MAX, |time| time.0),
            has_invalid_vpn_clients: vpn_clients.is_err(),
            vpn_clients: vpn_clients.unwrap_or_default(),
            wants_new_key: annotation(node, ANNOTATION_REPLACE_KEY).is_some(),
        }
    }

    pub(super) fn key(&self) -> Option<PublicKey> {
        let own = self.announced.as_ref().map(|announced| announced.key);
        own.or(self.flannel.map(|flannel| flannel.key))
    }

    /// Whether clients may depend on the node's VPN key.
    pub(super) fn may_have_vpn_clients(&self) -> bool {
        self.has_invalid_vpn_clients || !self.vpn_clients.is_empty()
    }

    pub(super) fn relay(&self) -> Option<&Relay> {
        self.announced.as_ref()?.relay.as_ref()
    }

    /// The node's address in the tunnels, if it runs svcnet with WireGuard.
    pub(super) fn tunnel_address(&self, kind: AddressKind) -> Option<IpAddr> {
        match (&self.announced, self.pod_cidrs.first()) {
            (Some(_), Some(pods)) => Some(kind.address(*pods)),
            _ => None,
        }
    }

    /// Whether packets from this address come from the node without NAT.
    pub(super) fn has_address(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address)
            || self.announced.as_ref().is_some_and(|announced| {
                announced.address == address || announced.endpoint.is_some_and(|end| end.ip() == address)
            })
    }
}

/// The state of this host that is not in its Node.
#[derive(Debug, Clone)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) settings: Settings,
    /// Whether the host has switched to another mode.
    pub(super) is_leaving: bool,
    /// The host's address towards the other nodes, and all of its addresses.
    pub(super) address: IpAddr,
    pub(super) addresses: Vec<IpAddr>,
    /// The directly connected networks.
    pub(super) on_link: Vec<IpNet>,
    /// The networks to which other programs have set routes, except default routes.
    pub(super) routed: Vec<IpNet>,
    /// The addresses at which the host reaches the API server.
    pub(super) api: Vec<IpAddr>,
    pub(super) cluster_cidr: CidrList,
    /// The MTU of the WireGuard devices.
    pub(super) mtu: u32,
}

impl Host {
    pub(super) fn is_on_link(&self, address: IpAddr) -> bool {
        self.on_link.iter().any(|net| net.contains(&address))
    }
}

/// All nodes, with conflicts resolved in the same way as on every other node.
#[derive(Debug, Clone)]
pub(super) struct Cluster {
    pub(super) host: Host,
    pub(super) own: Member,
    pub(super) peers: BTreeMap<String, Member>,
    /// Addresses of peers at other sites that are in this host's network, but that no machine here has.
    pub(super) absent_locally: BTreeSet<IpAddr>,
    /// The oldest node with each key.
    key_holders: HashMap<PublicKey, String>,
    /// The addresses that several nodes have.
    duplicate_addresses: BTreeSet<IpAddr>,
    relays: Vec<String>,
}

impl Cluster {
    /// Builds the view. The members must have only the pod CIDRs that this node routes to them.
    pub(super) fn new(host: Host, own: Member, peers: BTreeMap<String, Member>) -> Self {
        let mut all: Vec<(&String, &Member)> = peers.iter().chain([(&host.name, &own)]).collect();
        all.sort_by_key(|(name, member)| (member.created, *name));

        let mut key_holders = HashMap::new();
        let mut seen = BTreeSet::new();
        let mut duplicate_addresses = BTreeSet::new();
        for (name, member) in all {
            if let Some(key) = member.key() {
                key_holders.entry(key).or_insert_with(|| name.clone());
            }
            for &address in &member.internal_ips {
                if !seen.insert(address) {
                    duplicate_addresses.insert(address);
                }
            }
        }

        Self {
            relays: peers
                .iter()
                .filter(|(_, member)| member.relay().is_some())
                .map(|(name, _)| name.clone())
                .collect(),
            host,
            own,
            peers,
            absent_locally: BTreeSet::new(),
            key_holders,
            duplicate_addresses,
        }
    }

    /// The older node that has the same key as this peer, if any.
    pub(super) fn key_holder(&self, name: &str) -> Option<&str> {
        let key = self.peers.get(name)?.key()?;
        let holder = self.key_holders.get(&key)?;
        if holder == name { None } else { Some(holder) }
    }

    /// Another node that has this host's key and takes precedence.
    pub(super) fn older_key_holder(&self, key: PublicKey) -> Option<&str> {
        let holder = self.key_holders.get(&key)?;
        if *holder == self.host.name {
            None
        } else {
            Some(holder)
        }
    }

    /// A peer's key, if the peer is entitled to it.
    pub(super) fn key(&self, name: &str) -> Option<PublicKey> {
        let member = self.peers.get(name)?;
        if member.pod_cidrs.is_empty() || self.key_holder(name).is_some() {
            return None;
        }
        member.key()
    }

    fn relays(&self) -> impl Iterator<Item = (&str, &Member, &Relay)> {
        self.relays.iter().filter_map(|name| {
            let member = self.peers.get(name)?;
            Some((name.as_str(), member, member.relay()?))
        })
    }

    pub(super) fn has_relay(&self) -> bool {
        !self.relays.is_empty()
    }

    /// The relay between this node and a peer. Both ends choose the same one. Relays have direct paths only.
    pub(super) fn relay_to(&self, name: &str) -> Option<&str> {
        let announced = self.peers.get(name)?.announced.as_ref()?;
        if self.host.settings.is_relay || announced.relay.is_some() {
            return None;
        }

        self.relays()
            .filter(|(relay, ..)| self.key(relay).is_some())
            .min_by_key(|(_, member, relay)| {
                let is_missing_path = relay.silent.contains(name) || relay.silent.contains(&self.host.name);
                (!member.is_alive, is_missing_path)
            })
            .map(|(relay, ..)| relay)
    }

    /// The source addresses at which relays see a node that is behind NAT.
    pub(super) fn public_endpoints(&self, name: &str) -> impl Iterator<Item = SocketAddr> {
        self.own
            .relay()
            .into_iter()
            .chain(self.relays().map(|(.., relay)| relay))
            .filter_map(move |relay| relay.seen.get(name).copied())
    }

    /// The public address of a node's NAT.
    pub(super) fn site(&self, name: &str) -> Option<IpAddr> {
        self.public_endpoints(name).next().map(|endpoint| endpoint.ip())
    }

    pub(super) fn is_at_same_site(&self, name: &str) -> bool {
        self.site(name) == self.site(&self.host.name)
    }

    /// The InternalIPs that identify a peer uniquely.
    pub(super) fn unique_addresses<'a>(&'a self, member: &'a Member) -> impl Iterator<Item = IpAddr> + 'a {
        member.internal_ips.iter().copied().filter(|address| {
            !self.duplicate_addresses.contains(address)
                && !self.host.addresses.contains(address)
                && !self.host.cluster_cidr.contains(*address)
                && !super::RANGE.contains(address)
        })
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{NodeAddress, NodeStatus};
    use svcnet_model::wireguard::ANNOTATION_VPN_CLIENTS;

    use super::*;

    fn member_with_vpn_clients(clients: &str) -> Member {
        let annotations = BTreeMap::from([(ANNOTATION_VPN_CLIENTS.to_string(), clients.to_string())]);
        let mut node = Node::default();
        node.metadata.annotations = Some(annotations);
        Member::of(&node)
    }

    #[test]
    fn invalid_vpn_clients_are_unknown_instead_of_missing() {
        assert!(member_with_vpn_clients("[{").may_have_vpn_clients());
        assert!(!member_with_vpn_clients("[]").may_have_vpn_clients());
        assert!(!Member::of(&Node::default()).may_have_vpn_clients());
    }

    #[test]
    fn a_repeated_internal_ip_counts_once() {
        let address = NodeAddress {
            address: "192.0.2.1".to_string(),
            type_: "InternalIP".to_string(),
        };
        let node = Node {
            status: Some(NodeStatus {
                addresses: Some(vec![address.clone(), address]),
                ..NodeStatus::default()
            }),
            ..Node::default()
        };

        assert_eq!(Member::of(&node).internal_ips, [IpAddr::from([192, 0, 2, 1])]);
    }
}

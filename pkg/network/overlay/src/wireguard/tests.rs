//! Tests the pure parts together, on a server `n1` with nodes `n2` and `n3` at home and `n4` in a shop.

mod retries;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use ipnet::IpNet;
use k8s_openapi::jiff::Timestamp;
use proptest::prelude::*;
use svcnet_model::wireguard::{Announcement, PublicKey, Relay, VpnClient};
use svcnet_netlink::wireguard::{Change, Device, Peer};

use super::addresses::AddressKind;
use super::desired::{
    DesiredDevice, DesiredPeer, Endpoint, States, ambiguous_addresses, can_remove_wireguard, desired,
    observations,
};
use super::endpoints::{candidates, own_port};
use super::peer_state::{ChannelState, PeerState, Transport};
use super::plan::plan;
use super::view::{Cluster, Host, Member};
use super::{Channel, Settings, TunnelRoute, report};

type Members = BTreeMap<String, Member>;

fn parse<T: FromStr<Err: Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

fn parse_all<T: FromStr<Err: Debug>>(texts: &[&str]) -> Vec<T> {
    texts.iter().map(|text| parse(text)).collect()
}

fn member(number: u8, address: &str) -> Member {
    Member {
        pod_cidrs: vec![parse(&format!("10.244.{number}.0/24"))],
        internal_ips: vec![parse(address)],
        addresses: vec![parse(address)],
        announced: Some(Announcement {
            key: PublicKey([number; 32]),
            port: 51820,
            address: parse(address),
            endpoint: None,
            time: 0,
            relay: None,
            vxlan_to: BTreeSet::new(),
            leaving: false,
            vpn_key: None,
        }),
        is_alive: true,
        is_server: number == 1,
        created: Timestamp::from_second(number.into()).unwrap(),
        ..Member::default()
    }
}

fn members() -> Members {
    let addresses = ["10.0.0.5", "192.168.1.12", "192.168.1.13", "192.168.7.14"];
    let mut members = Members::new();
    for (number, address) in (1..).zip(addresses) {
        members.insert(format!("n{number}"), member(number, address));
    }

    let seen = [
        ("n2", "198.51.100.1:51820"),
        ("n3", "198.51.100.1:4000"),
        ("n4", "198.51.100.2:51820"),
    ];
    announced(&mut members, "n1").relay = Some(Relay {
        seen: seen.map(|(name, at)| (name.to_string(), parse(at))).into(),
        ..Relay::default()
    });
    members
}

fn announced<'a>(members: &'a mut Members, name: &str) -> &'a mut Announcement {
    members.get_mut(name).unwrap().announced.as_mut().unwrap()
}

fn cluster(name: &str, members: &Members) -> Cluster {
    let mut peers = members.clone();
    let own = peers.remove(name).unwrap();
    let network = IpNet::new(own.addresses[0], 24).unwrap().trunc();

    let host = Host {
        name: name.to_string(),
        settings: Settings {
            is_relay: own.relay().is_some(),
            ..Settings::default()
        },
        is_leaving: own.announced.as_ref().unwrap().leaving,
        address: own.addresses[0],
        addresses: own.addresses.clone(),
        on_link: vec![network],
        routed: vec![network],
        // The server is in a cloud, and does not know this address.
        api: vec![parse("203.0.113.1")],
        cluster_cidr: parse("10.244.0.0/16"),
        mtu: 1420,
    };

    Cluster::new(host, own, peers)
}

fn lose_probes(channel: &mut ChannelState, probes: u32) {
    for _ in 0..probes {
        channel.record_sent();
        channel.expire_probe();
    }
}

/// Returns states in which the direct channels respond, except those of `silent`.
fn states(cluster: &Cluster, silent: &[&str]) -> States {
    let mut states = States::new();
    for (name, member) in &cluster.peers {
        let mut state = PeerState::new(0, Some(Transport::Wireguard(Channel::Direct)));
        state.direct.set_candidates(candidates(cluster, name, member));
        state.direct.endpoint = state.direct.candidates().first().copied();
        state.direct.record_reply(Duration::ZERO);
        if silent.contains(&name.as_str()) {
            lose_probes(&mut state.direct, 3);
        }
        states.insert(name.clone(), state);
    }
    states
}

fn endpoints(from: &str, to: &str) -> Vec<SocketAddr> {
    let members = members();
    candidates(&cluster(from, &members), to, &members[to])
}

#[test]
fn neighbours_take_the_short_way_and_others_the_address_of_the_router() {
    assert_eq!(
        endpoints("n2", "n3"),
        parse_all::<SocketAddr>(&["192.168.1.13:51820"])
    );
    assert_eq!(
        endpoints("n4", "n3"),
        parse_all::<SocketAddr>(&["198.51.100.1:4000"])
    );
    assert_eq!(
        endpoints("n2", "n1"),
        parse_all::<SocketAddr>(&["203.0.113.1:51820", "10.0.0.5:51820"])
    );
}

fn ports(members: &Members) -> [u16; 4] {
    ["n1", "n2", "n3", "n4"].map(|name| own_port(&cluster(name, members), None))
}

#[test]
fn nodes_behind_one_router_take_different_ports_and_keep_them() {
    let mut members = members();
    assert_eq!(ports(&members), [51820, 51820, 51828, 51820]);

    announced(&mut members, "n3").port = 51828;
    members.get_mut("n2").unwrap().created = Timestamp::MAX;
    assert_eq!(ports(&members), [51820, 51820, 51828, 51820]);
}

#[test]
fn a_silent_direct_channel_moves_only_routes() {
    let cluster = cluster("n2", &members());
    let direct = desired(&cluster, &states(&cluster, &[]));
    let relayed = desired(&cluster, &states(&cluster, &["n4"]));

    assert_eq!(direct.devices, relayed.devices);

    let direct_route = TunnelRoute {
        channel: Channel::Direct,
        source: parse("10.244.2.0"),
        mtu: None,
    };
    let relayed_route = TunnelRoute {
        channel: Channel::Relayed,
        mtu: Some(1360),
        ..direct_route
    };
    let routes: BTreeMap<IpNet, TunnelRoute> = BTreeMap::from([
        (parse("10.0.0.5/32"), direct_route),
        (parse("10.244.1.0/24"), direct_route),
        (parse("10.244.3.0/24"), direct_route),
        (parse("10.244.4.0/24"), relayed_route),
        (parse("192.168.7.14/32"), relayed_route),
    ]);
    assert_eq!(relayed.tunnels.routes, routes);

    let relay = &relayed.devices[&Channel::Direct].peers[&PublicKey([1; 32])];
    let allowed = [
        "10.0.0.5/32",
        "10.244.1.0/24",
        "254.10.244.2/32",
        "254.138.244.4/32",
        "254.138.244.5/32",
    ];
    assert_eq!(relay.allowed, BTreeSet::from(allowed.map(parse::<IpNet>)));
}

#[test]
fn an_address_of_two_nodes_leads_to_neither() {
    let mut members = members();
    members.get_mut("n4").unwrap().internal_ips = vec![parse("192.168.1.13")];
    let cluster = cluster("n1", &members);

    let desired = desired(&cluster, &states(&cluster, &[]));

    let destinations: Vec<IpNet> = desired.pod_routes.keys().copied().collect();
    assert_eq!(destinations, [parse::<IpNet>("192.168.1.12/32")]);
    assert_eq!(desired.devices[&Channel::Direct].peers.len(), 3);
}

fn is_tunnelled(cluster: &Cluster, states: &States, address: IpAddr) -> bool {
    desired(cluster, states)
        .pod_routes
        .contains_key(&IpNet::from(address))
}

#[test]
fn pods_reach_a_node_of_another_site_unless_a_local_machine_has_its_address() {
    let mut members = members();
    let address: IpAddr = parse("192.168.1.14");
    let shop = members.get_mut("n4").unwrap();

    shop.internal_ips = vec![address];
    shop.addresses = vec![address];

    let mut cluster = cluster("n2", &members);
    let mut states = states(&cluster, &[]);
    states.get_mut("n4").unwrap().direct.endpoint = Some(parse("198.51.100.2:51820"));

    assert_eq!(ambiguous_addresses(&cluster, &states), BTreeSet::from([address]));
    assert!(!is_tunnelled(&cluster, &states, address));

    cluster.absent_locally.insert(address);
    assert!(is_tunnelled(&cluster, &states, address));
}

/// The relays that n2 and n4 choose for each other.
fn chosen_relays(members: &Members) -> [String; 2] {
    [("n2", "n4"), ("n4", "n2")].map(|(from, to)| cluster(from, members).relay_to(to).unwrap().to_string())
}

#[test]
fn both_ends_choose_the_relay_that_reaches_them() {
    let mut members = members();
    announced(&mut members, "n3").relay = Some(Relay::default());
    assert_eq!(chosen_relays(&members), ["n1", "n1"]);

    announced(&mut members, "n1")
        .relay
        .as_mut()
        .unwrap()
        .silent
        .insert("n4".to_string());
    assert_eq!(chosen_relays(&members), ["n3", "n3"]);
}

#[test]
fn a_relay_keeps_its_observations_over_a_restart() {
    let cluster = cluster("n1", &members());
    let fresh = cluster
        .peers
        .keys()
        .map(|name| (name.clone(), PeerState::default()));

    assert_eq!(
        Some(&observations(&cluster, &fresh.collect())),
        cluster.own.relay()
    );
    assert_eq!(
        observations(&cluster, &states(&cluster, &["n4"])).silent,
        BTreeSet::from(["n4".to_string()])
    );
}

fn client(number: u8, address: &str) -> VpnClient {
    VpnClient {
        name: format!("c{number}"),
        key: PublicKey([number; 32]),
        addresses: vec![parse(address)],
    }
}

#[test]
fn clients_cannot_take_addresses_of_pods_or_of_other_networks() {
    let mut members = members();
    let addresses = ["10.244.255.254", "10.244.255.254", "10.244.2.7", "192.0.2.1"];

    members.get_mut("n1").unwrap().vpn_clients = (10..)
        .zip(addresses)
        .map(|(number, address)| client(number, address))
        .collect();

    let cluster = cluster("n1", &members);

    assert_eq!(
        desired(&cluster, &states(&cluster, &[])).tunnels.clients,
        [parse::<IpNet>("10.244.255.254/32")]
    );
}

#[test]
fn a_node_leaves_only_when_all_peers_send_without_wireguard() {
    let mut members = members();
    announced(&mut members, "n2").leaving = true;

    for name in ["n1", "n3", "n4"] {
        let cluster = cluster("n2", &members);
        assert!(!can_remove_wireguard(
            &cluster,
            &desired(&cluster, &states(&cluster, &[]))
        ));

        members.get_mut(name).unwrap().has_vxlan = true;
        announced(&mut members, name).vxlan_to.insert("n2".to_string());
    }

    let cluster = cluster("n2", &members);
    assert!(can_remove_wireguard(
        &cluster,
        &desired(&cluster, &states(&cluster, &[]))
    ));
}

#[test]
fn an_encrypted_pair_never_falls_back_to_vxlan() {
    let mut members = members();
    members.get_mut("n3").unwrap().has_vxlan = true;
    let cluster = cluster("n2", &members);
    let mut states = states(&cluster, &["n3"]);
    assert!(!desired(&cluster, &states).tunnels.needs_vxlan);

    states.get_mut("n3").unwrap().transport = Some(Transport::Unencrypted);
    assert_eq!(
        desired(&cluster, &states).tunnels.unencrypted,
        BTreeSet::from(["n3".to_string()])
    );
}

/// The cause that n2 reports for a peer whose channels are both unresponsive.
fn cause(to: &str, edit_members: &dyn Fn(&mut Members), edit_state: &dyn Fn(&mut PeerState)) -> String {
    let mut members = members();
    edit_members(&mut members);
    let cluster = cluster("n2", &members);

    let mut state = states(&cluster, &[to]).remove(to).unwrap();
    if cluster.relay_to(to).is_some() {
        state.transport = Some(Transport::Wireguard(Channel::Relayed));
    }
    lose_probes(&mut state.relayed, 3);
    edit_state(&mut state);

    let status = report::peer(
        &cluster,
        PublicKey([2; 32]),
        to,
        &members[to],
        &state,
        SystemTime::now(),
    );
    status.cause.unwrap()
}

fn cause_after(to: &str, edit_members: &dyn Fn(&mut Members)) -> String {
    cause(to, edit_members, &|_| ())
}

fn never_replied(misses: u32) -> impl Fn(&mut PeerState) {
    move |state: &mut PeerState| {
        state.direct.clear_results();
        lose_probes(&mut state.direct, misses);
    }
}

fn set_clock_back(state: &mut PeerState) {
    state.set_time(5000);
    state.set_time(1400);
}

fn complete_handshake(state: &mut PeerState) {
    state.direct.observe(&Peer {
        last_handshake: Some(SystemTime::now()),
        ..Peer::default()
    });
}

#[test]
fn the_cause_of_a_missing_path_is_named() {
    assert_eq!(
        cause("n1", &|_| (), &never_replied(17)),
        "no answer yet from UDP 203.0.113.1:51820 or 10.0.0.5:51820: still trying"
    );

    let blocked = "no answer from UDP 203.0.113.1:51820 or 10.0.0.5:51820, although the node is up";
    assert!(cause("n1", &|_| (), &never_replied(18)).starts_with(blocked));
    assert!(cause_after("n1", &|_| ()).starts_with(blocked));

    let shared_key = cause_after("n4", &|all| announced(all, "n4").key = PublicKey([3; 32]));
    assert!(shared_key.contains("the same key as n3"), "{shared_key}");

    let unknown_key = cause_after("n4", &|all| announced(all, "n2").key = PublicKey([9; 32]));
    assert!(
        unknown_key.contains("do not know this node's key"),
        "{unknown_key}"
    );

    let down = cause_after("n4", &|all| all.get_mut("n4").unwrap().is_alive = false);
    assert!(down.contains("the node is off or cut off"), "{down}");

    let no_key = cause_after("n4", &|all| all.get_mut("n4").unwrap().announced = None);
    assert!(no_key.contains("--overlay wireguard"), "{no_key}");

    let clock = cause("n4", &|_| (), &set_clock_back);
    assert!(
        clock.contains("its clock was set back by 3600 seconds"),
        "{clock}"
    );

    let dropped = cause("n4", &|_| (), &complete_handshake);
    assert!(dropped.contains("handshakes succeed"), "{dropped}");
}

/// Applies a change to a device, with WireGuard's rule that a network has one peer.
fn apply(device: &mut Device, change: &Change) {
    match change {
        Change::RemovePeer(key) => device.peers.retain(|peer| peer.key != *key),
        Change::Peer(change) => {
            if device.peers.iter().all(|peer| peer.key != change.key) {
                device.peers.push(Peer {
                    key: change.key,
                    ..Peer::default()
                });
            }

            for peer in &mut device.peers {
                peer.allowed.retain(|net| !change.allowed.contains(net));
                if peer.key == change.key {
                    peer.allowed.extend(&change.allowed);
                    peer.endpoint = change.endpoint.or(peer.endpoint);
                    peer.keepalive_seconds = change.keepalive_seconds;
                }
            }
        }
        Change::PrivateKey(_) | Change::Port(_) => {}
    }
}

fn any_device() -> impl Strategy<Value = DesiredDevice> {
    prop::collection::btree_map(0..8u8, 1..5u8, 0..8).prop_map(|owners| {
        let mut device = DesiredDevice::default();
        for (host, key) in owners {
            let peer = device.peers.entry(PublicKey([key; 32])).or_insert(DesiredPeer {
                endpoint: Endpoint::Fixed(([192, 0, 2, host], 1).into()),
                keepalive_seconds: 25,
                allowed: BTreeSet::new(),
            });
            peer.allowed.insert(IpAddr::from([10, 0, 0, host]).into());
        }
        device
    })
}

fn networks(device: &Device) -> BTreeSet<IpNet> {
    device
        .peers
        .iter()
        .flat_map(|peer| peer.allowed.clone())
        .collect()
}

fn tunnel_address(subnet: u16, is_ipv6: bool) -> IpAddr {
    let [high, low] = subnet.to_be_bytes();
    let pods = if is_ipv6 {
        format!("fd00:10:244:{subnet:x}::/64")
    } else {
        format!("10.{high}.{low}.0/24")
    };
    AddressKind::Direct.address(parse(&pods))
}

proptest! {
    #[test]
    fn a_plan_converges_and_leaves_no_kept_network_without_a_peer(
        before in any_device(),
        after in any_device(),
    ) {
        let mut device = Device::default();
        for change in plan(&before, &device) {
            apply(&mut device, &change);
        }

        let desired_networks: BTreeSet<IpNet> =
            after.peers.values().flat_map(|peer| peer.allowed.clone()).collect();
        let kept = &networks(&device) & &desired_networks;

        for change in plan(&after, &device) {
            apply(&mut device, &change);
            prop_assert!(networks(&device).is_superset(&kept));
        }

        prop_assert!(plan(&after, &device).is_empty());
        prop_assert_eq!(networks(&device), desired_networks);
        prop_assert_eq!(device.peers.len(), after.peers.len());
    }

    #[test]
    fn nodes_have_different_addresses_in_the_tunnels(a: u16, b: u16, is_ipv6: bool) {
        prop_assert_eq!(tunnel_address(a, is_ipv6) == tunnel_address(b, is_ipv6), a == b);
    }
}

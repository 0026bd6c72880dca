//! The kernel's devices, and the behaviour that the replacement of keys relies on. `test/vm/run
//! wireguard-kernel` runs this.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use ipnet::IpNet;
use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_netlink::wireguard::{Change, Device, PeerChange};
use svcnet_wireguard::{Devices, Handle, Implementation, PrivateKey};

/// One end of a tunnel, with the address 10.0.0.N. Both devices have their sockets in one namespace, and talk
/// over its loopback.
struct TunnelEnd {
    netns: OwnedNetNs,
    devices: Devices,
    handle: Handle,
    socket: UdpSocket,
}

impl TunnelEnd {
    fn new(outer: &OwnedNetNs, number: u8, key: &PrivateKey) -> Self {
        let netns = OwnedNetNs::unique("svcnet-wg").unwrap();
        let mut rt = Rtnl::open_in(outer).unwrap();
        rt.add_wireguard("wg0").unwrap();
        let index = rt.link("wg0").unwrap().unwrap().index;
        rt.move_link(index, &netns).unwrap();

        let (devices, handle, socket) = netns.run(|| configure(number, key)).unwrap();
        assert_eq!(handle.implementation, Implementation::Kernel);
        socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();

        Self {
            netns,
            devices,
            handle,
            socket,
        }
    }

    fn change(&mut self, changes: &[Change]) -> Device {
        self.devices.change(self.handle, changes).unwrap();
        self.devices.read(self.handle).unwrap()
    }

    fn send(&self, to: u8, count: u8) {
        for number in 0..count {
            self.socket
                .send_to(&[number], (IpAddr::from([10, 0, 0, to]), 7))
                .unwrap();
        }
    }

    #[track_caller]
    fn expect_datagrams(&self, count: u8) {
        for number in 0..count {
            let mut byte = [0];
            self.socket.recv(&mut byte).unwrap();
            assert_eq!(byte, [number], "in {}", self.netns.name());
        }
    }
}

/// Configures `wg0` in the namespace of the calling thread, and binds a UDP socket there.
fn configure(number: u8, key: &PrivateKey) -> (Devices, Handle, UdpSocket) {
    let mut rt = Rtnl::open().unwrap();
    let mut devices = Devices::new(Path::new("/nonexistent"));
    let borrowed = &mut devices;
    let handle = rt
        .run(|mut rt| async move { borrowed.ensure(&mut rt, "wg0", number.into(), 1420).await })
        .unwrap();
    devices.change(handle, &[key.change()]).unwrap();

    let net = IpNet::new([10, 0, 0, number].into(), 24).unwrap();
    let link = handle.index;
    rt.replace_address(Address { link, net }).unwrap();

    (devices, handle, UdpSocket::bind("0.0.0.0:7").unwrap())
}

fn peer_with_many_networks(key: [u8; 32]) -> Change {
    let networks = (0..3000).map(|n| format!("fd00:{n:x}::/64").parse().unwrap());
    Change::Peer(PeerChange {
        key,
        endpoint: None,
        keepalive_seconds: 0,
        allowed: networks.collect(),
    })
}

fn allowed_ip_counts(device: &Device) -> Vec<usize> {
    device.peers.iter().map(|peer| peer.allowed.len()).collect()
}

fn peer(key: &PrivateKey, number: u8, keepalive_seconds: u16) -> Change {
    Change::Peer(PeerChange {
        key: key.public().0,
        endpoint: Some(([127, 0, 0, 1], number.into()).into()),
        keepalive_seconds,
        allowed: vec![IpAddr::from([10, 0, 0, number]).into()],
    })
}

fn pair(keys: [&PrivateKey; 2]) -> (OwnedNetNs, TunnelEnd, TunnelEnd) {
    let outer = OwnedNetNs::unique("svcnet-wg").unwrap();
    Rtnl::open_in(&outer).unwrap().set_loopback_up().unwrap();

    let mut a = TunnelEnd::new(&outer, 1, keys[0]);
    let mut b = TunnelEnd::new(&outer, 2, keys[1]);
    a.change(&[peer(keys[1], 2, 0)]);
    b.change(&[peer(keys[0], 1, 0)]);

    a.send(2, 1);
    b.expect_datagrams(1);
    (outer, a, b)
}

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn packets_wait_until_the_peer_has_the_new_key() {
    let previous = PrivateKey::generate();
    let new = PrivateKey::generate();
    let other = PrivateKey::generate();
    let (_outer, mut a, mut b) = pair([&previous, &other]);

    assert_eq!(a.change(&[new.change()]).public_key, Some(new.public().0));
    a.send(2, 128);
    b.send(1, 10);
    a.expect_datagrams(10);

    let device = b.change(&[peer(&new, 1, 25), Change::RemovePeer(previous.public().0)]);
    assert_eq!(device.peers.len(), 1);
    b.send(1, 10);
    a.expect_datagrams(10);
    b.expect_datagrams(128);

    let observed = b.change(&[]).peers.remove(0);
    assert!(observed.last_handshake.is_some(), "{observed:?}");
    assert!(observed.received_bytes > 128 * 32, "{observed:?}");
    assert_eq!(observed.endpoint, Some(([127, 0, 0, 1], 1).into()));
    assert_eq!(observed.keepalive_seconds, 25);
}

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn thousands_of_networks_read_back_and_leave_through_a_peer_with_the_key_zero() {
    let keys = [PrivateKey::generate(), PrivateKey::generate()];
    let (_outer, mut a, b) = pair([&keys[0], &keys[1]]);

    let device = a.change(&[peer_with_many_networks(keys[1].public().0)]);
    assert_eq!(allowed_ip_counts(&device), [3001]);

    let device = a.change(&[peer_with_many_networks([0; 32]), Change::RemovePeer([0; 32])]);
    assert_eq!(allowed_ip_counts(&device), [1]);

    a.send(2, 1);
    b.expect_datagrams(1);
}

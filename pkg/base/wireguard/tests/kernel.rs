//! The kernel's devices, and the behaviour that the replacement of keys relies on. `test/vm/run
//! wireguard-kernel` runs this.
#![allow(clippy::unwrap_used, reason = "a test says what it expects")]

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
struct End {
    netns: OwnedNetNs,
    devices: Devices,
    handle: Handle,
    socket: UdpSocket,
}

impl End {
    fn new(outer: &OwnedNetNs, number: u8, key: &PrivateKey) -> Self {
        let netns = OwnedNetNs::unique("svcnet-wg").unwrap();
        let mut rt = Rtnl::open_in(outer).unwrap();
        rt.add_wireguard("wg0").unwrap();
        let index = rt.link("wg0").unwrap().unwrap().index;
        rt.move_link(index, &netns).unwrap();
        let set_up = || {
            let (mut rt, mut devices) = (Rtnl::open().unwrap(), Devices::new(Path::new("/nonexistent")));
            let borrowed = &mut devices;
            let ensure = |mut rt| async move { borrowed.ensure(&mut rt, "wg0", number.into(), 1420).await };
            let handle = rt.run(ensure).unwrap();
            devices.change(handle, &[key.change()]).unwrap();
            let net = IpNet::new([10, 0, 0, number].into(), 24).unwrap();
            let link = handle.index;
            rt.replace_address(Address { link, net }).unwrap();
            (devices, handle, UdpSocket::bind("0.0.0.0:7").unwrap())
        };
        let (devices, handle, socket) = netns.run(set_up).unwrap();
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
    fn expect(&self, count: u8) {
        for number in 0..count {
            let mut byte = [0];
            self.socket.recv(&mut byte).unwrap();
            assert_eq!(byte, [number], "in {}", self.netns.name());
        }
    }
}

fn peer(key: &PrivateKey, number: u8, keepalive_seconds: u16) -> Change {
    Change::Peer(PeerChange {
        key: key.public().0,
        endpoint: Some(([127, 0, 0, 1], number.into()).into()),
        keepalive_seconds,
        allowed: vec![IpAddr::from([10, 0, 0, number]).into()],
    })
}

fn pair(keys: [&PrivateKey; 2]) -> (OwnedNetNs, End, End) {
    let outer = OwnedNetNs::unique("svcnet-wg").unwrap();
    Rtnl::open_in(&outer).unwrap().set_loopback_up().unwrap();
    let (mut a, mut b) = (End::new(&outer, 1, keys[0]), End::new(&outer, 2, keys[1]));
    a.change(&[peer(keys[1], 2, 0)]);
    b.change(&[peer(keys[0], 1, 0)]);
    a.send(2, 1);
    b.expect(1);
    (outer, a, b)
}

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn packets_wait_until_the_peer_has_the_new_key() {
    let [former, new, other] = std::array::from_fn(|_| PrivateKey::generate());
    let (_outer, mut a, mut b) = pair([&former, &other]);
    assert_eq!(a.change(&[new.change()]).public_key, Some(new.public().0));
    a.send(2, 128);
    b.send(1, 10);
    a.expect(10);
    let device = b.change(&[peer(&new, 1, 25), Change::RemovePeer(former.public().0)]);
    assert_eq!(device.peers.len(), 1);
    b.send(1, 10);
    a.expect(10);
    b.expect(128);
    let read = b.change(&[]).peers.remove(0);
    assert!(
        read.last_handshake.is_some() && read.received_bytes > 128 * 32,
        "{read:?}"
    );
    assert_eq!(
        (read.endpoint, read.keepalive_seconds),
        (Some(([127, 0, 0, 1], 1).into()), 25)
    );
}

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn thousands_of_networks_read_back_and_leave_through_a_peer_with_the_key_zero() {
    let keys = [PrivateKey::generate(), PrivateKey::generate()];
    let (_outer, mut a, b) = pair([&keys[0], &keys[1]]);
    let networks = (0..3000).map(|n| format!("fd00:{n:x}::/64").parse().unwrap());
    let with = |key| {
        Change::Peer(PeerChange {
            key,
            endpoint: None,
            keepalive_seconds: 0,
            allowed: networks.clone().collect(),
        })
    };
    let counts = |device: Device| {
        device
            .peers
            .iter()
            .map(|peer| peer.allowed.len())
            .collect::<Vec<_>>()
    };
    assert_eq!(counts(a.change(&[with(keys[1].public().0)])), [3001]);
    assert_eq!(
        counts(a.change(&[with([0; 32]), Change::RemovePeer([0; 32])])),
        [1]
    );
    a.send(2, 1);
    b.expect(1);
}

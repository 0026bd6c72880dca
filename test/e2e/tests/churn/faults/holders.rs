//! Records which nodes claim the LoadBalancer addresses and the API address, from their ARP packets.
//!
//! The requests come from the test's own namespace, so they do not refresh the ARP cache of any client.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use svcnet_netlink::Rtnl;
use svcnet_netlink::packet::arp::Arp;
use svcnet_netlink::packet::{LinkSocket, Protocol};
use tokio::runtime::Handle;

use super::network::{BRIDGE, OBSERVER, OBSERVER_ADDRESS, mac};
use super::topology::{Name, Topology};

const PROBE_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Holders {
    addresses: Vec<Ipv4Addr>,
    claims: Arc<Mutex<Vec<Claim>>>,
}

/// An ARP packet in which a host gives an address as its own.
struct Claim {
    address: Ipv4Addr,
    host: Name,
    time: Instant,
}

impl Holders {
    pub(crate) fn watch(runtime: &Handle, topology: &Topology, addresses: Vec<Ipv4Addr>) -> Self {
        let link = Rtnl::open().unwrap().link(BRIDGE).unwrap().unwrap().index;
        let _runtime = runtime.enter();
        let socket = Arc::new(LinkSocket::open(link, Protocol::Arp).unwrap());
        let claims = Arc::<Mutex<Vec<_>>>::default();

        let sender = socket.clone();
        let targets = addresses.clone();
        runtime.spawn(async move {
            loop {
                for &target in &targets {
                    let request = Arp {
                        sender: OBSERVER_ADDRESS,
                        ..Arp::probe(target, mac(OBSERVER))
                    };
                    sender.send(&request.encode()).unwrap();
                }
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        });

        let recorded = claims.clone();
        let watched = addresses.clone();
        let hosts = topology.hosts.clone();
        runtime.spawn(async move {
            let mut frame = [0; 64];
            loop {
                let length = socket.receive(&mut frame).await.unwrap();
                if let Some(arp) = Arp::parse(&frame[..length]).filter(|arp| watched.contains(&arp.sender)) {
                    let host = hosts.iter().find(|host| mac(host.number) == arp.sender_mac);
                    recorded.lock().unwrap().push(Claim {
                        address: arp.sender,
                        host: host.map_or("an unknown host", |host| host.name),
                        time: Instant::now(),
                    });
                }
            }
        });
        Self { addresses, claims }
    }

    /// The current position in the record.
    pub(crate) fn mark(&self) -> usize {
        self.claims.lock().unwrap().len()
    }

    /// When one of `hosts` first claimed the address after a mark.
    pub(crate) fn first_claim(
        &self,
        mark: usize,
        address: Ipv4Addr,
        hosts: &BTreeSet<Name>,
    ) -> Option<Instant> {
        let claims = self.claims.lock().unwrap();
        let mut later = claims[mark..].iter();
        let found = later.find(|claim| claim.address == address && hosts.contains(&claim.host));
        found.map(|claim| claim.time)
    }

    /// The hosts that have claimed each address since a mark.
    pub(crate) fn since(&self, mark: usize) -> BTreeMap<Ipv4Addr, BTreeSet<Name>> {
        let mut holders: BTreeMap<_, _> = self.addresses.iter().map(|ip| (*ip, BTreeSet::new())).collect();
        for claim in &self.claims.lock().unwrap()[mark..] {
            holders.entry(claim.address).or_default().insert(claim.host);
        }
        holders
    }
}

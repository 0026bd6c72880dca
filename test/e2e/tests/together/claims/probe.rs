//! Finds out who gets the traffic for a resource, as a client on the LAN.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RData, RecordType};
use svcnet_e2e::Lab;
use svcnet_netlink::netns::NetNs;

use super::manifests::{ADDRESS, INGRESS_ADDRESSES, NAME, PORT};
use super::model::{Claimant, Resource, TENANTS};
use super::program;

const NODE: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 12);
/// A probe that expires proves nothing; callers poll.
const TIMEOUT: Duration = Duration::from_secs(1);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Prober {
    client: NetNs,
}

/// Probes all resources in the background, until it is dropped.
pub(super) struct Sampler {
    observations: Arc<Mutex<BTreeSet<(Resource, Claimant)>>>,
}

impl Prober {
    pub(super) fn new(lab: &Lab) -> Self {
        Self {
            client: NetNs::open(&lab.namespace("client")).unwrap(),
        }
    }

    pub(super) fn probe(&self, resource: Resource) -> Option<Claimant> {
        let probe = || match resource {
            Resource::Port(port) => server_at((NODE, port).into()),
            Resource::Address => server_at((ADDRESS, PORT).into()),
            Resource::Name => owner_of(resolve().ok()??),
        };
        self.client.run(probe).unwrap()
    }
}

impl Sampler {
    pub(super) fn start(prober: Prober, resources: &[Resource]) -> Self {
        let observations = Arc::<Mutex<BTreeSet<_>>>::default();
        let shared = Arc::downgrade(&observations);
        let resources = resources.to_vec();
        std::thread::spawn(move || {
            for resource in resources.into_iter().cycle() {
                let Some(observations) = shared.upgrade() else {
                    return;
                };

                // The lock keeps a slow answer from being counted for the next step.
                let mut observations = observations.lock().unwrap();
                if let Some(claimant) = prober.probe(resource) {
                    observations.insert((resource, claimant));
                }
                drop(observations);
                std::thread::sleep(SAMPLE_INTERVAL);
            }
        });
        Self { observations }
    }

    /// Who has answered for each resource since the last call.
    pub(super) fn take(&self) -> BTreeSet<(Resource, Claimant)> {
        std::mem::take(&mut self.observations.lock().unwrap())
    }
}

fn server_at(address: SocketAddr) -> Option<Claimant> {
    let response = get(address).ok()?;
    if response.ends_with(program::PAGE) {
        return Some(Claimant::Program);
    }

    let mut tenants = TENANTS.into_iter();
    let tenant = tenants.find(|tenant| response.contains(&format!("Version: {} ", tenant.name())))?;
    Some(Claimant::Tenant(tenant))
}

fn get(address: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {NAME}\r\nConnection: close\r\n\r\n").as_bytes())?;
    std::io::read_to_string(stream)
}

fn resolve() -> anyhow::Result<Option<Ipv4Addr>> {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(format!("{NAME}."))?, RecordType::A));

    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect((NODE, 53))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send(&query.to_vec()?)?;

    let mut response = [0; 512];
    let length = socket.recv(&mut response)?;
    let answers = Message::from_vec(&response[..length])?.answers;
    match answers.first().map(|record| &record.data) {
        Some(RData::A(address)) => Ok(Some(address.0)),
        _ => Ok(None),
    }
}

/// The tenant that a client reaches at the resolved address.
fn owner_of(address: Ipv4Addr) -> Option<Claimant> {
    if INGRESS_ADDRESSES.iter().any(|range| range.contains(&address)) {
        return server_at((address, 80).into());
    }

    let mut tenants = TENANTS.into_iter();
    let tenant =
        tenants.find(|tenant| address == tenant.service_address() || address == tenant.gateway_address())?;
    Some(Claimant::Tenant(tenant))
}

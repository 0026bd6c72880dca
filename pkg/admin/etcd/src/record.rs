//! The content of the state file.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    pub(crate) phase: Phase,
    pub(crate) identity: Identity,
    /// `None` until etcd has assigned one.
    pub(crate) member_id: Option<u64>,
    pub(crate) cluster_id: u64,
    pub(crate) generation: u64,
    pub(crate) api_port: u16,
    pub(crate) certificate_lifetime_seconds: u64,
    /// The members when they were last confirmed, including this one.
    pub(crate) members: Vec<Peer>,
    /// The URLs at which to join again, the best first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) rejoin_at: Vec<String>,
    /// Why this server is excluded.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) exclusion: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pending: Option<Pending>,
    /// The members that a reset has left behind, and that have neither joined again nor expired.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) former_members: Vec<Peer>,
    /// The names of the servers that ran another cluster when they were last queried.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) split_servers: Vec<String>,
    /// Why other members crashed at every start when their servers were last queried, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) crashes: BTreeMap<String, String>,
    /// The revision from which this host's last reset or restore has continued; 0 if there was none.
    #[serde(default)]
    pub(crate) base_revision: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum Phase {
    Founding,
    Joining,
    Member,
    Excluded,
    /// The record comes from a backup, which has a snapshot instead of etcd's files.
    Restored,
}

/// What etcd is started with. A change requires a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Identity {
    pub(crate) name: String,
    pub(crate) address: IpAddr,
    pub(crate) client_port: u16,
    pub(crate) peer_port: u16,
}

/// A committed cluster that is still in the staging directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Pending {
    /// The name for what it replaces, such as `before-1767225600`.
    pub(crate) aside: String,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Peer {
    pub(crate) id: u64,
    /// Empty until the member has started.
    pub(crate) name: String,
    pub(crate) peer_url: String,
    /// `None` until the member has started.
    pub(crate) client: Option<SocketAddr>,
    pub(crate) api_port: Option<u16>,
    pub(crate) is_learner: bool,
}

impl Record {
    pub(crate) fn new(
        phase: Phase,
        identity: Identity,
        api_port: u16,
        certificate_lifetime: Duration,
    ) -> Self {
        Self {
            phase,
            identity,
            member_id: None,
            cluster_id: 0,
            generation: 1,
            api_port,
            certificate_lifetime_seconds: certificate_lifetime.as_secs(),
            members: Vec::new(),
            rejoin_at: Vec::new(),
            exclusion: String::new(),
            pending: None,
            former_members: Vec::new(),
            split_servers: Vec::new(),
            crashes: BTreeMap::new(),
            base_revision: 0,
        }
    }

    /// Whether this host's etcd should run. Without its data, a member would forget the votes and the writes
    /// that it has acknowledged.
    pub(crate) fn needs_etcd(&self, has_data: bool) -> bool {
        match self.phase {
            Phase::Member => has_data && self.pending.is_none(),
            Phase::Joining => self.member_id.is_some(),
            Phase::Founding | Phase::Excluded | Phase::Restored => false,
        }
    }

    pub(crate) fn is_own(&self, peer: &Peer) -> bool {
        self.member_id == Some(peer.id)
    }

    pub(crate) fn others(&self) -> impl Iterator<Item = &Peer> {
        self.members.iter().filter(|peer| !self.is_own(peer))
    }

    /// The address by which the other members know this host, if it has another one now.
    pub(crate) fn former_address(&self) -> Option<IpAddr> {
        let own = self.members.iter().find(|peer| self.is_own(peer))?;
        let address = own.peer_address()?.ip();
        (address != self.identity.address).then_some(address)
    }

    /// The address at which this host reaches a member.
    pub(crate) fn endpoint(&self, peer: &Peer) -> Option<SocketAddr> {
        if self.is_own(peer) {
            return Some(self.identity.local_client());
        }
        peer.client
    }

    /// The URL of the API on a member's host.
    pub(crate) fn api_url(&self, peer: &Peer) -> Option<String> {
        let ip = peer.address()?;
        let port = peer.api_port.unwrap_or(self.api_port);
        Some(url(SocketAddr::new(ip, port)))
    }
}

impl Identity {
    pub(crate) fn client(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.client_port)
    }

    pub(crate) fn peer(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.peer_port)
    }

    /// The client address on loopback, which keeps working while the host has lost its address.
    pub(crate) fn local_client(&self) -> SocketAddr {
        if self.address.is_loopback() {
            return self.client();
        }
        SocketAddr::new(Ipv4Addr::LOCALHOST.into(), self.client_port)
    }

    /// This host as a voter.
    pub(crate) fn as_peer(&self, id: u64) -> Peer {
        Peer {
            id,
            name: self.name.clone(),
            peer_url: url(self.peer()),
            client: Some(self.client()),
            api_port: None,
            is_learner: false,
        }
    }
}

impl Peer {
    /// The name, or else the ID as etcdctl prints it.
    pub(crate) fn label(&self) -> String {
        if self.name.is_empty() {
            return format!("{:x}", self.id);
        }
        self.name.clone()
    }

    pub(crate) fn peer_address(&self) -> Option<SocketAddr> {
        parse_url(&self.peer_url)
    }

    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.client
            .or_else(|| self.peer_address())
            .map(|address| address.ip())
    }
}

pub(crate) fn url(address: SocketAddr) -> String {
    format!("https://{address}")
}

pub(crate) fn parse_url(url: &str) -> Option<SocketAddr> {
    url.strip_prefix("https://")?.parse().ok()
}

/// The server `sN`, with the address 10.0.0.N and the member ID N.
#[cfg(test)]
pub(crate) fn test_identity(number: u8) -> Identity {
    Identity {
        name: format!("s{number}"),
        address: Ipv4Addr::new(10, 0, 0, number).into(),
        client_port: crate::CLIENT_PORT,
        peer_port: crate::PEER_PORT,
    }
}

/// The record of `s1`, in a cluster with this many members.
#[cfg(test)]
pub(crate) fn test_record(phase: Phase, members: u8) -> Record {
    let mut record = Record::new(phase, test_identity(1), 6443, Duration::from_secs(3600));
    record.member_id = Some(1);
    for number in 1..=members {
        record.members.push(test_identity(number).as_peer(number.into()));
    }
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_runs_only_for_a_member_with_data_or_an_added_learner() {
        let mut member = test_record(Phase::Member, 1);
        assert!(member.needs_etcd(true));
        assert!(!member.needs_etcd(false));
        member.pending = Some(Pending {
            aside: "before-1".to_string(),
        });
        assert!(!member.needs_etcd(true));

        let mut joiner = test_record(Phase::Joining, 2);
        assert!(joiner.needs_etcd(false));
        joiner.member_id = None;
        assert!(!joiner.needs_etcd(true));

        for phase in [Phase::Founding, Phase::Excluded, Phase::Restored] {
            assert!(!test_record(phase, 1).needs_etcd(true));
        }
    }

    #[test]
    fn the_own_member_is_reached_on_loopback() {
        let record = test_record(Phase::Member, 2);
        assert_eq!(record.endpoint(&record.members[0]), "127.0.0.1:2379".parse().ok());
        assert_eq!(record.endpoint(&record.members[1]), "10.0.0.2:2379".parse().ok());
    }

    #[test]
    fn a_member_that_has_not_started_has_an_address_and_a_label() {
        let peer = Peer {
            id: 0xab,
            name: String::new(),
            peer_url: "https://[fd00::2]:2380".to_string(),
            client: None,
            api_port: None,
            is_learner: true,
        };
        assert_eq!(peer.label(), "ab");
        assert_eq!(
            test_record(Phase::Member, 1).api_url(&peer).as_deref(),
            Some("https://[fd00::2]:6443")
        );
    }
}

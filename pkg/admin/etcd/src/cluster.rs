//! The connections to the members, and their observation.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use http::Request;
use http::header::HOST;
use rustls::pki_types::ServerName;
use svcnet_http_client::{Body, http1, start_tls};
use svcnet_store::{EtcdAdmin, EtcdConfig, EtcdMember, MANAGED_ETCD_HOST, MemberStatus};
use svcnet_sync::Mutex;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::directory::Directory;
use crate::fsync::Histogram;
use crate::record::{Peer, Record, parse_url};
use crate::tls;
use crate::view::{ADDRESS_TAKEN, Health, Observed, View};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const HTTP_TIMEOUT: Duration = Duration::from_secs(2);
/// The two timeouts of [`Cluster::confirm`] add up to less than the six seconds that `svcnet status` waits.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(4);
const CONFIRM_LIST_TIMEOUT: Duration = Duration::from_secs(1);
/// etcd's metrics have about 150 kB.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

pub(crate) struct Cluster {
    config: EtcdConfig,
    /// The client addresses of the voters, which `config` resolves to.
    voters: Arc<Mutex<Vec<SocketAddr>>>,
    clients: Mutex<BTreeMap<SocketAddr, Arc<EtcdAdmin>>>,
    /// The number of calls of [`Self::next_admin`].
    turn: AtomicUsize,
}

impl Cluster {
    pub(crate) fn new(directory: &Directory, record: &Record) -> Self {
        let voters = Arc::new(Mutex::new(voter_endpoints(record, &record.members)));
        let resolved = voters.clone();
        Self {
            config: tls::client_config(directory, Arc::new(move || resolved.lock().clone())),
            voters,
            clients: Mutex::default(),
            turn: AtomicUsize::new(0),
        }
    }

    /// The configuration of a client for all voters, this host's first. It follows the observed members.
    pub(crate) fn config(&self) -> &EtcdConfig {
        &self.config
    }

    /// The client for one member.
    pub(crate) fn admin(&self, record: &Record, peer: &Peer) -> anyhow::Result<Arc<EtcdAdmin>> {
        let endpoint = record.endpoint(peer).context("it has not started")?;
        let mut clients = self.clients.lock();
        if let Some(client) = clients.get(&endpoint) {
            return Ok(client.clone());
        }

        let client = Arc::new(EtcdAdmin::new(&self.config.for_member(endpoint))?);
        clients.insert(endpoint, client.clone());
        Ok(client)
    }

    /// The client for a healthy voter other than `except`.
    pub(crate) fn any_admin(
        &self,
        record: &Record,
        view: &View,
        except: Option<u64>,
    ) -> anyhow::Result<Arc<EtcdAdmin>> {
        let voter = view.healthy_voter(except).context("no member is healthy")?;
        self.admin(record, voter)
    }

    /// Like [`Self::any_admin`], but each call selects the next voter.
    ///
    /// A member may refuse a learner while it considers a peer inactive. A late error of an old connection
    /// can cause that until the next reconnection (`peerStatus` in etcd's rafthttp), so a retry must go to
    /// another member. Removals do not use this: there, one member's refusal may protect the quorum.
    pub(crate) fn next_admin(&self, record: &Record, view: &View) -> anyhow::Result<Arc<EtcdAdmin>> {
        let voters: Vec<&Peer> = view.healthy_voters(None).collect();
        ensure!(!voters.is_empty(), "no member is healthy");

        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        self.admin(record, voters[turn % voters.len()])
    }

    /// Finds the members, starting from the recorded ones, and queries each. It takes a few seconds at most.
    pub(crate) fn observe<'a>(&'a self, record: &'a Record) -> BoxFuture<'a, View> {
        async move {
            let known = join_all(record.members.iter().map(|peer| self.probe(record, peer.clone()))).await;
            let mut view = View {
                members: known,
                is_current: false,
            };

            if let Some((listed, is_current)) = self.list(record, &view).await {
                let members = self.probe_listed(record, &view, listed).await;
                view = View { members, is_current };
            }

            // The own member comes first, so that it is preferred for every purpose.
            view.members
                .sort_by_key(|member| (!record.is_own(&member.peer), member.peer.id));
            self.follow(record, &view.peers());
            view
        }
        .boxed()
    }

    /// Queries the healthy members of `view` again, because a view shows a silent member as healthy until the
    /// next observation has timed out. It does not wait for members that are known to have failed.
    pub(crate) async fn confirm(&self, record: &Record, mut view: View) -> View {
        let healthy = view.members.iter_mut().filter(|member| member.is_healthy());
        let have_failed = join_all(healthy.map(|member| async move {
            member.health = match timeout(CONFIRM_TIMEOUT, self.probe(record, member.peer.clone())).await {
                Ok(observed) => observed.health,
                Err(_) => Health::Unreachable(format!("no response within {CONFIRM_TIMEOUT:?}")),
            };
            !member.is_healthy()
        }))
        .await;

        // A member also stops when it is removed.
        if have_failed.contains(&true)
            && let Ok(admin) = self.any_admin(record, &view, None)
            && let Ok(Ok(listed)) = timeout(CONFIRM_LIST_TIMEOUT, admin.known_members()).await
        {
            view.members
                .retain(|member| listed.iter().any(|entry| entry.id == member.peer.id));
        }
        view
    }

    /// Finds the members through the one at `endpoint`, which may be missing from the record.
    pub(crate) async fn observe_at(&self, record: &Record, endpoint: SocketAddr) -> anyhow::Result<View> {
        let admin = EtcdAdmin::new(&self.config.for_member(endpoint))?;
        let status = admin.status().await?;
        ensure!(
            status.cluster_id == record.cluster_id,
            "it belongs to another cluster"
        );

        let listed = admin.current_members().await?;
        let members = self.probe_listed(record, &View::default(), listed).await;
        Ok(View {
            members,
            is_current: true,
        })
    }

    async fn probe_listed(&self, record: &Record, known: &View, listed: Vec<EtcdMember>) -> Vec<Observed> {
        let peers = listed.into_iter().map(|member| peer_of(member, known));
        join_all(peers.map(|peer| self.probe_if_new(record, known, peer))).await
    }

    /// The members, and whether a quorum has confirmed them.
    async fn list(&self, record: &Record, known: &View) -> Option<(Vec<EtcdMember>, bool)> {
        if let Ok(admin) = self.any_admin(record, known, None)
            && let Ok(members) = admin.current_members().await
        {
            return Some((members, true));
        }

        // All recorded members may have rejoined since, with new IDs. A learner refuses this call at once.
        let replaced = known
            .members
            .iter()
            .filter(|member| member.health == Health::Replaced);
        let lists =
            replaced.map(|member| async { self.admin(record, &member.peer)?.current_members().await });
        if let Some(members) = join_all(lists).await.into_iter().flatten().next() {
            return Some((members, true));
        }

        let responding = known.voters().find(|member| member.status().is_some())?;
        let admin = self.admin(record, &responding.peer).ok()?;
        let members = admin.known_members().await.ok()?;
        Some((members, false))
    }

    fn follow(&self, record: &Record, peers: &[Peer]) {
        let voters = voter_endpoints(record, peers);
        if !voters.is_empty() {
            *self.voters.lock() = voters;
        }

        let mut clients = self.clients.lock();
        clients.retain(|endpoint, _| peers.iter().any(|peer| record.endpoint(peer) == Some(*endpoint)));
    }

    async fn probe_if_new(&self, record: &Record, known: &View, peer: Peer) -> Observed {
        match known.get(Some(peer.id)) {
            Some(observed) if observed.peer.client == peer.client => Observed {
                peer,
                health: observed.health.clone(),
            },
            _ => self.probe(record, peer).await,
        }
    }

    async fn probe(&self, record: &Record, peer: Peer) -> Observed {
        let health = match self.status(record, &peer).await {
            Ok(status) => health_of(record, &peer, status),
            Err(_) if self.is_starting(record, &peer).await => Health::Starting,
            Err(error) => Health::Unreachable(format!("{error:#}")),
        };

        // A learner catches up over the connections that it opens itself, even if its own port is blocked.
        if peer.is_learner
            && matches!(health, Health::Responding(_))
            && let Err(error) = self.check_peer_port(&peer).await
        {
            let health = Health::Unreachable(format!("{error:#}"));
            return Observed { peer, health };
        }
        Observed { peer, health }
    }

    async fn status(&self, record: &Record, peer: &Peer) -> anyhow::Result<MemberStatus> {
        let admin = self.admin(record, peer)?;
        admin.status().await
    }

    /// Whether a member accepts connections of clients without serving them, while it serves its peers.
    async fn is_starting(&self, record: &Record, peer: &Peer) -> bool {
        let Some(endpoint) = record.endpoint(peer) else {
            return false;
        };

        let is_listening = matches!(
            timeout(CONNECT_TIMEOUT, TcpStream::connect(endpoint)).await,
            Ok(Ok(_))
        );
        is_listening && self.check_peer_port(peer).await.is_ok()
    }

    pub(crate) async fn check_peer_port(&self, peer: &Peer) -> anyhow::Result<()> {
        let address = peer.peer_address().context("its peer URL has no IP address")?;
        self.get(address, "/version")
            .await
            .with_context(|| address.to_string())?;
        Ok(())
    }

    /// The histogram of each member that responds.
    pub(crate) async fn sample_fsyncs(&self, record: &Record, view: &View) -> Vec<(u64, Histogram)> {
        let histograms = join_all(view.members.iter().map(|member| self.fsyncs_of(record, member))).await;
        histograms.into_iter().flatten().collect()
    }

    async fn fsyncs_of(&self, record: &Record, member: &Observed) -> Option<(u64, Histogram)> {
        member.status()?;
        let endpoint = record.endpoint(&member.peer)?;
        let metrics = self.get(endpoint, "/metrics").await.ok()?;
        Some((member.peer.id, Histogram::parse(&metrics)))
    }

    async fn get(&self, address: SocketAddr, path: &str) -> anyhow::Result<String> {
        timeout(HTTP_TIMEOUT, self.fetch(address, path))
            .await
            .with_context(|| format!("no response within {HTTP_TIMEOUT:?}"))?
    }

    async fn fetch(&self, address: SocketAddr, path: &str) -> anyhow::Result<String> {
        let mut tls = self.config.tls()?.context("etcd has no TLS configuration")?;
        tls.alpn_protocols.clear();
        let name = ServerName::try_from(MANAGED_ETCD_HOST)?;
        let request = Request::get(path)
            .header(HOST, MANAGED_ETCD_HOST)
            .body(Body::empty())?;

        let stream = TcpStream::connect(address).await?;
        let stream = start_tls(Box::new(stream), Arc::new(tls), name).await?;
        let response = http1::fetch(stream, request, RESPONSE_BYTES_MAX).await?;
        ensure!(response.status().is_success(), "{}", response.status());
        Ok(String::from_utf8_lossy(response.body()).into_owned())
    }
}

/// A server that has been replaced may have left its address to the new member.
fn health_of(record: &Record, peer: &Peer, status: MemberStatus) -> Health {
    if status.member_id == peer.id {
        Health::Responding(status)
    } else if status.cluster_id == record.cluster_id && status.leader.is_some() {
        Health::Replaced
    } else {
        Health::Unreachable(ADDRESS_TAKEN.to_string())
    }
}

fn peer_of(member: EtcdMember, known: &View) -> Peer {
    let known_port = known
        .get(Some(member.id))
        .and_then(|observed| observed.peer.api_port);
    Peer {
        id: member.id,
        client: parse_url(&member.client_url),
        name: member.name,
        peer_url: member.peer_url,
        api_port: member.api_port.or(known_port),
        is_learner: member.is_learner,
    }
}

/// Learners are left out, because they refuse nearly every call.
fn voter_endpoints(record: &Record, peers: &[Peer]) -> Vec<SocketAddr> {
    let mut voters: Vec<&Peer> = peers.iter().filter(|peer| !peer.is_learner).collect();
    voters.sort_by_key(|peer| !record.is_own(peer));
    voters
        .into_iter()
        .filter_map(|peer| record.endpoint(peer))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Phase, test_record};

    #[test]
    fn the_store_uses_the_own_member_first_and_no_learner() {
        let mut record = test_record(Phase::Member, 3);
        record.member_id = Some(2);
        record.members[2].is_learner = true;

        let endpoints = voter_endpoints(&record, &record.members);

        let own = SocketAddr::from(([127, 0, 0, 1], 2379));
        let other = SocketAddr::from(([10, 0, 0, 1], 2379));
        assert_eq!(endpoints, [own, other]);
    }

    #[test]
    fn a_member_whose_address_another_one_has_is_unreachable() {
        let record = test_record(Phase::Member, 2);
        let mut status = MemberStatus::default();
        status.member_id = 2;

        let replaced = health_of(&record, &record.members[0], status.clone());
        assert!(matches!(replaced, Health::Unreachable(_)));

        let same = health_of(&record, &record.members[1], status.clone());
        assert_eq!(same, Health::Responding(status));
    }

    #[test]
    fn only_a_member_of_the_same_cluster_replaces_one() {
        let record = test_record(Phase::Member, 2);
        let mut status = MemberStatus::default();
        status.cluster_id = record.cluster_id;
        status.member_id = 7;
        status.leader = Some(7);
        assert_eq!(
            health_of(&record, &record.members[1], status.clone()),
            Health::Replaced
        );

        status.cluster_id += 1;
        let foreign = health_of(&record, &record.members[1], status);
        assert!(matches!(foreign, Health::Unreachable(_)));
    }
}

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::*;
use crate::message::{CandidateChunk, Heartbeat};

const TIMING: Timing = Timing {
    interval: Duration::from_millis(200),
    timeout: Duration::from_millis(700),
};

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

fn address(last: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 0, 0, last))
}

fn list(last: &[u8]) -> CandidateList {
    CandidateList::new(last.iter().map(|l| address(*l)).collect::<BTreeSet<_>>())
}

/// Whether the only peer is up.
fn is_peer_alive(membership: &Membership) -> bool {
    assert_eq!(membership.peer_count(), 1);
    membership.alive_count() == 1
}

/// An announcer that has settled, with the peer n2.
fn settled(now: Instant) -> Membership {
    let mut membership = Membership::new("n1", 1, TIMING, now);
    membership.set_peers(BTreeMap::from([("n2".into(), Some(address(2)))]));
    membership.receive(now, heartbeat(1, 1, Phase::Active, &list(&[])));
    assert!(!membership.is_settling());
    membership
}

fn heartbeat(incarnation: u64, sequence: u64, phase: Phase, list: &CandidateList) -> Message {
    Message {
        node: "n2".into(),
        incarnation,
        sequence,
        body: Body::Heartbeat(Heartbeat {
            phase,
            list: list.version(),
            known_list: CandidateList::new(BTreeSet::new()).version(),
            macs: vec![[2; 6]],
            receiver: None,
        }),
    }
}

#[test]
fn a_silent_peer_is_dead() {
    let start = Instant::now();
    let mut membership = settled(start);

    membership.tick(start + ms(699));
    assert!(is_peer_alive(&membership));
    assert!(membership.deadline() <= start + ms(700));

    membership.tick(start + ms(700));
    assert!(!is_peer_alive(&membership));
    assert_eq!(membership.host_with([2; 6]), Host::Silent("n2".to_string()));
}

#[test]
fn messages_of_unknown_nodes_and_outdated_ones_are_ignored() {
    let now = Instant::now();
    let mut membership = settled(now);

    let unknown = Message {
        node: "n9".into(),
        ..heartbeat(1, 9, Phase::Active, &list(&[]))
    };

    assert!(!membership.receive(now, unknown));
    assert!(membership.receive(now, heartbeat(1, 5, Phase::Active, &list(&[]))));
    assert!(!membership.receive(now, heartbeat(1, 4, Phase::Settling, &list(&[]))));
    assert!(
        membership.receive(now, heartbeat(2, 1, Phase::Active, &list(&[]))),
        "it has restarted"
    );
}

#[test]
fn a_peer_whose_clock_was_set_back_is_heard_again_after_its_death() {
    let now = Instant::now();
    let mut membership = settled(now);
    assert!(membership.receive(now, heartbeat(100, 1, Phase::Active, &list(&[]))));
    assert!(!membership.receive(now + ms(500), heartbeat(50, 1, Phase::Active, &list(&[]))));

    membership.tick(now + ms(700));
    assert!(membership.receive(now + ms(701), heartbeat(50, 2, Phase::Active, &list(&[]))));
}

#[test]
fn a_deleted_node_is_forgotten_with_its_candidacies() {
    let now = Instant::now();
    let mut membership = settled(now);

    membership.set_candidacies(list(&[200]));
    membership.receive(now, heartbeat(1, 2, Phase::Active, &list(&[200])));

    let before = membership.changes();
    membership.set_peers(BTreeMap::new());
    assert!(membership.changes() > before);
    assert_eq!(membership.owner(address(200)), Some("n1"));
    assert!(!membership.receive(now, heartbeat(1, 3, Phase::Active, &list(&[200]))));
}

#[test]
fn equal_lists_need_not_be_sent() {
    let now = Instant::now();
    let mut membership = settled(now);
    let candidacies: Vec<u8> = (0..100).collect();

    membership.set_candidacies(list(&candidacies));
    membership.receive(now, heartbeat(1, 2, Phase::Active, &list(&candidacies)));

    let owners: BTreeSet<&str> = candidacies
        .iter()
        .filter_map(|l| membership.owner(address(*l)))
        .collect();
    assert_eq!(owners, BTreeSet::from(["n1", "n2"]));
}

#[test]
fn a_list_replaces_the_former_one_when_it_is_complete() {
    let now = Instant::now();
    let mut membership = settled(now);
    let old = list(&[200]);

    membership.receive(now, heartbeat(1, 2, Phase::Active, &old));
    for chunk in old.chunks() {
        membership.receive(now, chunk_message(chunk));
    }
    assert_eq!(membership.owner(address(200)), Some("n2"));

    let new: Vec<u8> = (0..120).collect();
    let new = list(&new);
    membership.receive(now, heartbeat(1, 3, Phase::Active, &new));

    let chunks = new.chunks();
    assert_eq!(chunks.len(), 3);

    for chunk in [&chunks[2], &chunks[0], &chunks[2]] {
        membership.receive(now, chunk_message(chunk.clone()));
        assert_eq!(membership.owner(address(200)), Some("n2"));
    }

    membership.receive(now, chunk_message(chunks[1].clone()));
    assert_eq!(membership.owner(address(200)), None);
    assert_eq!(membership.owner(address(119)), Some("n2"));
}

fn chunk_message(chunk: CandidateChunk) -> Message {
    Message {
        node: "n2".into(),
        incarnation: 1,
        sequence: 3,
        body: Body::Chunk(chunk),
    }
}

#[test]
fn settling_peers_are_alive_but_not_elected() {
    let now = Instant::now();
    let mut membership = Membership::new("n1", 1, TIMING, now);

    membership.set_peers(BTreeMap::from([("n2".into(), Some(address(2)))]));
    membership.set_candidacies(list(&[200]));
    membership.receive(now, heartbeat(1, 2, Phase::Settling, &list(&[200])));
    assert!(is_peer_alive(&membership));
    assert_eq!(membership.owner(address(200)), Some("n1"));
}

fn count_owned_by_n2(membership: &Membership, hosts: &[u8]) -> usize {
    hosts
        .iter()
        .filter(|last| membership.owner(address(**last)) == Some("n2"))
        .count()
}

#[test]
fn an_active_peer_that_settles_again_stays_a_candidate_for_a_while() {
    let now = Instant::now();
    let mut membership = settled(now);
    let hosts: Vec<u8> = (0..40).collect();

    membership.set_candidacies(list(&hosts));
    membership.receive(now, heartbeat(1, 2, Phase::Active, &list(&hosts)));

    let before = count_owned_by_n2(&membership, &hosts);
    assert!(before > 0);

    for (sequence, at) in [(1, 0), (2, 200), (3, 400)] {
        membership.receive(
            now + ms(at),
            heartbeat(2, sequence, Phase::Settling, &list(&hosts)),
        );
        assert_eq!(count_owned_by_n2(&membership, &hosts), before);
    }

    assert!(membership.deadline() <= now + ms(600));
    membership.tick(now + ms(600));
    assert_eq!(count_owned_by_n2(&membership, &hosts), 0);

    membership.receive(now + ms(610), heartbeat(2, 4, Phase::Active, &list(&hosts)));
    assert_eq!(count_owned_by_n2(&membership, &hosts), before);
}

#[test]
fn heartbeats_are_sent_each_interval_and_at_once_after_a_change() {
    let start = Instant::now();
    let mut membership = settled(start);

    assert_eq!(membership.messages(start).len(), 1);
    assert!(membership.messages(start + ms(199)).is_empty());

    let next = membership.messages(start + ms(200));
    let [(to, message)] = &next[..] else {
        panic!("expected one message: {next:?}")
    };
    assert_eq!(*to, address(2));
    assert!(matches!(message.body, Body::Heartbeat(_)));

    membership.set_candidacies(list(&[200]));
    let urgent = membership.messages(start + ms(210));

    // The peer has another list, so it gets this one with the heartbeat.
    let [(_, first), (_, second)] = &urgent[..] else {
        panic!("expected two messages: {urgent:?}")
    };
    assert!(matches!(first.body, Body::Heartbeat(_)));
    assert!(matches!(second.body, Body::Chunk(_)));
}

#[test]
fn late_heartbeats_do_not_pile_up() {
    let start = Instant::now();
    let mut membership = settled(start);

    membership.messages(start);
    let late = start + ms(5000);
    membership.tick(late);
    assert_eq!(membership.messages(late).len(), 1);
    assert!(membership.messages(late + ms(50)).is_empty());
}

/// Two idle announcers in simulated time.
struct IdlePair {
    nodes: [Membership; 2],
    now: Instant,
}

impl IdlePair {
    fn new() -> Self {
        let now = Instant::now();
        let nodes = [("n1", "n2"), ("n2", "n1")].map(|(local_node, peer)| {
            let mut membership = Membership::new(local_node, 1, TIMING, now);
            membership.set_peers(BTreeMap::from([(peer.into(), Some(address(2)))]));
            membership.set_idle(now, true);
            membership
        });

        let mut pair = Self { nodes, now };
        pair.run(ms(1000), 2);
        pair
    }

    /// Runs the first `nodes` for a while. Returns the number of heartbeats that each has sent.
    fn run(&mut self, duration: Duration, nodes: usize) -> [usize; 2] {
        let end = self.now + duration;
        let mut sent = [0; 2];

        while self.now < end {
            for (node, sent) in sent.iter_mut().enumerate().take(nodes) {
                if self.nodes[node].deadline() > self.now {
                    continue;
                }

                self.nodes[node].resettle_after_stall(self.now);
                self.nodes[node].tick(self.now);
                for (_, message) in self.nodes[node].messages(self.now) {
                    *sent += usize::from(matches!(message.body, Body::Heartbeat(_)));
                    self.nodes[1 - node].receive(self.now, message);
                }
            }

            self.now += ms(10);
        }
        sent
    }
}

#[test]
fn idle_nodes_send_few_heartbeats_until_one_has_an_address() {
    let mut pair = IdlePair::new();
    let changes = pair.nodes[0].changes();

    assert_eq!(pair.run(ms(60_000), 2), [12, 12]);
    assert!(is_peer_alive(&pair.nodes[0]));
    assert_eq!(pair.nodes[0].changes(), changes);

    pair.nodes[0].set_idle(pair.now, false);
    pair.run(ms(100), 2);
    assert_eq!(pair.run(ms(2000), 2), [10, 10]);
    assert!(pair.nodes.iter().all(is_peer_alive));
    assert!(!pair.nodes.iter().any(Membership::is_settling));
}

#[test]
fn a_silent_idle_peer_gets_the_usual_timeout_once_there_is_an_address() {
    let mut pair = IdlePair::new();
    pair.run(ms(8000), 1);
    pair.nodes[0].set_idle(pair.now, false);
    pair.run(ms(690), 1);
    assert!(is_peer_alive(&pair.nodes[0]));

    pair.run(ms(20), 1);
    assert!(!is_peer_alive(&pair.nodes[0]));

    let mut pair = IdlePair::new();
    pair.run(IDLE_TIMEOUT, 1);
    assert!(!is_peer_alive(&pair.nodes[0]));
}

#[test]
fn a_peer_of_an_earlier_release_keeps_getting_frequent_heartbeats() {
    let start = Instant::now();
    let mut membership = settled(start);

    membership.set_idle(start, true);
    membership.messages(start);
    assert_eq!(membership.deadline(), start + TIMING.interval);
}

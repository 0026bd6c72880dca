//! Whether a member can be removed, and how.

use crate::report::majority;
use crate::view::View;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// The member is not in the cluster.
    Done,
    /// The member leads. Its removal would cost an election, during which writes fail.
    MoveLeader {
        to: u64,
    },
    Remove,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "etcd has no quorum ({0}), so its members cannot change: start the failed servers, or, if they are \
         lost, run `svcnet etcd reset` on a remaining one"
    )]
    NoQuorum(String),
    #[error("it is the last member, which holds the cluster's objects")]
    LastMember,
    #[error(
        "etcd would lose its quorum, because only {healthy} of the other {voters} members would be healthy \
         ({failures}): if their servers are running, let all servers reach each other at etcd's ports, by \
         default TCP 2379 and 2380; otherwise, start or remove those servers first"
    )]
    BreaksQuorum {
        healthy: usize,
        voters: usize,
        failures: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NameError {
    #[error("etcd has no member of that name; its members are {0}")]
    Unknown(String),
    #[error("several members have that name; give one of their IDs: {0}")]
    Ambiguous(String),
}

/// Finds a member by its name, or by its ID in hexadecimal.
pub(crate) fn find(view: &View, name: &str) -> Result<u64, NameError> {
    let peers = view.peers();
    let mut found = Vec::new();
    for peer in &peers {
        if peer.label() == name || format!("{:x}", peer.id) == name {
            found.push(peer.id);
        }
    }

    match found[..] {
        [id] => Ok(id),
        [] => {
            let names: Vec<String> = peers.iter().map(|peer| peer.label()).collect();
            Err(NameError::Unknown(names.join(", ")))
        }
        _ => {
            let ids: Vec<String> = found.iter().map(|id| format!("{id:x}")).collect();
            Err(NameError::Ambiguous(ids.join(", ")))
        }
    }
}

pub(crate) fn next_step(view: &View, id: u64) -> Result<Step, Refusal> {
    let others: Vec<_> = view.voters().filter(|member| member.peer.id != id).collect();
    // In an outdated list, a learner may have become a voter since.
    let is_alone = view.members.iter().all(|member| member.peer.id == id);
    if is_alone || (others.is_empty() && view.is_current) {
        return Err(Refusal::LastMember);
    }
    if !view.is_current {
        return Err(Refusal::NoQuorum(view.failures()));
    }

    let Some(member) = view.get(Some(id)) else {
        return Ok(Step::Done);
    };
    if member.peer.is_learner {
        return Ok(Step::Remove);
    }

    let healthy = others.iter().filter(|member| member.is_healthy()).count();
    if healthy < majority(others.len()) {
        return Err(Refusal::BreaksQuorum {
            healthy,
            voters: others.len(),
            failures: view.failures_except(Some(id)),
        });
    }

    match view.healthy_voter(Some(id)) {
        Some(successor) if view.leader() == Some(id) && member.is_healthy() => {
            Ok(Step::MoveLeader { to: successor.id })
        }
        _ => Ok(Step::Remove),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::TestMember::{self, Down, DownLearner, Follower, Leader, Leaderless, Learner};
    use crate::view::test_view;

    #[test]
    fn a_failed_member_can_be_removed_but_not_a_healthy_one_beside_it() {
        let view = test_view(&[Leader, Follower, Down]);
        assert_eq!(next_step(&view, 3), Ok(Step::Remove));
        assert!(matches!(
            next_step(&view, 2),
            Err(Refusal::BreaksQuorum {
                healthy: 1,
                voters: 2,
                ..
            })
        ));
    }

    #[test]
    fn a_refusal_names_only_the_members_that_would_remain() {
        let view = test_view(&[Leader, Follower, Leaderless, Leaderless, Down]);
        let refusal = next_step(&view, 5).unwrap_err().to_string();
        assert!(
            refusal.contains("(s3: it has no leader; s4: it has no leader): if their servers are running"),
            "{refusal}"
        );
    }

    #[test]
    fn a_leader_hands_over_first() {
        assert_eq!(
            next_step(&test_view(&[Leader, Down, Follower, Follower]), 1),
            Ok(Step::MoveLeader { to: 3 })
        );
        assert_eq!(next_step(&test_view(&[Follower, Leader]), 1), Ok(Step::Remove));
    }

    #[test]
    fn the_last_voter_stays() {
        let cases: [&[TestMember]; 3] = [&[Leader], &[Down], &[Leader, Learner]];
        for members in cases {
            assert_eq!(next_step(&test_view(members), 1), Err(Refusal::LastMember));
        }

        assert_eq!(next_step(&test_view(&[Leader, DownLearner]), 2), Ok(Step::Remove));
    }

    #[test]
    fn a_learner_in_an_outdated_list_may_need_this_member() {
        let step = next_step(&test_view(&[Down, DownLearner]), 1);
        assert!(matches!(step, Err(Refusal::NoQuorum(_))));
    }

    #[test]
    fn only_a_quorum_confirms_a_removal() {
        assert_eq!(next_step(&test_view(&[Leader, Follower]), 3), Ok(Step::Done));
        assert!(matches!(
            next_step(&test_view(&[Leaderless, Down]), 3),
            Err(Refusal::NoQuorum(_))
        ));
        assert!(matches!(
            next_step(&test_view(&[Leaderless, Down, Down]), 3),
            Err(Refusal::NoQuorum(_))
        ));
    }

    #[test]
    fn no_permitted_removal_leaves_a_cluster_without_a_quorum() {
        for followers in 1..=6 {
            for failed in 0..(1_u32 << followers) {
                let mut members = vec![Leader];
                for bit in 0..followers {
                    let has_failed = (failed >> bit) & 1 == 1;
                    members.push(if has_failed { Down } else { Follower });
                }

                for index in 0..members.len() {
                    let mut remaining = members.clone();
                    remaining.remove(index);
                    let healthy = remaining.iter().filter(|member| **member != Down).count();
                    let has_quorum = 2 * healthy > remaining.len();

                    let step = next_step(&test_view(&members), index as u64 + 1);
                    assert_eq!(step.is_ok(), has_quorum, "{members:?} without {index}");
                }
            }
        }
    }

    #[test]
    fn a_member_is_found_by_its_name_or_id() {
        let mut view = test_view(&[Leader, Follower, Follower]);
        assert_eq!(find(&view, "s2"), Ok(2));
        assert_eq!(find(&view, "3"), Ok(3));
        assert_eq!(find(&view, ""), Err(NameError::Unknown("s1, s2, s3".to_string())));

        view.members[2].peer.name = "s2".to_string();
        assert_eq!(find(&view, "s2"), Err(NameError::Ambiguous("2, 3".to_string())));
    }
}

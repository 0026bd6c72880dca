//! Whether this server is no longer a member.

use crate::peers::Answer;
use crate::record::{Peer, Record};
use crate::view::View;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Exclusion {
    #[error("its member was removed")]
    Removed,
    #[error("the cluster was reset without it (reported by {name})")]
    Superseded { name: String, url: String },
}

/// The members whose servers may belong to a later generation. A reset replaces the CA, so they are
/// unreachable.
pub(crate) fn suspects(record: &Record, view: &View) -> Vec<Peer> {
    view.members
        .iter()
        .filter(|member| member.is_unreachable() && !record.is_own(&member.peer))
        .map(|member| member.peer.clone())
        .collect()
}

pub(crate) fn decide(record: &Record, view: &View, answers: &[Answer]) -> Option<Exclusion> {
    let newest = answers.iter().max_by_key(|answer| answer.status.generation);
    if let Some(answer) = newest
        && answer.status.generation > record.generation
    {
        return Some(Exclusion::Superseded {
            name: answer.name.clone(),
            url: answer.url.clone(),
        });
    }

    if view.is_current && view.get(record.member_id).is_none() {
        return Some(Exclusion::Removed);
    }
    None
}

/// The answer of the server `sN`.
#[cfg(test)]
pub(crate) fn test_answer(number: u8, generation: u64, has_quorum: bool) -> Answer {
    Answer {
        name: format!("s{number}"),
        url: format!("https://10.0.0.{number}:6443"),
        status: crate::peers::PeerStatus {
            cluster_id: None,
            generation,
            has_quorum,
            reachable_learners: Vec::new(),
            crash: None,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Phase, test_record};
    use crate::view::TestMember::{Down, Follower, Leader, Leaderless, Starting};
    use crate::view::test_view;

    #[test]
    fn only_a_quorum_can_say_that_a_member_was_removed() {
        let mut record = test_record(Phase::Member, 3);
        assert_eq!(decide(&record, &test_view(&[Down, Leader, Follower]), &[]), None);

        record.member_id = Some(3);
        assert_eq!(decide(&record, &test_view(&[Leaderless, Leaderless]), &[]), None);
        assert_eq!(
            decide(&record, &test_view(&[Leader, Follower]), &[]),
            Some(Exclusion::Removed)
        );
    }

    #[test]
    fn two_old_members_yield_to_a_reset_although_they_have_a_quorum() {
        let record = test_record(Phase::Member, 3);
        let view = test_view(&[Leader, Follower, Down]);
        assert_eq!(suspects(&record, &view), [view.members[2].peer.clone()]);

        let exclusion = decide(
            &record,
            &view,
            &[test_answer(2, 1, true), test_answer(3, 7, true)],
        );
        assert!(matches!(exclusion, Some(Exclusion::Superseded { name, .. }) if name == "s3"));
    }

    #[test]
    fn the_same_or_an_earlier_generation_excludes_nobody() {
        let mut record = test_record(Phase::Member, 3);
        record.generation = 7;
        let answers = [test_answer(2, 7, true), test_answer(3, 1, true)];
        assert_eq!(
            decide(&record, &test_view(&[Leaderless, Down, Down]), &answers),
            None
        );
    }

    #[test]
    fn no_server_is_asked_while_the_other_members_respond() {
        assert_eq!(
            suspects(
                &test_record(Phase::Member, 3),
                &test_view(&[Down, Leader, Starting])
            ),
            []
        );
    }
}

//! Whether a reset is needed, and the generation of its cluster.

use crate::peers::Answer;
use crate::record::{Phase, Record};
use crate::report::majority;
use crate::view::View;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "the cluster has a quorum, so it needs no reset; `svcnet etcd remove` removes a lost server. --force \
         resets it anyway, and excludes all other servers"
    )]
    HasQuorum,
    #[error(
        "the cluster has a quorum as soon as this server starts, so it needs no reset. --force resets it \
         anyway, and excludes all other servers"
    )]
    LacksOnlyThisServer,
    #[error(
        "the cluster has continued without this server, whose data is outdated: `svcnet etcd rejoin` lets \
         it join again. If the cluster needs a reset, run this on one of its members. If they are all lost, \
         --force resets it here"
    )]
    Outdated,
}

/// `can_start` says whether this host's member could run.
pub(crate) fn check(
    record: &Record,
    view: &View,
    answers: &[Answer],
    can_start: bool,
) -> Result<(), Refusal> {
    // The current members do not list this server, so they would never learn of its reset.
    let is_superseded = answers
        .iter()
        .any(|answer| answer.status.generation > record.generation);
    if is_superseded || record.phase == Phase::Excluded {
        return Err(Refusal::Outdated);
    }

    if view.is_current || answers.iter().any(|answer| answer.status.has_quorum) {
        return Err(Refusal::HasQuorum);
    }

    let others = view
        .voters()
        .filter(|member| !record.is_own(&member.peer) && !member.is_unreachable());
    if can_start && others.count() + 1 >= majority(view.voters().count()) {
        return Err(Refusal::LacksOnlyThisServer);
    }
    Ok(())
}

/// A generation above all known ones. It is at least the Unix time, so that it also exceeds the generations
/// that this host has missed, and two resets on different servers do not tie.
pub(crate) fn next_generation(record: &Record, answers: &[Answer], now: u64) -> u64 {
    let known = answers.iter().map(|answer| answer.status.generation);
    known.fold(record.generation, u64::max).saturating_add(1).max(now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::exclusion::test_answer;
    use crate::record::test_record;
    use crate::view::TestMember::{self, Down, Follower, Leader, Leaderless, Starting};
    use crate::view::test_view;

    fn check_member(members: &[TestMember], can_start: bool) -> Result<(), Refusal> {
        check(
            &test_record(Phase::Member, 3),
            &test_view(members),
            &[],
            can_start,
        )
    }

    #[test]
    fn a_survivor_resets_whether_its_etcd_runs_or_not() {
        let cases: [&[TestMember]; 5] = [
            &[Leaderless, Down, Down],
            &[Starting, Down, Down],
            &[Down, Down, Down],
            &[Leaderless, Down],
            &[Leaderless, Leaderless, Down, Down, Down],
        ];
        for members in cases {
            assert_eq!(check_member(members, true), Ok(()), "{members:?}");
        }
    }

    #[test]
    fn a_cluster_that_works_or_can_work_is_not_reset() {
        assert_eq!(
            check_member(&[Down, Leader, Follower], false),
            Err(Refusal::HasQuorum)
        );
        assert_eq!(
            check_member(&[Down, Leaderless, Down], true),
            Err(Refusal::LacksOnlyThisServer)
        );
        assert_eq!(check_member(&[Down], true), Err(Refusal::LacksOnlyThisServer));

        assert_eq!(check_member(&[Down, Leaderless, Down], false), Ok(()));
        assert_eq!(check_member(&[Down], false), Ok(()));
    }

    #[test]
    fn an_old_member_does_not_reset_a_later_generation() {
        let record = test_record(Phase::Excluded, 3);
        let answers = [test_answer(2, 9, true)];
        assert_eq!(
            check(&record, &test_view(&[Down, Down, Down]), &answers, false),
            Err(Refusal::Outdated)
        );
    }

    #[test]
    fn a_removed_member_is_told_to_rejoin() {
        let record = test_record(Phase::Excluded, 3);
        let view = test_view(&[Down, Leader, Follower]);

        let refusal = check(&record, &view, &[], false).unwrap_err();
        assert_eq!(refusal, Refusal::Outdated);
        assert!(refusal.to_string().contains("svcnet etcd rejoin"));
    }

    #[test]
    fn an_old_member_does_not_reset_while_the_current_ones_are_down() {
        let view = test_view(&[Down, Down, Down]);

        let excluded = test_record(Phase::Excluded, 3);
        assert_eq!(check(&excluded, &view, &[], false), Err(Refusal::Outdated));

        let unaware = test_record(Phase::Member, 3);
        let answers = [test_answer(2, 9, false)];
        assert_eq!(check(&unaware, &view, &answers, true), Err(Refusal::Outdated));
    }

    #[test]
    fn the_generation_grows_whatever_the_clock_says() {
        let record = test_record(Phase::Member, 3);
        assert_eq!(next_generation(&record, &[], 1000), 1000);
        assert_eq!(next_generation(&record, &[], 0), 2);
        assert_eq!(
            next_generation(&record, &[test_answer(2, 5000, true)], 1000),
            5001
        );
    }
}

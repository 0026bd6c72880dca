//! Whether a reset is needed, and the generation of its cluster.

use crate::peers::Answer;
use crate::record::Record;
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
}

/// `can_start` says whether this host's member could run.
pub(crate) fn check(
    record: &Record,
    view: &View,
    answers: &[Answer],
    can_start: bool,
) -> Result<(), Refusal> {
    if view.is_current || answers.iter().any(|answer| answer.standing.has_quorum) {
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

/// A generation above all known ones. It is at least the Unix time, so that it also exceeds the generations that
/// this host has missed, and two resets on different servers do not tie.
pub(crate) fn next_generation(record: &Record, answers: &[Answer], now: u64) -> u64 {
    let known = answers.iter().map(|answer| answer.standing.generation);
    known.fold(record.generation, u64::max).saturating_add(1).max(now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::exclusion::test_answer;
    use crate::record::{Phase, test_record};
    use crate::view::test_view;

    fn check_member(letters: &str, can_start: bool) -> Result<(), Refusal> {
        check(
            &test_record(Phase::Member, 3),
            &test_view(letters),
            &[],
            can_start,
        )
    }

    #[test]
    fn a_survivor_resets_whether_its_etcd_runs_or_not() {
        for letters in ["nxx", "sxx", "xxx", "nx", "nnxxx"] {
            assert_eq!(check_member(letters, true), Ok(()), "{letters}");
        }
    }

    #[test]
    fn a_cluster_that_works_or_can_work_is_not_reset() {
        assert_eq!(check_member("xLf", false), Err(Refusal::HasQuorum));
        assert_eq!(check_member("xnx", true), Err(Refusal::LacksOnlyThisServer));
        assert_eq!(check_member("x", true), Err(Refusal::LacksOnlyThisServer));

        assert_eq!(check_member("xnx", false), Ok(()));
        assert_eq!(check_member("x", false), Ok(()));
    }

    #[test]
    fn an_old_member_does_not_reset_a_later_generation() {
        let record = test_record(Phase::Excluded, 3);
        let answers = [test_answer(2, 9, true)];
        assert_eq!(
            check(&record, &test_view("xxx"), &answers, false),
            Err(Refusal::HasQuorum)
        );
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

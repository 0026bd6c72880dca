//! The steps of a joining server.

use std::collections::BTreeMap;

use crate::program::minor_version;
use crate::record::{Identity, url};
use crate::view::View;

/// The next step before the joiner has a member. The last two need the maintenance lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Waiting does not help.
    Refuse(Obstacle),
    Wait(Obstacle),
    /// Another joiner has left this learner, and etcd allows only one.
    RemoveLearner(u64),
    AddLearner,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error(
        "this host reaches no quorum of etcd ({0}); the servers must reach each other at etcd's ports, by \
         default TCP 2379 and 2380"
    )]
    NoQuorum(String),
    #[error(
        "the member {name} has failed, or this host cannot reach it ({reason}); start it and open its ports, \
         by default TCP 2379 and 2380, or, if it is lost, run `svcnet etcd remove {name}` on a server"
    )]
    FailedMember { name: String, reason: String },
    #[error("etcd has raised an alarm; `svcnet etcd members` on a server explains it")]
    Alarm,
    #[error(
        "the name {0} is already a member: choose another --node-name, or, to replace that server, run \
         `svcnet etcd remove {0}` on another one first"
    )]
    NameTaken(String),
    #[error(
        "the address of this host is already a member, as {0}: run `svcnet etcd remove {0}` on a server first"
    )]
    AddressTaken(String),
    #[error(
        "this host has etcd 3.{own}, and the cluster runs 3.{cluster}: a new member needs that version or \
         the next one (--etcd-path)"
    )]
    Version { own: u32, cluster: u32 },
    #[error("a server on a loopback address cannot share a cluster with one on another address (--node-ip)")]
    Loopback,
}

/// The next step of a learner that holds the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Promotion {
    Commit,
    Promote,
    /// The lock has expired, and a member has removed the learner.
    Removed,
    AwaitQuorum,
    AwaitStart,
    AwaitInbound,
}

/// The next step of a join that has failed or was interrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Settlement {
    Commit,
    RemoveLearner,
    Discard,
    /// This host may be a voter that the quorum needs.
    Wait,
}

/// The flags that the joiner must change. A setting that only one side knows is of another release.
pub(crate) fn differing_settings(
    own: &BTreeMap<String, String>,
    cluster: &BTreeMap<String, String>,
) -> Vec<String> {
    let mut differences = Vec::new();
    for (flag, value) in cluster {
        if let Some(own_value) = own.get(flag)
            && own_value != value
        {
            differences.push(format!("--{flag} {value} (here: {own_value})"));
        }
    }
    differences
}

/// `minor` is that of this host's etcd.
pub(crate) fn admission(view: &View, identity: &Identity, minor: u32) -> Admission {
    if let Some(obstacle) = conflict(view, identity, minor) {
        // An outdated list may still have a member that was just removed.
        return if view.is_current {
            Admission::Refuse(obstacle)
        } else {
            Admission::Wait(obstacle)
        };
    }
    if !view.is_current {
        return Admission::Wait(Obstacle::NoQuorum(view.failures()));
    }

    // A further voter beside a dead one raises the quorum without adding tolerance.
    if let Some(failed) = view.voters().find(|member| !member.is_healthy()) {
        return Admission::Wait(Obstacle::FailedMember {
            name: failed.peer.label(),
            reason: failed.failure().to_string(),
        });
    }
    if !view.alarms().is_empty() {
        return Admission::Wait(Obstacle::Alarm);
    }

    match view.learner() {
        Some(id) => Admission::RemoveLearner(id),
        None => Admission::AddLearner,
    }
}

fn conflict(view: &View, identity: &Identity, minor: u32) -> Option<Obstacle> {
    for member in view.voters() {
        let peer = &member.peer;
        if peer.name == identity.name {
            return Some(Obstacle::NameTaken(peer.label()));
        }
        if peer.peer_url == url(identity.peer()) || peer.client == Some(identity.client()) {
            return Some(Obstacle::AddressTaken(peer.label()));
        }
        if peer
            .address()
            .is_some_and(|address| address.is_loopback() != identity.address.is_loopback())
        {
            return Some(Obstacle::Loopback);
        }
    }

    // A cluster has the version of its oldest member.
    let cluster = view
        .voters()
        .filter_map(|member| minor_version(&member.status()?.version))
        .min()?;
    if minor < cluster || minor > cluster + 1 {
        return Some(Obstacle::Version { own: minor, cluster });
    }
    None
}

/// `is_reached` says whether another server reaches both ports of this host.
pub(crate) fn promotion(view: &View, id: u64, is_reached: bool) -> Promotion {
    if !view.is_current {
        return Promotion::AwaitQuorum;
    }

    match view.get(Some(id)) {
        None => Promotion::Removed,
        Some(own) if !own.peer.is_learner => Promotion::Commit,
        Some(own) if !own.is_healthy() => Promotion::AwaitStart,
        Some(_) if !is_reached => Promotion::AwaitInbound,
        Some(_) => Promotion::Promote,
    }
}

/// `is_superseded` says whether the cluster has been reset since the join began.
pub(crate) fn settlement(view: &View, id: u64, is_superseded: bool) -> Settlement {
    if is_superseded {
        return Settlement::Discard;
    }
    if !view.is_current {
        return Settlement::Wait;
    }

    match view.get(Some(id)) {
        None => Settlement::Discard,
        // A promotion may still be in flight, so the data stays until the learner is gone.
        Some(own) if own.peer.is_learner => Settlement::RemoveLearner,
        Some(_) => Settlement::Commit,
    }
}

#[cfg(test)]
mod tests {
    use svcnet_store::AlarmKind;

    use super::*;
    use crate::record::test_identity;
    use crate::view::TestMember::{self, Down, DownLearner, Follower, Leader, Leaderless, Learner, Starting};
    use crate::view::test_view;

    fn admit(members: &[TestMember]) -> Admission {
        admission(&test_view(members), &test_identity(9), 5)
    }

    fn settings(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs
            .iter()
            .map(|(flag, value)| (flag.to_string(), value.to_string()))
            .collect()
    }

    #[test]
    fn differing_settings_are_listed_with_the_value_of_the_cluster() {
        let own = settings(&[("cluster-cidr", "a"), ("cluster-dns", "b"), ("older", "c")]);
        let cluster = settings(&[("cluster-cidr", "x"), ("cluster-dns", "b"), ("newer", "d")]);
        assert_eq!(differing_settings(&own, &cluster), ["--cluster-cidr x (here: a)"]);
    }

    #[test]
    fn a_learner_is_added_only_to_a_healthy_cluster() {
        assert_eq!(admit(&[Leader]), Admission::AddLearner);
        assert_eq!(admit(&[Leader, Follower, Follower]), Admission::AddLearner);
        assert!(matches!(
            admit(&[Leaderless, Down, Down]),
            Admission::Wait(Obstacle::NoQuorum(_))
        ));

        let failed = Obstacle::FailedMember {
            name: "s3".to_string(),
            reason: "refused".to_string(),
        };
        assert_eq!(admit(&[Leader, Follower, Down]), Admission::Wait(failed));

        let mut full = test_view(&[Leader]);
        full.raise(1, AlarmKind::NoSpace);
        assert_eq!(
            admission(&full, &test_identity(9), 5),
            Admission::Wait(Obstacle::Alarm)
        );
    }

    #[test]
    fn the_learner_of_an_interrupted_join_is_removed_even_if_it_has_this_name() {
        assert_eq!(admit(&[Leader, DownLearner]), Admission::RemoveLearner(2));
        assert_eq!(
            admission(&test_view(&[Leader, Learner]), &test_identity(2), 5),
            Admission::RemoveLearner(2)
        );
    }

    #[test]
    fn a_voter_with_this_name_or_address_is_never_replaced_silently() {
        let view = test_view(&[Leader, Follower, Down]);
        let mut identity = test_identity(3);
        assert_eq!(
            admission(&view, &identity, 5),
            Admission::Refuse(Obstacle::NameTaken("s3".to_string()))
        );

        identity.name = "new".to_string();
        assert_eq!(
            admission(&view, &identity, 5),
            Admission::Refuse(Obstacle::AddressTaken("s3".to_string()))
        );

        identity.address = "127.0.0.1".parse().unwrap();
        assert_eq!(
            admission(&view, &identity, 5),
            Admission::Refuse(Obstacle::Loopback)
        );
    }

    #[test]
    fn a_new_member_has_the_version_of_the_cluster_or_the_next_one() {
        for (own, is_admitted) in [(4, false), (5, true), (6, true), (7, false)] {
            let admission = admission(&test_view(&[Leader]), &test_identity(9), own);
            assert_eq!(admission == Admission::AddLearner, is_admitted, "3.{own}");
        }
    }

    #[test]
    fn a_learner_is_promoted_when_it_runs_and_is_reached() {
        assert_eq!(
            promotion(&test_view(&[Leader, DownLearner]), 2, true),
            Promotion::AwaitStart
        );
        assert_eq!(
            promotion(&test_view(&[Leader, Learner]), 2, false),
            Promotion::AwaitInbound
        );
        assert_eq!(
            promotion(&test_view(&[Leader, Learner]), 2, true),
            Promotion::Promote
        );
        assert_eq!(
            promotion(&test_view(&[Leader, Follower]), 2, false),
            Promotion::Commit
        );
        assert_eq!(promotion(&test_view(&[Leader]), 2, true), Promotion::Removed);
        assert_eq!(
            promotion(&test_view(&[Down, Learner]), 2, true),
            Promotion::AwaitQuorum
        );
    }

    #[test]
    fn an_interrupted_joiner_discards_its_data_only_when_it_is_certainly_no_voter() {
        // Interrupted before the promotion, and before or after the members removed the learner.
        assert_eq!(
            settlement(&test_view(&[Leader, Learner]), 2, false),
            Settlement::RemoveLearner
        );
        assert_eq!(settlement(&test_view(&[Leader]), 2, false), Settlement::Discard);

        // Interrupted after the promotion: the first member has no quorum until this etcd runs.
        assert_eq!(
            settlement(&test_view(&[Leaderless, DownLearner]), 2, false),
            Settlement::Wait
        );
        assert_eq!(settlement(&test_view(&[Leaderless]), 2, false), Settlement::Wait);
        assert_eq!(
            settlement(&test_view(&[Leader, Follower]), 2, false),
            Settlement::Commit
        );

        // The administrator has reset the first member meanwhile.
        assert_eq!(
            settlement(&test_view(&[Down, Starting]), 2, true),
            Settlement::Discard
        );
    }
}

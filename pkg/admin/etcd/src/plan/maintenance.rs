//! The next thing that a member's server should do for the cluster.

use svcnet_store::{AlarmKind, EtcdAlarm, MemberStatus};

use crate::program::QUOTA_BYTES;
use crate::record::{Record, url};
use crate::view::{Observed, View, unattributed_corruption};

/// A larger database would raise NOSPACE again soon.
const FULL_BYTES: u64 = QUOTA_BYTES / 10 * 9;
/// Defragmentation pauses a member, so it must free this much, and half of the file.
const FREE_BYTES_MIN: u64 = 64 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Task {
    UpdatePeerUrl,
    PublishApiPort,
    Disarm(EtcdAlarm),
    /// Compacts up to a revision, and defragments. The store cannot compact a full etcd, because it writes
    /// first.
    FreeSpace {
        revision: i64,
    },
    RemoveLearner(u64),
    /// A leader first hands over to `successor`.
    Defragment {
        successor: Option<u64>,
    },
}

impl Task {
    /// Whether the task needs the maintenance lock, which no one can take while an alarm is raised.
    pub(crate) fn needs_lock(self) -> bool {
        matches!(self, Self::RemoveLearner(_) | Self::Defragment { .. })
    }
}

pub(crate) fn next_task(record: &Record, view: &View) -> Option<Task> {
    let own = view.get(record.member_id)?;
    if !view.is_current {
        return None;
    }

    if own.peer.peer_url != desired_peer_url(record, view) {
        return Some(Task::UpdatePeerUrl);
    }
    if !view.alarms().is_empty() {
        return clear_alarms(view, own);
    }
    if own.peer.api_port != Some(record.api_port) {
        return Some(Task::PublishApiPort);
    }
    if let Some(id) = view.learner() {
        return Some(Task::RemoveLearner(id));
    }

    let status = own.status()?;
    let free_bytes = status.size_bytes.saturating_sub(status.used_bytes);
    if free_bytes < FREE_BYTES_MIN.max(status.size_bytes / 2)
        || !view.members.iter().all(Observed::is_healthy)
    {
        return None;
    }

    let successor = if view.leader() == record.member_id {
        view.healthy_voter(record.member_id).map(|peer| peer.id)
    } else {
        None
    };
    Some(Task::Defragment { successor })
}

/// The URL under which the cluster should know this member.
///
/// etcd refuses a URL that another member has, so two hosts that DHCP has given each other's addresses would
/// wait for each other forever. It compares the URLs as text, so a leading zero in the port ends the tie.
pub(crate) fn desired_peer_url(record: &Record, view: &View) -> String {
    let plain = url(record.identity.peer());
    let is_taken = view
        .members
        .iter()
        .any(|member| !record.is_own(&member.peer) && member.peer.peer_url == plain);

    match plain.rsplit_once(':') {
        Some((host, port)) if is_taken => format!("{host}:0{port}"),
        _ => plain,
    }
}

fn clear_alarms(view: &View, own: &Observed) -> Option<Task> {
    let alarms = view.alarms();
    // This alarm has no member either, but the data still differs.
    if alarms.contains(&unattributed_corruption()) {
        return None;
    }

    // etcd keeps the alarms of removed members, and keeps refusing writes.
    if let Some(orphan) = alarms
        .iter()
        .find(|alarm| view.get(Some(alarm.member_id)).is_none())
    {
        return Some(Task::Disarm(*orphan));
    }

    let no_space = alarms.iter().find(|alarm| alarm.kind == AlarmKind::NoSpace)?;
    if let Some(status) = own.status()
        && is_full(status)
    {
        return Some(Task::FreeSpace {
            revision: status.revision,
        });
    }

    // A member that is down does not hold up the others. If it returns full, it raises the alarm again.
    let is_any_full = view.members.iter().filter_map(Observed::status).any(is_full);
    if is_any_full {
        return None;
    }
    Some(Task::Disarm(*no_space))
}

fn is_full(status: &MemberStatus) -> bool {
    status.size_bytes >= FULL_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Phase, test_record};
    use crate::view::TestMember::{self, Down, DownLearner, Follower, Leader, Leaderless};
    use crate::view::test_view;

    fn task(view: &View) -> Option<Task> {
        next_task(&test_record(Phase::Member, 3), view)
    }

    fn with_size(members: &[TestMember], size_mib: u64, used_mib: u64) -> View {
        let mut view = test_view(members);
        view.status_mut(0).size_bytes = size_mib << 20;
        view.status_mut(0).used_bytes = used_mib << 20;
        view
    }

    #[test]
    fn a_converged_or_unconfirmed_cluster_needs_nothing() {
        let cases: [&[TestMember]; 4] = [
            &[Leader],
            &[Leader, Follower, Follower],
            &[Down, Leader, Follower],
            &[Leaderless, Down, Down, DownLearner],
        ];
        for members in cases {
            assert_eq!(task(&test_view(members)), None, "{members:?}");
        }
    }

    #[test]
    fn a_changed_address_or_port_is_published() {
        let view = test_view(&[Leader, Follower, Follower]);
        let mut record = test_record(Phase::Member, 3);
        record.api_port = 443;
        assert_eq!(next_task(&record, &view), Some(Task::PublishApiPort));

        record.identity.address = "10.0.1.1".parse().unwrap();
        assert_eq!(next_task(&record, &view), Some(Task::UpdatePeerUrl));
    }

    #[test]
    fn an_address_that_another_member_has_had_is_spelled_differently_until_that_one_moves() {
        let mut view = test_view(&[Follower, Follower, Leader]);
        let mut record = test_record(Phase::Member, 3);
        record.identity.address = "10.0.0.2".parse().unwrap();

        view.members[0].peer.peer_url = desired_peer_url(&record, &view);
        assert_ne!(view.members[0].peer.peer_url, view.members[1].peer.peer_url);
        assert_eq!(view.members[0].peer.peer_address(), Some(record.identity.peer()));
        assert_eq!(next_task(&record, &view), None);

        view.members[1].peer.peer_url = "https://10.0.0.1:2380".to_string();
        assert_eq!(next_task(&record, &view), Some(Task::UpdatePeerUrl));
        assert_eq!(desired_peer_url(&record, &view), "https://10.0.0.2:2380");
    }

    #[test]
    fn a_learner_is_removed_only_with_the_lock() {
        let task = task(&test_view(&[Leader, Follower, DownLearner])).unwrap();
        assert_eq!(task, Task::RemoveLearner(3));
        assert!(task.needs_lock());
    }

    #[test]
    fn defragmentation_must_free_much_and_waits_for_all_members() {
        assert_eq!(
            task(&with_size(&[Follower, Leader, Follower], 200, 50)),
            Some(Task::Defragment { successor: None })
        );
        assert_eq!(task(&with_size(&[Follower, Leader, Follower], 60, 1)), None);
        assert_eq!(task(&with_size(&[Follower, Leader, Follower], 1000, 600)), None);
        assert_eq!(task(&with_size(&[Follower, Leader, Down], 200, 50)), None);
    }

    #[test]
    fn a_leader_hands_over_before_it_defragments_unless_it_is_alone() {
        assert_eq!(
            task(&with_size(&[Leader, Follower, Follower], 200, 50)),
            Some(Task::Defragment { successor: Some(2) })
        );
        assert_eq!(
            task(&with_size(&[Leader], 200, 50)),
            Some(Task::Defragment { successor: None })
        );
    }

    #[test]
    fn a_full_cluster_frees_space_without_the_lock_and_then_disarms() {
        let mut view = with_size(&[Leader, Follower, Down], 2048, 2048);
        view.status_mut(1).size_bytes = QUOTA_BYTES;
        view.raise(3, AlarmKind::NoSpace);
        let first = task(&view).unwrap();
        assert_eq!(first, Task::FreeSpace { revision: 0 });
        assert!(!first.needs_lock());

        view.status_mut(0).size_bytes = 1;
        assert_eq!(task(&view), None);

        view.status_mut(1).size_bytes = 1;
        assert_eq!(
            task(&view),
            Some(Task::Disarm(EtcdAlarm::new(3, AlarmKind::NoSpace)))
        );
    }

    #[test]
    fn corruption_is_disarmed_only_when_its_member_is_gone() {
        let mut view = test_view(&[Leader, Follower, Follower]);
        view.raise(3, AlarmKind::Corrupt);
        assert_eq!(task(&view), None);

        view.members.pop();
        assert_eq!(
            task(&view),
            Some(Task::Disarm(EtcdAlarm::new(3, AlarmKind::Corrupt)))
        );
    }

    #[test]
    fn corruption_without_a_member_is_never_disarmed() {
        let mut view = test_view(&[Leader, Follower]);
        view.raise(0, AlarmKind::Corrupt);
        assert_eq!(task(&view), None);
    }
}

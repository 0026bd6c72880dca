//! The members and their health, as this host has observed them.

use svcnet_store::{AlarmKind, EtcdAlarm, MemberStatus};

use crate::fsync::Samples;
use crate::record::{Peer, Record};
use crate::report::{Alarm, Member, Report, Role, State};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) members: Vec<Observed>,
    /// Whether a quorum has confirmed the list of members. Otherwise it is the last known one.
    pub(crate) is_current: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Observed {
    pub(crate) peer: Peer,
    pub(crate) health: Health,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Health {
    Responding(MemberStatus),
    /// The process runs, but serves no clients before it has reached a quorum once.
    Starting,
    /// A member of the same cluster responds at its address. It has a leader, so it can list the members.
    Replaced,
    Unreachable(String),
}

pub(crate) const ADDRESS_TAKEN: &str = "another member has its address";

impl Observed {
    pub(crate) fn status(&self) -> Option<&MemberStatus> {
        match &self.health {
            Health::Responding(status) => Some(status),
            Health::Starting | Health::Replaced | Health::Unreachable(_) => None,
        }
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.status().is_some_and(|status| status.leader.is_some())
    }

    pub(crate) fn is_unreachable(&self) -> bool {
        matches!(self.health, Health::Replaced | Health::Unreachable(_))
    }

    /// Why the member is not healthy.
    pub(crate) fn failure(&self) -> &str {
        match &self.health {
            Health::Unreachable(reason) => reason,
            Health::Replaced => ADDRESS_TAKEN,
            Health::Responding(_) | Health::Starting => "it has no leader",
        }
    }
}

impl View {
    pub(crate) fn get(&self, id: Option<u64>) -> Option<&Observed> {
        self.members.iter().find(|member| Some(member.peer.id) == id)
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = &Observed> {
        self.members.iter().filter(|member| !member.peer.is_learner)
    }

    /// Whether a member is unhealthy for another reason than a missing quorum.
    pub(crate) fn has_failed(&self, member: &Observed) -> bool {
        member.is_unreachable() || (self.is_current && !member.is_healthy())
    }

    pub(crate) fn learner(&self) -> Option<u64> {
        let learner = self.members.iter().find(|member| member.peer.is_learner)?;
        Some(learner.peer.id)
    }

    /// A healthy voter, through which the cluster can be changed.
    pub(crate) fn healthy_voter(&self, except: Option<u64>) -> Option<&Peer> {
        self.healthy_voters(except).next()
    }

    pub(crate) fn healthy_voters(&self, except: Option<u64>) -> impl Iterator<Item = &Peer> {
        self.voters()
            .filter(move |member| member.is_healthy() && Some(member.peer.id) != except)
            .map(|member| &member.peer)
    }

    pub(crate) fn leader(&self) -> Option<u64> {
        self.voters().find_map(|member| member.status()?.leader)
    }

    /// The alarms of the cluster. A member without a leader may have outdated ones.
    pub(crate) fn alarms(&self) -> &[EtcdAlarm] {
        let healthy = self.voters().find(|member| member.is_healthy());
        match healthy.and_then(Observed::status) {
            Some(status) => &status.alarms,
            None => &[],
        }
    }

    pub(crate) fn peers(&self) -> Vec<Peer> {
        self.members.iter().map(|member| member.peer.clone()).collect()
    }

    /// The voters that are not healthy, with the reasons.
    pub(crate) fn failures(&self) -> String {
        self.failures_except(None)
    }

    pub(crate) fn failures_except(&self, except: Option<u64>) -> String {
        let failures: Vec<String> = self
            .voters()
            .filter(|member| !member.is_healthy() && Some(member.peer.id) != except)
            .map(|member| format!("{}: {}", member.peer.label(), member.failure()))
            .collect();
        if failures.is_empty() {
            return "the members do not confirm a read".to_string();
        }
        failures.join("; ")
    }

    pub(crate) fn report(&self, record: &Record, fsyncs: &Samples) -> Report {
        let mut members: Vec<Member> = self
            .members
            .iter()
            .map(|member| self.describe(member, record, fsyncs))
            .collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        Report {
            reporter: record.identity.name.clone(),
            generation: record.generation,
            exclusion: None,
            is_restored: false,
            split_servers: record.split_servers.clone(),
            is_inconsistent: self.alarms().contains(&unattributed_corruption()),
            former_address: record.former_address(),
            members,
        }
    }

    fn describe(&self, observed: &Observed, record: &Record, fsyncs: &Samples) -> Member {
        let peer = &observed.peer;
        let role = if peer.is_learner {
            Role::Learner
        } else if self.leader() == Some(peer.id) {
            Role::Leader
        } else {
            Role::Follower
        };
        let (state, reason) = if observed.is_unreachable() {
            (State::Unreachable, observed.failure().to_string())
        } else if observed.is_healthy() {
            (State::Healthy, String::new())
        } else {
            (State::Leaderless, String::new())
        };

        let mut alarms = Vec::new();
        for alarm in self.alarms().iter().filter(|alarm| alarm.member_id == peer.id) {
            alarms.push(match alarm.kind {
                AlarmKind::NoSpace => Alarm::NoSpace,
                _ => Alarm::Corrupt,
            });
        }

        let status = observed.status().cloned().unwrap_or_default();
        Member {
            name: peer.label(),
            address: peer.address(),
            role,
            state,
            reason,
            crash: record
                .crashes
                .get(&peer.label())
                .filter(|_| self.has_failed(observed))
                .cloned(),
            version: status.version,
            size_bytes: status.size_bytes,
            used_bytes: status.used_bytes,
            alarms,
            fsync_p99_millis: fsyncs.p99_millis(peer.id),
        }
    }
}

/// The alarm that etcd raises if the members' data differs, and no majority has the same.
pub(crate) fn unattributed_corruption() -> EtcdAlarm {
    EtcdAlarm::new(0, AlarmKind::Corrupt)
}

/// The role and health of a member in a [`test_view`].
#[cfg(test)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TestMember {
    Leader,
    Follower,
    Leaderless,
    Starting,
    Down,
    Learner,
    DownLearner,
}

/// A view of the servers `s1`, `s2` and so on. It is current if there is a leader.
#[cfg(test)]
pub(crate) fn test_view(states: &[TestMember]) -> View {
    let leader = states
        .iter()
        .position(|state| *state == TestMember::Leader)
        .map(|index| index as u64 + 1);

    let mut members = Vec::new();
    for (&state, number) in states.iter().zip(1..) {
        let mut peer = crate::record::test_identity(number).as_peer(number.into());
        peer.is_learner = matches!(state, TestMember::Learner | TestMember::DownLearner);
        peer.api_port = Some(6443);

        let mut status = MemberStatus::default();
        status.member_id = peer.id;
        status.version = "3.5.21".to_string();
        if state != TestMember::Leaderless {
            status.leader = leader;
        }

        let health = match state {
            TestMember::Starting => Health::Starting,
            TestMember::Down | TestMember::DownLearner => Health::Unreachable("refused".to_string()),
            _ => Health::Responding(status),
        };
        members.push(Observed { peer, health });
    }

    View {
        members,
        is_current: leader.is_some(),
    }
}

#[cfg(test)]
impl View {
    pub(crate) fn status_mut(&mut self, index: usize) -> &mut MemberStatus {
        match &mut self.members[index].health {
            Health::Responding(status) => status,
            other => panic!("{other:?} has no status"),
        }
    }

    pub(crate) fn raise(&mut self, member_id: u64, kind: AlarmKind) {
        for member in &mut self.members {
            if let Health::Responding(status) = &mut member.health {
                status.alarms.push(EtcdAlarm::new(member_id, kind));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::TestMember::{Down, Follower, Leader, Learner, Starting};
    use super::*;
    use crate::record::{Phase, test_record};
    use crate::report::Problem;

    fn report(view: &View) -> Report {
        view.report(&test_record(Phase::Member, 1), &Samples::default())
    }

    #[test]
    fn the_report_has_the_role_and_state_of_each_member() {
        let members = report(&test_view(&[Follower, Leader, Down, Learner])).members;

        let roles: Vec<Role> = members.iter().map(|member| member.role).collect();
        assert_eq!(
            roles,
            [Role::Follower, Role::Leader, Role::Follower, Role::Learner]
        );

        let states: Vec<State> = members.iter().map(|member| member.state).collect();
        assert_eq!(
            states,
            [State::Healthy, State::Healthy, State::Unreachable, State::Healthy]
        );
    }

    #[test]
    fn a_survivor_that_was_restarted_has_not_failed() {
        let problems = report(&test_view(&[Starting, Down, Down])).problems();
        let members: Vec<_> = problems.iter().map(Problem::member).collect();
        assert_eq!(members, [None, Some("s2"), Some("s3")]);
    }

    #[test]
    fn a_server_that_has_moved_and_has_no_quorum_says_so() {
        let mut record = test_record(Phase::Member, 3);
        let remedy = |record: &Record| {
            let report = test_view(&[Starting, Down, Down]).report(record, &Samples::default());
            report.remedy(&report.problems()[0]).unwrap()
        };
        assert!(remedy(&record).starts_with("start the failed servers"));

        record.identity.address = "10.0.1.1".parse().unwrap();
        assert!(remedy(&record).starts_with("s1 no longer has the address 10.0.0.1"));
    }

    #[test]
    fn an_alarm_belongs_to_the_member_that_raised_it() {
        let mut view = test_view(&[Leader, Follower, Follower]);
        view.raise(2, AlarmKind::NoSpace);

        let alarm = Problem::Alarm {
            name: "s2".to_string(),
            alarm: Alarm::NoSpace,
        };
        assert_eq!(report(&view).problems(), [alarm]);
    }

    #[test]
    fn corruption_without_a_member_concerns_the_cluster() {
        let mut view = test_view(&[Leader, Follower, Follower]);
        view.raise(0, AlarmKind::Corrupt);
        assert_eq!(report(&view).problems(), [Problem::Inconsistent]);
    }

    #[test]
    fn a_recorded_split_is_the_first_problem() {
        let mut record = test_record(Phase::Member, 3);
        record.split_servers = vec!["s3".to_string()];
        let view = test_view(&[Leader, Follower, Down]);

        let problems = view.report(&record, &Samples::default()).problems();
        let name = "s3".to_string();
        assert_eq!(problems[0], Problem::Split { name });
    }
}

//! The state of the members as one server sees it, and the problems that follow from it.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The slowest acceptable sync of the write-ahead log. etcd recommends 10 ms, but works until syncs delay its
/// heartbeats, which it sends every 100 ms.
const FSYNC_P99_MAX: Duration = Duration::from_millis(100);
pub(crate) const NO_MESSAGE: &str = "it exits without a message, as when it is killed for lack of memory";
/// The causes of a crash that new data would not remove. etcd reports them only as text.
const HOST_FAULTS: [&str; 10] = [
    NO_MESSAGE,
    "bind:",
    "no space left",
    "quota exceeded",
    "read-only file system",
    "permission denied",
    "too many open files",
    "out of memory",
    "cannot allocate memory",
    "downgrade",
];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct Report {
    /// The name of the server that made the report.
    pub reporter: String,
    /// Starts at 1, and grows with each `svcnet etcd reset`.
    pub generation: u64,
    /// Why the reporter is no longer a member. It then knows no members.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exclusion: Option<String>,
    /// Whether the reporter was restored from a backup of a cluster with further members, and cannot start.
    /// It then knows no members.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_restored: bool,
    /// The members and former members whose servers run another cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub split_servers: Vec<String>,
    /// Whether the members' data differs, and etcd cannot tell whose is wrong.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_inconsistent: bool,
    /// The address by which the members know the reporter, if it has another one now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former_address: Option<IpAddr>,
    pub members: Vec<Member>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct Member {
    /// The node name of its server.
    pub name: String,
    pub address: Option<IpAddr>,
    pub role: Role,
    pub state: State,
    /// Why the member is unreachable.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The message with which its etcd crashes at every start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crash: Option<String>,
    /// etcd's version; empty if the member is unreachable.
    pub version: String,
    /// The size of its database file.
    pub size_bytes: u64,
    /// The part of the file that defragmentation would keep.
    pub used_bytes: u64,
    pub alarms: Vec<Alarm>,
    /// A lower bound of the 99th percentile of its log's recent syncs, if there were enough.
    pub fsync_p99_millis: Option<u64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum Role {
    Leader,
    #[default]
    Follower,
    /// A joining member, which does not vote yet.
    Learner,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum State {
    Healthy,
    /// The member responds, but has no contact with a leader.
    Leaderless,
    #[default]
    Unreachable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum Alarm {
    /// The database has reached its quota, and the cluster refuses writes.
    NoSpace,
    /// The member's data differs from that of the others.
    Corrupt,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Problem {
    MemberFailed {
        name: String,
        reason: String,
    },
    /// No member has a leader. `responding` counts the voters that respond.
    QuorumLost {
        responding: usize,
        voters: usize,
    },
    TwoMembers,
    Alarm {
        name: String,
        alarm: Alarm,
    },
    SlowDisk {
        name: String,
        fsync_p99: Duration,
    },
    Excluded {
        name: String,
        reason: String,
    },
    /// The server runs another etcd cluster with this cluster's keys.
    Split {
        name: String,
    },
    Restored {
        name: String,
    },
    /// The alarm CORRUPT is raised for no particular member.
    Inconsistent,
    /// The member's etcd crashes at every start. The remedy depends on the rest of the cluster.
    #[non_exhaustive]
    Crashing {
        name: String,
        cause: String,
        remedy: String,
    },
}

impl Report {
    pub(crate) fn with_own_crash(mut self, crash: Option<String>) -> Self {
        if let Some(own) = self
            .members
            .iter_mut()
            .find(|member| member.name == self.reporter)
        {
            own.crash = crash;
        }
        self
    }

    /// The problems, the most serious first.
    pub fn problems(&self) -> Vec<Problem> {
        if let Some(reason) = &self.exclusion {
            return vec![Problem::Excluded {
                name: self.reporter.clone(),
                reason: reason.clone(),
            }];
        }

        if self.is_restored {
            let name = self.reporter.clone();
            return vec![Problem::Restored { name }];
        }

        let mut problems = Vec::new();
        for name in &self.split_servers {
            problems.push(Problem::Split { name: name.clone() });
        }
        if self.is_inconsistent {
            problems.push(Problem::Inconsistent);
        }

        let has_quorum = self.has_quorum();
        let voters = self.voters().count();
        if !has_quorum && voters > 0 {
            let responding = self.voters().filter(|member| member.state != State::Unreachable);
            problems.push(Problem::QuorumLost {
                responding: responding.count(),
                voters,
            });
        }

        // An alarm blocks all writes, while the cluster tolerates a failed member.
        for member in &self.members {
            for &alarm in &member.alarms {
                let name = member.name.clone();
                problems.push(Problem::Alarm { name, alarm });
            }
        }

        for member in self.voters() {
            if let Some(cause) = &member.crash {
                problems.push(Problem::Crashing {
                    name: member.name.clone(),
                    cause: cause.clone(),
                    remedy: self.crash_remedy(&member.name, cause),
                });
                continue;
            }

            let reason = match member.state {
                State::Unreachable => member.reason.clone(),
                State::Leaderless if has_quorum => "it has no contact with the leader".to_string(),
                State::Leaderless | State::Healthy => continue,
            };
            let name = member.name.clone();
            problems.push(Problem::MemberFailed { name, reason });
        }

        for member in &self.members {
            let fsync_p99 = Duration::from_millis(member.fsync_p99_millis.unwrap_or_default());
            if fsync_p99 > FSYNC_P99_MAX {
                let name = member.name.clone();
                problems.push(Problem::SlowDisk { name, fsync_p99 });
            }
        }

        // No server can join while one of the two has failed.
        if voters == 2 && self.voters().all(|member| member.state == State::Healthy) {
            problems.push(Problem::TwoMembers);
        }
        problems
    }

    /// The remedy for one of the problems. Without a quorum, a failed member has none of its own, because it
    /// cannot be removed. If all members crash, only their remedies restore the quorum.
    pub fn remedy(&self, problem: &Problem) -> Option<String> {
        match problem {
            Problem::MemberFailed { .. } if !self.has_quorum() => None,
            Problem::QuorumLost { .. } if self.voters().all(|member| member.crash.is_some()) => None,
            Problem::QuorumLost { .. } => Some(self.move_remedy().unwrap_or_else(|| problem.remedy())),
            _ => Some(problem.remedy()),
        }
    }

    /// Members that have moved reconnect through one that has not.
    pub(crate) fn move_remedy(&self) -> Option<String> {
        let former = self.former_address.filter(|_| self.voters().count() > 1)?;
        let name = &self.reporter;
        Some(format!(
            "{name} no longer has the address {former}, and the members find each other only through a server \
             that has kept its address: start such a server, or give one its old address back. Otherwise, \
             stop svcnet on all servers, run `svcnet etcd reset` on one and start it, then run `svcnet etcd \
             rejoin --force --server URL` with its URL on the others and start them"
        ))
    }

    fn crash_remedy(&self, name: &str, cause: &str) -> String {
        let rejoin =
            format!("then stop svcnet on {name}, run `svcnet etcd rejoin` there, and start it again");
        if HOST_FAULTS.iter().any(|fault| cause.contains(fault)) {
            format!("correct that on {name}, where DATA-DIR/etcd/etcd.log has details; etcd then restarts")
        } else if self.has_quorum() {
            format!(
                "its data is damaged or was rolled back: run `svcnet etcd remove {name}` on another \
                 server; {rejoin}"
            )
        } else if self.voters().any(|member| member.crash.is_none()) {
            format!(
                "start the other servers. If they have no quorum, stop svcnet on one of them, run \
                 `svcnet etcd reset --force` there, and start it; {rejoin}"
            )
        } else {
            format!(
                "stop svcnet on {name}, run `svcnet etcd reset --force --snapshot FILE` with the latest \
                 snapshot (by default in DATA-DIR/snapshots), and start it again"
            )
        }
    }

    /// Whether there is a leader. One that loses its majority steps down within two seconds, so this holds
    /// even if the reporter itself reaches few members.
    pub(crate) fn has_quorum(&self) -> bool {
        self.voters().any(|member| member.state == State::Healthy)
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.role != Role::Learner)
    }
}

impl Problem {
    pub fn message(&self) -> String {
        match self {
            Self::MemberFailed { name, reason } => format!("the etcd member {name} has failed: {reason}"),
            Self::Crashing { name, cause, .. } => {
                format!("the etcd member {name} crashes at every start: {cause}")
            }
            Self::QuorumLost { responding, voters } => format!(
                "etcd has lost its quorum, so the API refuses writes: {responding} of {voters} members \
                 respond, and {} must reach each other",
                majority(*voters)
            ),
            Self::TwoMembers => "etcd has two members, and stops if either of them fails".to_string(),
            Self::Alarm {
                name,
                alarm: Alarm::NoSpace,
            } => {
                format!("the database of the etcd member {name} is full (NOSPACE), so the API refuses writes")
            }
            Self::Alarm {
                name,
                alarm: Alarm::Corrupt,
            } => format!(
                "the data of the etcd member {name} differs from that of the others (CORRUPT), so the API \
                 refuses writes"
            ),
            Self::SlowDisk { name, fsync_p99 } => format!(
                "the disk of the etcd member {name} is slow: 1% of its syncs take more than {} ms",
                fsync_p99.as_millis()
            ),
            Self::Excluded { name, reason } => format!("the server {name} is excluded from etcd: {reason}"),
            Self::Split { name } => format!(
                "the server {name} runs another etcd cluster since a reset or a restore, and neither cluster \
                 gets the writes of the other"
            ),
            Self::Restored { name } => format!(
                "the server {name} cannot start, because it was restored from a backup of a cluster with \
                 several servers"
            ),
            Self::Inconsistent => {
                "the data of etcd's members differs, and no majority agrees (CORRUPT), so the API refuses \
                 writes"
                    .to_string()
            }
        }
    }

    pub fn remedy(&self) -> String {
        match self {
            Self::MemberFailed { name, .. } => format!(
                "start the server {name}, and let it reach the others at etcd's ports (TCP 2379 and 2380 by \
                 default); if it is lost, run `svcnet etcd remove {name}` on another server and join a new \
                 one"
            ),
            Self::Crashing { remedy, .. } => remedy.clone(),
            Self::QuorumLost { .. } => {
                "start the failed servers, or repair the network between them; if they \
                 are lost, stop svcnet on a remaining server and run `svcnet etcd reset` there"
                    .to_string()
            }
            Self::TwoMembers => {
                "join a third server: `svcnet token create --role server` prints the command".to_string()
            }
            Self::Alarm {
                alarm: Alarm::NoSpace,
                ..
            } => "delete large objects (`svcnet store check` lists their sizes); svcnet then compacts and \
                  defragments etcd, and clears the alarm"
                .to_string(),
            Self::Alarm {
                name,
                alarm: Alarm::Corrupt,
            } => format!(
                "run `svcnet etcd remove {name}` on another server, and check the disk of {name}. There, \
                 stop svcnet, and run `svcnet etcd rejoin` and `svcnet start`"
            ),
            Self::SlowDisk { name, .. } => {
                format!("move the data directory of {name} to an SSD, or other I/O away from its disk")
            }
            Self::Excluded { name, .. } => format!(
                "stop svcnet on {name}, run `svcnet etcd rejoin` there and start it again; or uninstall it, \
                 which deletes its volumes"
            ),
            Self::Split { .. } => {
                "compare the clusters with `svcnet etcd members` on each server, and choose one; the other's \
                 writes are discarded. If the chosen one lists the other's servers, remove them (`svcnet etcd \
                 remove`; without a quorum, `svcnet etcd reset --force`). On each of those servers, stop \
                 svcnet, run `svcnet etcd rejoin --force --server URL` with a chosen server's URL, and start \
                 it again"
                    .to_string()
            }
            Self::Restored { name } => format!(
                "if the other servers are lost, run `svcnet etcd reset` on {name}; if they still run, run \
                 `svcnet etcd remove {name}` on one of them, and `svcnet etcd rejoin` on {name}"
            ),
            Self::Inconsistent => {
                "check the servers' disks, stop svcnet on a sound server, and run `svcnet etcd reset \
                 --force` there, if possible with --snapshot FILE; then let the others rejoin"
                    .to_string()
            }
        }
    }

    /// The name of the member that the problem concerns, unless it concerns the cluster.
    pub fn member(&self) -> Option<&str> {
        match self {
            Self::MemberFailed { name, .. }
            | Self::Crashing { name, .. }
            | Self::Alarm { name, .. }
            | Self::SlowDisk { name, .. }
            | Self::Excluded { name, .. }
            | Self::Split { name }
            | Self::Restored { name } => Some(name),
            Self::QuorumLost { .. } | Self::TwoMembers | Self::Inconsistent => None,
        }
    }
}

/// The size of a quorum.
pub(crate) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
        })
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Healthy => "healthy",
            Self::Leaderless => "leaderless",
            Self::Unreachable => "unreachable",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::State::{Healthy, Leaderless, Unreachable};
    use super::*;

    /// The members are called s1, s2 and so on.
    fn report(states: &[State]) -> Report {
        let members = states.iter().zip(1..).map(|(&state, number)| Member {
            name: format!("s{number}"),
            state,
            reason: "refused".to_string(),
            ..Member::default()
        });
        Report {
            reporter: "s1".to_string(),
            members: members.collect(),
            ..Report::default()
        }
    }

    fn failed(name: &str, reason: &str) -> Problem {
        Problem::MemberFailed {
            name: name.to_string(),
            reason: reason.to_string(),
        }
    }

    #[test]
    fn only_two_healthy_members_are_a_problem() {
        assert_eq!(report(&[Healthy]).problems(), []);
        assert_eq!(report(&[Healthy; 2]).problems(), [Problem::TwoMembers]);
        assert_eq!(report(&[Healthy; 3]).problems(), []);
        assert_eq!(
            report(&[Healthy, Unreachable]).problems(),
            [failed("s2", "refused")]
        );
    }

    #[test]
    fn a_member_without_contact_has_failed() {
        assert_eq!(
            report(&[Healthy, Healthy, Unreachable]).problems(),
            [failed("s3", "refused")]
        );
        assert_eq!(
            report(&[Leaderless, Healthy, Healthy]).problems(),
            [failed("s1", "it has no contact with the leader")]
        );
    }

    #[test]
    fn a_lost_quorum_does_not_blame_the_survivor() {
        let lost = Problem::QuorumLost {
            responding: 1,
            voters: 3,
        };
        assert!(lost.message().contains("1 of 3 members respond, and 2 must"));
        assert_eq!(
            report(&[Leaderless, Unreachable, Unreachable]).problems(),
            [lost, failed("s2", "refused"), failed("s3", "refused")]
        );
    }

    #[test]
    fn a_removal_is_advised_only_with_a_quorum() {
        let problem = failed("s3", "refused");

        let working = report(&[Healthy, Healthy, Unreachable]);
        let remedy = working.remedy(&problem).unwrap();
        assert!(remedy.contains("svcnet etcd remove s3"), "{remedy}");

        let lost = report(&[Leaderless, Unreachable, Unreachable]);
        assert_eq!(lost.remedy(&problem), None);
        let remedy = lost.remedy(&lost.problems()[0]).unwrap();
        assert!(remedy.contains("svcnet etcd reset"), "{remedy}");
    }

    #[test]
    fn the_remedy_for_a_crash_fits_its_cause_and_the_other_members() {
        for (states, cause, words) in [
            (
                &[Unreachable, Healthy, Healthy][..],
                "tocommit",
                "`svcnet etcd remove s1`",
            ),
            (
                &[Unreachable, Leaderless],
                "tocommit",
                "`svcnet etcd reset --force`",
            ),
            (&[Unreachable], "wal: crc mismatch", "--snapshot FILE"),
            (&[Unreachable], "no space left on device", "correct that on s1"),
        ] {
            let report = report(states).with_own_crash(Some(cause.to_string()));
            let problem = report.problems().pop().unwrap();
            assert!(problem.message().ends_with(cause), "{problem:?}");
            assert!(report.remedy(&problem).unwrap().contains(words), "{problem:?}");
        }
    }

    #[test]
    fn a_leader_proves_the_quorum() {
        assert_eq!(
            report(&[Healthy, Unreachable, Unreachable]).problems(),
            [failed("s2", "refused"), failed("s3", "refused")]
        );
    }

    #[test]
    fn a_learner_neither_counts_nor_fails() {
        let mut report = report(&[Healthy, Unreachable]);
        report.members[1].role = Role::Learner;
        assert_eq!(report.problems(), []);
    }

    #[test]
    fn alarms_and_slow_disks_name_their_member() {
        let mut report = report(&[Healthy; 3]);
        report.members[0].fsync_p99_millis = Some(64);
        report.members[1].fsync_p99_millis = Some(128);
        report.members[2].alarms = vec![Alarm::NoSpace];

        let problems = report.problems();
        let names: Vec<_> = problems.iter().map(Problem::member).collect();
        assert_eq!(names, [Some("s3"), Some("s2")]);
    }

    #[test]
    fn an_alarm_precedes_a_failed_member() {
        let mut report = report(&[Unreachable, Healthy, Healthy]);
        report.members[2].alarms = vec![Alarm::NoSpace];

        let alarm = Problem::Alarm {
            name: "s3".to_string(),
            alarm: Alarm::NoSpace,
        };
        assert_eq!(report.problems(), [alarm, failed("s1", "refused")]);
    }

    #[test]
    fn an_excluded_server_reports_nothing_else() {
        let mut report = report(&[Unreachable; 3]);
        report.exclusion = Some("its member was removed".to_string());

        let problems = report.problems();
        assert_eq!(problems.len(), 1);
        assert!(problems[0].remedy().contains("svcnet etcd rejoin"));
    }
}

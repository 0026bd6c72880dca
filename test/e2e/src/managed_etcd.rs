//! Observes and disturbs the etcd that a server manages, from outside: by its files, processes and ports.

use std::fmt;
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;
use serde::Deserialize;
use svcnet_netlink::netns::NetNs;

use crate::{TIMEOUT, run, wait_until};

pub const CLIENT_PORT: u16 = 2379;
pub const PEER_PORT: u16 = 2380;
/// What an excluded server tells its administrator to run.
pub const REJOIN_REMEDY: &str = "svcnet etcd rejoin";

const TAIL_LINES: usize = 40;
/// A few steps of a join or a conversion, with a debug binary.
const DELAY_MAX: Duration = Duration::from_millis(1500);
/// Shorter than most of those steps.
const MILESTONE_INTERVAL: Duration = Duration::from_millis(5);
/// More than the database of an empty etcd has allocated.
const EMPTY_DATABASE_BYTES: u64 = 64 << 10;
const FIREWALL_TABLE: &str = "ip partition";

/// The etcd of the server with a network namespace and a data directory. It need not exist.
#[derive(Debug)]
pub struct ManagedEtcd {
    netns: String,
    directory: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    Founding,
    Joining,
    Member,
    Excluded,
    Restored,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StateFile {
    phase: Phase,
    member_id: Option<u64>,
}

/// The connections that a host's firewall drops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// Those from other hosts.
    Incoming,
    /// Those that the host opens, also to itself.
    Outgoing,
    Both,
}

/// The steps of a founding or a join that are visible from outside, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Milestone {
    Start,
    /// The state file exists.
    Record,
    EtcdStart,
    /// The restore, or the leader, has begun to fill the database.
    FirstObjects,
    Commit,
}

/// When to interrupt a founding or a join. A delay alone would hit other steps on a slower machine.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    pub milestone: Milestone,
    pub delay: Duration,
}

/// The output of `svcnet etcd members -o json`.
#[derive(Debug, Deserialize)]
pub struct Report {
    pub generation: u64,
    pub members: Vec<Member>,
}

#[derive(Debug, Deserialize)]
pub struct Member {
    pub name: String,
    pub address: Option<IpAddr>,
    pub role: MemberRole,
    pub state: MemberState,
    /// Why it is unreachable.
    #[serde(default)]
    pub reason: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum MemberRole {
    Leader,
    Follower,
    Learner,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum MemberState {
    Healthy,
    Leaderless,
    Unreachable,
}

impl ManagedEtcd {
    pub fn new(netns: &str, data_dir: &Path) -> Self {
        Self {
            netns: netns.to_string(),
            directory: data_dir.join("etcd"),
        }
    }

    /// A path in `DATA-DIR/etcd`.
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    pub fn log_path(&self) -> PathBuf {
        self.file("etcd.log")
    }

    /// The text of the state file; empty if there is none.
    pub fn state(&self) -> String {
        fs::read_to_string(self.file("state.json")).unwrap_or_default()
    }

    pub fn phase(&self) -> Option<Phase> {
        let text = fs::read_to_string(self.file("state.json")).ok()?;
        Some(serde_json::from_str::<StateFile>(&text).unwrap().phase)
    }

    pub fn member_id(&self) -> Option<u64> {
        serde_json::from_str::<StateFile>(&self.state()).ok()?.member_id
    }

    /// The member's process, or the private one of a founding.
    pub fn pid(&self) -> Option<Pid> {
        let flag = format!("--data-dir={}/", self.directory.display());
        for entry in fs::read_dir("/proc").unwrap().flatten() {
            let Ok(pid) = entry.file_name().to_string_lossy().parse() else {
                continue;
            };

            let command = fs::read_to_string(entry.path().join("cmdline")).unwrap_or_default();
            if command.split('\0').any(|argument| argument.starts_with(&flag)) {
                return Some(Pid::from_raw(pid));
            }
        }
        None
    }

    /// Kills the process, if there is one, and waits for its exit.
    pub fn kill(&self) {
        let Some(pid) = self.pid() else {
            return;
        };

        // It may have exited meanwhile.
        _ = kill(pid, Signal::SIGKILL);
        // The command line vanishes with the main thread, but the sockets stay open until the last one exits.
        wait_until("a killed etcd exits", || {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            status.is_empty() || (status.contains("State:\tZ") && status.contains("Threads:\t1\n"))
        });
    }

    /// Drops the packets of a TCP port without a response, until [`Self::unblock`].
    pub fn block(&self, port: u16, direction: Direction) {
        let (input, output) = match direction {
            Direction::Incoming => (format!("iifname eth0 tcp dport {port} drop;"), String::new()),
            Direction::Outgoing => (String::new(), format!("tcp dport {port} drop;")),
            Direction::Both => {
                let rules = format!("tcp dport {port} drop; tcp sport {port} drop;");
                (rules.clone(), rules)
            }
        };
        self.nft(&format!(
            "table {FIREWALL_TABLE} {{
               chain input {{ type filter hook input priority 0; {input} }}
               chain output {{ type filter hook output priority 0; {output} }}
             }}"
        ));
    }

    /// Drops the packets that arrive from `address` on connections between peers, until [`Self::unblock`].
    pub fn block_peer(&self, address: IpAddr) {
        self.nft(&format!(
            "table {FIREWALL_TABLE} {{
               chain input {{
                 type filter hook input priority 0;
                 ip saddr {address} tcp dport {PEER_PORT} drop; ip saddr {address} tcp sport {PEER_PORT} drop;
               }}
             }}"
        ));
    }

    pub fn unblock(&self) {
        self.nft(&format!("delete table {FIREWALL_TABLE}"));
    }

    fn nft(&self, script: &str) {
        let netns = NetNs::open(&self.netns).unwrap();
        netns.run(|| run(Command::new("nft").arg(script))).unwrap().text();
    }

    /// Call this right after the start of a server that founds, converts or joins.
    pub fn await_moment(&self, moment: Moment) {
        let started = Instant::now();
        while !self.has_reached(moment.milestone) {
            assert!(
                started.elapsed() < TIMEOUT,
                "{} does not reach the milestone {:?}",
                self.netns,
                moment.milestone
            );
            std::thread::sleep(MILESTONE_INTERVAL);
        }
        std::thread::sleep(moment.delay);
    }

    fn has_reached(&self, milestone: Milestone) -> bool {
        let phase = self.phase();
        if phase == Some(Phase::Member) {
            return true;
        }

        match milestone {
            Milestone::Start => true,
            Milestone::Record => phase.is_some(),
            Milestone::EtcdStart => self.pid().is_some(),
            Milestone::FirstObjects => self.has_objects("founding/data") || self.has_objects("data"),
            Milestone::Commit => false,
        }
    }

    /// The length of a database says nothing, because the file is sparse.
    fn has_objects(&self, data: &str) -> bool {
        let database = fs::metadata(self.file(data).join("member/snap/db"));
        database.is_ok_and(|file| file.blocks() * 512 > EMPTY_DATABASE_BYTES)
    }
}

/// For the report of a failed test.
impl fmt::Display for ManagedEtcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let names: Vec<_> = entries.map(|entry| entry.file_name()).collect();
        writeln!(
            f,
            "--- etcd of {}: process {:?}, files {names:?}",
            self.netns,
            self.pid()
        )?;
        writeln!(f, "state.json: {}", self.state())?;

        for name in ["founding/etcd.log", "etcd.log"] {
            if self.file(name).exists() {
                writeln!(f, "{name}:\n{}", tail(&self.file(name)))?;
            }
        }
        Ok(())
    }
}

impl Milestone {
    pub const ALL: [Self; 5] = [
        Self::Start,
        Self::Record,
        Self::EtcdStart,
        Self::FirstObjects,
        Self::Commit,
    ];
}

impl Moment {
    /// A moment after a random milestone that precedes the commit.
    pub fn random(random: &mut Xoshiro256PlusPlus) -> Self {
        let index = random.random_range(0..Milestone::ALL.len() - 1);
        Self::after(Milestone::ALL[index], random)
    }

    pub fn after(milestone: Milestone, random: &mut Xoshiro256PlusPlus) -> Self {
        Self {
            milestone,
            delay: random_delay(random),
        }
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.0?} after {:?}", self.delay, self.milestone)
    }
}

impl Report {
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    pub fn has_learner(&self) -> bool {
        self.members
            .iter()
            .any(|member| member.role == MemberRole::Learner)
    }

    pub fn leader(&self) -> Option<&Member> {
        self.members
            .iter()
            .find(|member| member.role == MemberRole::Leader)
    }

    /// Whether exactly these are the members, and all are healthy voters.
    pub fn consists_of(&self, names: &[&str]) -> bool {
        self.members.len() == names.len()
            && names.iter().all(|name| self.member(name).is_some())
            && self
                .members
                .iter()
                .all(|member| member.state == MemberState::Healthy)
            && self.leader().is_some()
            && !self.has_learner()
    }
}

/// A delay before an interruption. Half of them are below 200 ms, because most steps are short.
pub fn random_delay(random: &mut Xoshiro256PlusPlus) -> Duration {
    DELAY_MAX.mul_f64(random.random::<f64>().powi(3))
}

/// The last lines of a log; none if it does not exist.
pub fn tail(path: &Path) -> String {
    let log = fs::read(path).unwrap_or_default();
    crate::tail(&String::from_utf8_lossy(&log), TAIL_LINES)
}

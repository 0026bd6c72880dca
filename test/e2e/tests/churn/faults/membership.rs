//! Changes to the servers of a managed etcd, and their interruption.
//!
//! [`begin`] leaves a change unfinished, so that the cluster must work in that state while the fault lasts.
//! [`complete`] does what an administrator would do next.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use nix::sys::signal::Signal;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use svcnet_e2e::managed_etcd::{
    CLIENT_PORT, Direction, Milestone, Moment, Phase, REJOIN_REMEDY, Report, random_delay, tail,
};
use svcnet_e2e::{until, wait_until};

use super::cluster::{Cluster, data_dir, managed_etcd, run_svcnet, write_token};
use super::topology::{FIRST_SERVER, Host, Name, Role, SPARE, Topology};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// The conversion is killed while it cannot reach its etcd, and so certainly before its commit.
    AbortConversion,
    /// The conversion is killed at any moment.
    InterruptConversion,
    Convert,
    /// A vacant host, or an agent, becomes a server.
    JoinServer,
    InterruptJoin,
    /// The server exits. All but the spare then rejoin.
    RemoveServer,
    InterruptRemoval,
    /// A host fails, and an empty one with the same name and address takes its place.
    ReplaceServer,
    InterruptReplacement,
}

/// What an interruption kills.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    /// `svcnet etcd remove`.
    Command,
    Server,
    ServerAndEtcd,
}

/// The random choices of a change. Most changes use only some.
struct Choices {
    /// The other server, which removes the member or admits the joiner.
    peer: Host,
    /// Whether an uninterrupted `svcnet etcd remove` runs on the removed server instead.
    removes_itself: bool,
    removal_victim: Victim,
    /// The delay from the start of `svcnet etcd remove` to the interruption.
    removal_delay: Duration,
    start_victim: Victim,
    start_moment: Moment,
    /// Whether a killed joiner stays down until the members have removed its learner.
    awaits_cleanup: bool,
}

impl Change {
    /// Returns the name by which `SVCNET_FAULT_KINDS` selects this change.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::AbortConversion => "AbortConversion",
            Self::InterruptConversion => "InterruptConversion",
            Self::Convert => "Convert",
            Self::JoinServer => "JoinServer",
            Self::InterruptJoin => "InterruptJoin",
            Self::RemoveServer => "RemoveServer",
            Self::InterruptRemoval => "InterruptRemoval",
            Self::ReplaceServer => "ReplaceServer",
            Self::InterruptReplacement => "InterruptReplacement",
        }
    }

    pub(crate) fn applies_to(self, host: &Host) -> bool {
        match self {
            // A cluster is converted once, at the start of the run.
            Self::AbortConversion | Self::InterruptConversion | Self::Convert => false,
            Self::JoinServer | Self::InterruptJoin => host.name == SPARE,
            Self::RemoveServer | Self::InterruptRemoval => host.manages_etcd && host.is_server(),
            // An empty node would not have the pods of the flows.
            Self::ReplaceServer | Self::InterruptReplacement => {
                host.manages_etcd && host.role == Role::ControlPlane
            }
        }
    }

    pub(crate) fn removes_member(self) -> bool {
        matches!(
            self,
            Self::RemoveServer | Self::InterruptRemoval | Self::ReplaceServer | Self::InterruptReplacement
        )
    }
}

impl Choices {
    fn new(topology: &Topology, target: Name, seed: usize) -> Self {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed as u64);
        let peers = topology.select(|host| host.is_server() && host.name != target);
        let victims = [Victim::Server, Victim::ServerAndEtcd, Victim::Command];

        Self {
            // A server that converts has no peer, and needs none.
            peer: peers
                .choose(&mut random)
                .copied()
                .unwrap_or(topology.host(target)),
            removes_itself: random.random_ratio(1, 3),
            removal_victim: *victims.choose(&mut random).unwrap(),
            removal_delay: random_delay(&mut random),
            start_victim: *victims[..2].choose(&mut random).unwrap(),
            start_moment: Moment::random(&mut random),
            awaits_cleanup: random.random(),
        }
    }
}

/// Starts a change, and returns its details for the report.
pub(crate) fn begin(cluster: &mut Cluster, change: Change, target: Name, seed: usize) -> String {
    let mut choices = Choices::new(&cluster.topology, target, seed);
    let peer = choices.peer.name;
    let etcd = managed_etcd(target);

    match change {
        Change::AbortConversion => {
            etcd.block(CLIENT_PORT, Direction::Outgoing);
            choices.start_moment.milestone = Milestone::EtcdStart;
            start_conversion(cluster, target);
            let detail = interrupt_start(cluster, target, &choices);
            etcd.unblock();

            assert!(
                etcd.phase() != Some(Phase::Member),
                "committed without etcd: {detail}"
            );
            detail
        }

        Change::InterruptConversion => {
            start_conversion(cluster, target);
            interrupt_start(cluster, target, &choices)
        }
        Change::Convert => {
            start_conversion(cluster, target);
            wait_until("the conversion is committed", || {
                etcd.phase() == Some(Phase::Member)
            });
            String::new()
        }

        Change::JoinServer => {
            start_join(cluster, target, &choices.peer);
            format!("through {peer}")
        }
        Change::InterruptJoin => {
            start_join(cluster, target, &choices.peer);
            format!("through {peer}, {}", interrupt_start(cluster, target, &choices))
        }

        Change::RemoveServer => {
            let host = if choices.removes_itself { target } else { peer };
            remove(cluster, host, target);
            await_exclusion(cluster, target);
            format!("by {host}")
        }
        Change::InterruptRemoval => interrupt_removal(cluster, target, choices.removal_victim, &choices),

        Change::ReplaceServer => {
            kill_server(cluster, target, Victim::ServerAndEtcd);
            remove(cluster, peer, target);
            format!("through {peer}")
        }
        Change::InterruptReplacement => {
            kill_server(cluster, target, Victim::ServerAndEtcd);
            let removal = interrupt_removal(cluster, target, Victim::Command, &choices);
            repeat_removal(cluster, peer, target);

            cluster.wipe(target);
            start_join(cluster, target, &choices.peer);
            format!(
                "{removal}; joining, {}",
                interrupt_start(cluster, target, &choices)
            )
        }
    }
}

/// Finishes or repeats the change that [`begin`] has started with the same arguments.
pub(crate) fn complete(cluster: &mut Cluster, change: Change, target: Name, seed: usize) {
    let choices = Choices::new(&cluster.topology, target, seed);
    let host = cluster.topology.host(target);

    match change {
        Change::Convert | Change::JoinServer => {}
        // The old store takes further writes, which the next attempt must not lose.
        Change::AbortConversion | Change::InterruptConversion => {
            cluster.set_etcd_flags(target, &[]);
            cluster.spawn(&host);
        }

        Change::InterruptJoin | Change::InterruptReplacement => {
            if choices.awaits_cleanup {
                until("no learner remains", || {
                    report(choices.peer.name)
                        .ok()
                        .filter(|report| !report.has_learner())
                });
            }
            cluster.spawn(&host);
        }

        Change::RemoveServer => leave_or_rejoin(cluster, &host),
        Change::InterruptRemoval => {
            repeat_removal(cluster, choices.peer.name, target);
            // A server that was killed returns with the data of a member.
            if !cluster.is_started(target) {
                cluster.spawn(&host);
            }
            await_exclusion(cluster, target);
            leave_or_rejoin(cluster, &host);
        }
        Change::ReplaceServer => {
            cluster.wipe(target);
            start_join(cluster, target, &choices.peer);
        }
    }
}

/// Whether each server is a healthy voter, and there is no other member or etcd process.
pub(crate) fn check(topology: &Topology) -> Result<()> {
    let is_converted = managed_etcd(FIRST_SERVER).phase() == Some(Phase::Member);
    let mut members = Vec::new();
    for host in topology.select(|host| host.manages_etcd) {
        let etcd = managed_etcd(host.name);
        if is_converted && host.is_server() {
            members.push(host.name);
        } else if let Some(pid) = etcd.pid() {
            bail!("{} is not a member, but runs the etcd {pid}", host.name);
        }
    }

    for server in &members {
        let report = report(server)?;
        ensure!(
            report.consists_of(&members),
            "the members are not {members:?}: {report:?}"
        );
    }
    Ok(())
}

fn report(server: &str) -> Result<Report> {
    let data_dir = data_dir(server).display().to_string();
    let output = run_svcnet(
        server,
        &["etcd", "members", "-o", "json", "--data-dir", &data_dir],
    );
    serde_json::from_str(&output.out).with_context(|| format!("svcnet etcd members on {server}: {output:?}"))
}

/// Runs `svcnet etcd ARGS…`, and returns whether it has succeeded.
fn run_etcd_command(cluster: &Cluster, host: Name, args: &[&str]) -> bool {
    let mut command = cluster.spawn_etcd_command(host, args);
    until(&format!("svcnet etcd {args:?} exits on {host}"), || {
        command.try_wait().unwrap()
    })
    .success()
}

fn start_conversion(cluster: &mut Cluster, target: Name) {
    cluster.stop(target, Signal::SIGTERM);
    cluster.set_etcd_flags(target, &["--cluster-init"]);
    cluster.spawn(&cluster.topology.host(target));
}

fn start_join(cluster: &mut Cluster, target: Name, peer: &Host) {
    let token = run_svcnet(FIRST_SERVER, &["token", "create", "--role", "server"]);
    write_token(target, token.text());

    if cluster.topology.host(target).is_node() {
        cluster.stop(target, Signal::SIGTERM);
        cluster.set_role(target, Role::ServerNode);
    } else {
        cluster.set_role(target, Role::ControlPlane);
    }

    cluster.set_etcd_flags(target, &["--server", &format!("https://{}:6443", peer.address())]);
    cluster.spawn(&cluster.topology.host(target));
}

/// Kills a server that is converting or joining.
fn interrupt_start(cluster: &mut Cluster, target: Name, choices: &Choices) -> String {
    let etcd = managed_etcd(target);
    etcd.await_moment(choices.start_moment);
    kill_server(cluster, target, choices.start_victim);
    format!(
        "{:?} killed {}, in the phase {:?}",
        choices.start_victim,
        choices.start_moment,
        etcd.phase()
    )
}

fn kill_server(cluster: &mut Cluster, target: Name, victim: Victim) {
    cluster.stop(target, Signal::SIGKILL);
    if victim == Victim::ServerAndEtcd {
        managed_etcd(target).kill();
    }
}

fn remove(cluster: &Cluster, host: Name, target: Name) {
    let is_removed = run_etcd_command(cluster, host, &["remove", target]);
    assert!(
        is_removed,
        "{host} cannot remove {target}:\n{}",
        tail(&cluster.log(host))
    );
}

fn interrupt_removal(cluster: &mut Cluster, target: Name, victim: Victim, choices: &Choices) -> String {
    let peer = choices.peer.name;
    let mut command = cluster.spawn_etcd_command(peer, &["remove", target]);
    std::thread::sleep(choices.removal_delay);
    if victim == Victim::Command {
        command.kill().unwrap();
    } else {
        kill_server(cluster, target, victim);
    }

    let status = until("svcnet etcd remove exits", || command.try_wait().unwrap());
    format!(
        "by {peer}, {victim:?} killed after {:?} ({status})",
        choices.removal_delay
    )
}

/// The command may fail only because the interrupted one has removed the member.
fn repeat_removal(cluster: &Cluster, host: Name, target: Name) {
    if run_etcd_command(cluster, host, &["remove", target]) {
        return;
    }

    let report = until("the members are listed", || report(host).ok());
    assert!(
        report.member(target).is_none(),
        "{host} cannot remove {target}:\n{}",
        tail(&cluster.log(host))
    );
}

/// Waits until a removed server has stopped its etcd and exited.
fn await_exclusion(cluster: &mut Cluster, target: Name) {
    let status = cluster.await_exit(target);
    let log = tail(&cluster.log(target));
    assert!(
        !status.success() && log.contains(REJOIN_REMEDY),
        "{target}: {status}\n{log}"
    );

    let etcd = managed_etcd(target);
    assert_eq!(etcd.phase(), Some(Phase::Excluded), "{target}");
    wait_until(&format!("the etcd of {target} exits"), || etcd.pid().is_none());
}

fn leave_or_rejoin(cluster: &mut Cluster, host: &Host) {
    let name = host.name;
    if name == SPARE {
        cluster.wipe(name);
        cluster.set_role(name, Role::Vacant);
        return;
    }

    cluster.save_etcd_log(name);
    let is_prepared = run_etcd_command(cluster, name, &["rejoin"]);
    assert!(is_prepared, "{name} cannot rejoin:\n{}", tail(&cluster.log(name)));
    cluster.spawn(host);
}

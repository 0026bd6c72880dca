//! The faults: what they hit, and how they start and end.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use svcnet_e2e::managed_etcd::{CLIENT_PORT, Direction, PEER_PORT};
use svcnet_e2e::until;

use super::cluster::{Cluster, managed_etcd, wireguard_processes};
use super::membership::Change;
use super::network::{BRIDGE, set_port, shell};
use super::path::{Component, Route, Via};
use super::topology::{Host, Name, Topology};
use super::{kernel, lived_in, membership};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A server or an agent gets SIGTERM.
    Restart,
    /// A server or an agent gets SIGTERM after its binary is replaced.
    Upgrade,
    /// A restart while all webhooks and the aggregated API hang. The process must become ready without them.
    RestartWithoutOperator,
    Kill,
    Pause,
    KillWireGuard,
    PauseWireGuard,
    KillEtcd,
    PauseEtcd,
    /// The switch drops a host's frames; its link stays up.
    Partition,
    /// A host loses its carrier.
    Unplug,
    PartitionSite,
    PartitionFromEtcd,
    DeleteObject,
    /// The BGP router closes its session, and forgets its routes.
    RestartBgpRouter,
    /// A managed etcd member reaches no other member; its server does.
    PartitionEtcd,
    /// A change to the servers of a managed etcd.
    Change(Change),
}

impl Kind {
    pub(crate) const ALL: [Self; 22] = [
        Self::Restart,
        Self::Upgrade,
        Self::RestartWithoutOperator,
        Self::Kill,
        Self::Pause,
        Self::KillWireGuard,
        Self::PauseWireGuard,
        Self::KillEtcd,
        Self::PauseEtcd,
        Self::Partition,
        Self::Unplug,
        Self::PartitionSite,
        Self::PartitionFromEtcd,
        Self::DeleteObject,
        Self::RestartBgpRouter,
        Self::PartitionEtcd,
        Self::Change(Change::JoinServer),
        Self::Change(Change::InterruptJoin),
        Self::Change(Change::RemoveServer),
        Self::Change(Change::InterruptRemoval),
        Self::Change(Change::ReplaceServer),
        Self::Change(Change::InterruptReplacement),
    ];

    /// Returns the name by which `SVCNET_FAULT_KINDS` selects this kind.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Restart => "Restart",
            Self::Upgrade => "Upgrade",
            Self::RestartWithoutOperator => "RestartWithoutOperator",
            Self::Kill => "Kill",
            Self::Pause => "Pause",
            Self::KillWireGuard => "KillWireGuard",
            Self::PauseWireGuard => "PauseWireGuard",
            Self::KillEtcd => "KillEtcd",
            Self::PauseEtcd => "PauseEtcd",
            Self::Partition => "Partition",
            Self::Unplug => "Unplug",
            Self::PartitionSite => "PartitionSite",
            Self::PartitionFromEtcd => "PartitionFromEtcd",
            Self::DeleteObject => "DeleteObject",
            Self::RestartBgpRouter => "RestartBgpRouter",
            Self::PartitionEtcd => "PartitionEtcd",
            Self::Change(change) => change.name(),
        }
    }

    pub(crate) fn is_planned(self) -> bool {
        matches!(
            self,
            Self::Restart
                | Self::Upgrade
                | Self::RestartWithoutOperator
                | Self::Change(Change::Convert | Change::JoinServer)
        )
    }

    /// Whether it hits an etcd member, and nothing else on its host.
    fn hits_only_etcd(self) -> bool {
        matches!(self, Self::KillEtcd | Self::PauseEtcd | Self::PartitionEtcd)
    }

    /// Whether no server accepts the writes of users while it lasts.
    pub(crate) fn refuses_writes(self) -> bool {
        self == Self::RestartWithoutOperator
    }

    /// The hosts that it can hit.
    pub(crate) fn targets(self, topology: &Topology) -> Vec<Host> {
        let has_etcd = topology.hosts.iter().any(Host::runs_etcd);
        topology.select(|host| match self {
            Self::Restart
            | Self::Upgrade
            | Self::RestartWithoutOperator
            | Self::Kill
            | Self::Pause
            | Self::Unplug => host.runs_svcnet(),
            Self::KillWireGuard | Self::PauseWireGuard => !wireguard_processes(host.name).is_empty(),
            Self::KillEtcd | Self::PauseEtcd => host.runs_etcd(),
            Self::Partition => host.runs_svcnet() || host.is_etcd(),
            Self::PartitionSite => host.is_router(),
            Self::PartitionFromEtcd => has_etcd && host.is_server(),
            Self::DeleteObject => host.is_node(),
            Self::RestartBgpRouter => host.name == lived_in::BGP_ROUTER,
            Self::PartitionEtcd => host.manages_etcd && host.is_server(),
            Self::Change(change) => change.applies_to(host),
        })
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Fault {
    pub(crate) kind: Kind,
    pub(crate) target: Host,
    /// The minimum time until it is reverted.
    pub(crate) duration: Duration,
    /// Selects the process or kernel object, or seeds the steps of a change.
    pub(crate) choice: usize,
}

/// What [`Fault::inject`] has chosen.
#[derive(Debug, Default)]
pub(crate) struct Injection {
    /// A description for the report.
    pub(crate) detail: String,
    paused: Option<Pid>,
    /// The target's kernel objects before one was deleted.
    pub(crate) objects: Vec<String>,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Host { name, role, .. } = self.target;
        write!(f, "{} {name} ({role:?})", self.kind.name())?;
        if !self.duration.is_zero() {
            write!(f, " for {:?}", self.duration)?;
        }
        Ok(())
    }
}

impl Fault {
    /// The parts that fail. Connections with none of them on their path must not notice.
    pub(crate) fn failed_components(&self) -> BTreeSet<Component> {
        let name = self.target.name;
        match self.kind {
            // The keeper serves neither the API nor LAN names (docs/restarts.md).
            kind if kind.is_planned() => [Component::ApiServer(name), Component::LanNames(name)].into(),
            Kind::PartitionFromEtcd => [Component::ApiServer(name)].into(),
            Kind::RestartBgpRouter => [Component::BgpRouter].into(),
            kind if kind.hits_only_etcd() || self.target.is_etcd() => [Component::Datastore].into(),
            // The host's member is lost with it. It may have been the leader.
            Kind::Partition | Kind::Unplug if self.target.runs_etcd() => {
                [Component::Host(name), Component::Datastore].into()
            }
            Kind::Change(change) if change.removes_member() => {
                [Component::Host(name), Component::Datastore].into()
            }
            _ => [Component::Host(name)].into(),
        }
    }

    /// Whether a server may refuse writes while the fault lasts. One that loses its own etcd member must use
    /// the others.
    pub(crate) fn hits_server(&self, server: Name) -> bool {
        self.target.name == server && !self.kind.hits_only_etcd()
    }

    /// Whether the fault stops the API of the holder of the API address, or cuts it off.
    pub(crate) fn may_move_api_address(&self, holder: Name) -> bool {
        let keeps_api_running = matches!(
            self.kind,
            Kind::KillWireGuard | Kind::PauseWireGuard | Kind::DeleteObject
        );
        self.hits_server(holder) && !keeps_api_running
    }

    /// Whether a flow that the fault interrupts must work again while it lasts, through another host.
    pub(crate) fn must_fail_over(&self, route: &Route, topology: &Topology) -> bool {
        match route.via {
            Via::Api => {
                let servers = topology.select(Host::is_server);
                servers.iter().any(|server| server.name != self.target.name)
            }
            // The keeper holds on to the address, and no node announces one without a ready endpoint.
            Via::Mdns => !self.kind.is_planned() && !self.isolates(&topology.host(route.backends[0])),
            _ => false,
        }
    }

    /// Whether a node may turn NotReady: it has failed, or lost the uplink of its site.
    pub(crate) fn isolates(&self, node: &Host) -> bool {
        let failed = self.failed_components();
        failed.contains(&Component::Host(node.name))
            || node
                .site
                .is_some_and(|router| failed.contains(&Component::Host(router)))
    }

    pub(crate) fn inject(&self, cluster: &mut Cluster) -> Injection {
        let name = self.target.name;
        let mut injection = Injection::default();

        match self.kind {
            Kind::Restart => cluster.stop(name, Signal::SIGTERM),
            Kind::Upgrade => {
                cluster.replace_binary(name);
                cluster.stop(name, Signal::SIGTERM);
            }

            Kind::RestartWithoutOperator => {
                signal_operator(cluster, Signal::SIGSTOP);
                cluster.stop(name, Signal::SIGTERM);
                cluster.spawn(&self.target);
                until("all processes are ready without the operator", || {
                    cluster
                        .check_ready()
                        .inspect_err(|reason| eprintln!("{reason:#}"))
                        .ok()
                });
            }

            Kind::KillEtcd if self.target.manages_etcd => managed_etcd(name).kill(),
            Kind::PauseEtcd if self.target.manages_etcd => {
                let pid = managed_etcd(name).pid().unwrap();
                injection.paused = Some(pid);
                kill(pid, Signal::SIGSTOP).unwrap();
            }
            Kind::PartitionFromEtcd if self.target.manages_etcd => {
                managed_etcd(name).block(CLIENT_PORT, Direction::Outgoing)
            }
            Kind::PartitionEtcd => managed_etcd(name).block(PEER_PORT, Direction::Both),
            Kind::Change(change) => injection.detail = membership::begin(cluster, change, name, self.choice),

            Kind::Kill | Kind::KillEtcd => cluster.stop(name, Signal::SIGKILL),
            Kind::Pause | Kind::PauseEtcd => cluster.signal(name, Signal::SIGSTOP),
            Kind::KillWireGuard | Kind::PauseWireGuard => {
                let processes = wireguard_processes(name);
                let pid = processes[self.choice % processes.len()];
                let command = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap();
                injection.detail = command.split('\0').nth(2).unwrap_or_default().to_string();

                if self.kind == Kind::PauseWireGuard {
                    injection.paused = Some(pid);
                    kill(pid, Signal::SIGSTOP).unwrap();
                } else {
                    kill(pid, Signal::SIGKILL).unwrap();
                }
            }

            Kind::Partition | Kind::PartitionSite => set_port(&self.target, "nomaster"),
            Kind::Unplug => set_port(&self.target, "down"),
            Kind::PartitionFromEtcd => {
                let server = self.target.address();
                let script = format!(
                    "nft 'table ip partition {{
                       chain input {{ type filter hook input priority 0; ip saddr {server} drop; }}
                       chain output {{ type filter hook output priority 0; ip daddr {server} drop; }}
                     }}'"
                );
                on_etcd_hosts(cluster, &script);
            }

            Kind::DeleteObject => {
                let mut classes = kernel::objects(name);
                classes.retain(|class| !class.is_empty());
                let class = &classes[self.choice % classes.len()];

                injection
                    .detail
                    .clone_from(&class[self.choice / classes.len() % class.len()]);
                injection.objects = classes.concat();
                shell(Some(name), &injection.detail);
            }
            Kind::RestartBgpRouter => cluster.stop_peer(name),
        }

        injection
    }

    pub(crate) fn revert(&self, cluster: &mut Cluster, injection: &Injection) {
        let name = self.target.name;
        match self.kind {
            // The member's server must start it again.
            Kind::KillEtcd if self.target.manages_etcd => {}
            Kind::PauseEtcd if self.target.manages_etcd => {
                kill(injection.paused.unwrap(), Signal::SIGCONT).unwrap()
            }
            Kind::PartitionFromEtcd if self.target.manages_etcd => managed_etcd(name).unblock(),
            Kind::PartitionEtcd => managed_etcd(name).unblock(),
            Kind::Change(change) => membership::complete(cluster, change, name, self.choice),
            Kind::Restart | Kind::Upgrade | Kind::Kill | Kind::KillEtcd => cluster.spawn(&self.target),
            Kind::RestartWithoutOperator => signal_operator(cluster, Signal::SIGCONT),
            Kind::Pause | Kind::PauseEtcd => cluster.signal(name, Signal::SIGCONT),
            // The agent may have replaced the process.
            Kind::PauseWireGuard => _ = kill(injection.paused.unwrap(), Signal::SIGCONT),
            Kind::Partition | Kind::PartitionSite => set_port(&self.target, &format!("master {BRIDGE}")),
            Kind::Unplug => set_port(&self.target, "up"),
            Kind::PartitionFromEtcd => on_etcd_hosts(cluster, "nft delete table ip partition"),
            Kind::RestartBgpRouter => lived_in::start_router(cluster),
            // The agent must repair these itself.
            Kind::KillWireGuard | Kind::DeleteObject => {}
        }
    }
}

fn signal_operator(cluster: &Cluster, signal: Signal) {
    cluster.lived_in.as_ref().unwrap().signal_operator(signal);
}

fn on_etcd_hosts(cluster: &Cluster, script: &str) {
    for member in cluster.topology.select(Host::is_etcd) {
        shell(Some(member.name), script);
    }
}

//! The numbers in docs/benchmarks.md, each measured against a real counterpart in the same run; the median of
//! several rounds is quoted.

mod backends;
mod change;
mod cni;
mod cpu;
mod custom;
mod dns;
mod dns_entries;
#[allow(clippy::unwrap_used, clippy::expect_used, reason = "shared with tests")]
#[path = "../../../pkg/base/store/tests/store/etcd/mod.rs"]
mod etcd;
mod fast_path;
mod ingress;
mod kube_apiserver;
mod lab;
mod lab_pods;
mod memory;
mod overlay;
mod path;
mod peer;
mod policy;
mod processes;
mod routes;
mod scale;
mod stats;
mod store;
mod sustained;
mod synthetic;
mod vip;
mod wireguard;

use std::time::Duration;

use clap::{Parser, Subcommand};

/// The roles that run in this process get the allocator that they have in svcnet.
#[global_allocator]
static ALLOCATOR: svcnet_heap::Allocator = svcnet_heap::Allocator::new();

#[derive(Parser)]
#[command(about = "Measures svcnet against its peers; see test/bench/run")]
struct Arguments {
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Subcommand)]
enum Benchmark {
    /// The backends nftables and ipvs side by side; the kernel must have IPVS (`test/vm/run bench`).
    Backends {
        /// Number of services.
        #[arg(long, default_value_t = 1000)]
        services: u32,
        /// Rounds; each measures both, one after the other.
        #[arg(long, default_value_t = 3)]
        runs: usize,
        /// Connections per round and path.
        #[arg(long, default_value_t = 300)]
        connections: u32,
    },
    /// Builds of svcnet against each other: the start of a process, and a server under repeated churn.
    Builds(scale::builds::Plan),
    /// CNI ADD and DEL against the reference plugins, which must be installed.
    Cni {
        /// Rounds; each measures both, one after the other.
        #[arg(long, default_value_t = 5)]
        runs: usize,
    },
    /// The proxy at several sizes: cold start, one Service change, a steady rate of changes, restart.
    Change {
        /// Numbers of services.
        #[arg(long, value_delimiter = ',', default_value = "1000,10000,30000,100000")]
        services: Vec<u32>,
        /// Runs at each size, ours and the peer's.
        #[arg(long, default_value_t = 5)]
        runs: usize,
        /// Steady rate in changes per second; 0 skips it.
        #[arg(long, default_value_t = 1000)]
        rate: u32,
        /// Duration of the steady rate, in seconds.
        #[arg(long, default_value_t = 10)]
        seconds: u32,
        /// Largest number of Services for the peer: beyond this it takes minutes and gigabytes.
        #[arg(long, default_value_t = 30_000)]
        peer_services_max: u32,
        /// Time limit for the peer at each size, in seconds: a longer first load is aborted, and no run
        /// starts later.
        #[arg(long, default_value_t = 240)]
        peer_seconds_max: u64,
    },
    /// Custom resources against kube-apiserver with etcd, which must be on the PATH.
    Custom(custom::Plan),
    /// DNS answers per second against NSD, which must be installed.
    Dns {
        /// Rounds; each measures both, one after the other.
        #[arg(long, default_value_t = 5)]
        runs: usize,
        /// Services in the zone.
        #[arg(long, default_value_t = 1000)]
        services: usize,
        /// Duration of one measurement, in seconds.
        #[arg(long, default_value_t = 4)]
        seconds: u64,
    },
    /// DNS answers per second for cluster names, with and without custom entries or domain rules (Debian: dnsperf).
    DnsEntries {
        /// Rounds; each measures both, one after the other.
        #[arg(long, default_value_t = 5)]
        runs: usize,
        /// Duration of one measurement, in seconds.
        #[arg(long, default_value_t = 3)]
        seconds: u64,
    },
    /// Connections of pods and from the LAN with and without --fast-path: round trips, throughput, new ones.
    FastPath {
        /// Rounds; each measures both, in alternating batches.
        #[arg(long, default_value_t = 5)]
        runs: usize,
    },
    /// HTTP requests through the ingress, nginx and haproxy (Debian: nginx-light haproxy wrk) to one backend,
    /// one worker each.
    Ingress(ingress::Plan),
    /// Time from `lab up` to the first answered request, and memory of idle processes.
    Lab {
        /// Number of rounds.
        #[arg(long, default_value_t = 5)]
        runs: usize,
    },
    /// Pods of a lab: the time until a Deployment answers, and their CPU time and memory at rest.
    LabPods {
        /// Number of rounds for the time.
        #[arg(long, default_value_t = 5)]
        runs: usize,
        /// Nodes of the lab at rest.
        #[arg(long, default_value_t = 20)]
        nodes: u32,
        /// Pods of the lab at rest.
        #[arg(long, default_value_t = 200)]
        pods: u32,
    },
    /// Pod to pod across two nodes, against links made by hand: throughput and round trips, over VXLAN and
    /// direct.
    Overlay {
        /// Rounds; each measures all, one after the other.
        #[arg(long, default_value_t = 5)]
        runs: usize,
        /// Duration of a stream, in seconds.
        #[arg(long, default_value_t = 2.0)]
        seconds: f64,
        /// Round trips per round and path.
        #[arg(long, default_value_t = 20_000)]
        trips: u32,
    },
    /// Connections and throughput through a ClusterIP against directly to the pod, with one Service loaded
    /// and with many.
    Path {
        /// Rounds; each measures all, one after the other.
        #[arg(long, default_value_t = 5)]
        runs: usize,
        /// Connections per round and path. All rounds together must not exhaust one client's ports (28,000).
        #[arg(long, default_value_t = 2000)]
        connections: u32,
        /// Duration of a stream, in seconds.
        #[arg(long, default_value_t = 1.0)]
        seconds: f64,
        /// Number of Services in the "many" case.
        #[arg(long, default_value_t = 100_000)]
        services: u32,
    },
    /// NetworkPolicies: time to apply a change, and the cost per connection.
    Policy {
        /// Number of policies.
        #[arg(long, default_value_t = 10_000)]
        policies: u32,
        /// Number of pods on the node.
        #[arg(long, default_value_t = 5000)]
        pods: u32,
        /// Rounds; each measures with and without policies, one after the other.
        #[arg(long, default_value_t = 5)]
        runs: usize,
        /// Connections per round and path. All rounds together must not exhaust one client's ports (28,000).
        #[arg(long, default_value_t = 2000)]
        connections: u32,
    },
    /// Resident memory of `svcnet server --disable-agent` and `svcnet proxy`, with many Services and with
    /// none.
    Processes {
        /// Number of services.
        #[arg(long, default_value_t = 10_000)]
        services: u32,
        /// Number of rounds.
        #[arg(long, default_value_t = 5)]
        runs: usize,
    },
    /// Restarts of the proxy against its cold start, at one size.
    Restart {
        /// Number of services.
        #[arg(long, default_value_t = 100_000)]
        services: u32,
        /// Rounds; each measures all, one after the other.
        #[arg(long, default_value_t = 5)]
        runs: usize,
    },
    /// HTTPRoutes and Ingresses: their status, their propagation, changes under traffic, and thousands of them.
    Routes(routes::Plan),
    /// The control plane with simulated kubelets, against kube-apiserver with etcd, kube-controller-manager
    /// and kube-scheduler, which must be on the PATH.
    Scale(scale::Plan),
    /// The store: durable creates against etcd puts (Debian: etcd-server), a large list, one change to many
    /// watchers.
    Store {
        /// Number of rounds.
        #[arg(long, default_value_t = 5)]
        runs: usize,
        /// Duration of each rate measurement, in seconds.
        #[arg(long, default_value_t = 5)]
        seconds: u64,
        /// Services in the list.
        #[arg(long, default_value_t = 100_000)]
        services: u32,
        /// Watchers of the change; each needs two file descriptors.
        #[arg(long, default_value_t = 1000)]
        watchers: usize,
    },
    /// Connections per second through a ClusterIP against directly to the pod, in a lab.
    Vip {
        /// Rounds; each measures both, one after the other.
        #[arg(long, default_value_t = 5)]
        runs: usize,
        /// Connections per round and side. All rounds together must not exhaust one client's ports (28,000).
        #[arg(long, default_value_t = 2000)]
        connections: u32,
    },
    /// Pod to pod over WireGuard, against devices made by hand (Debian: wireguard-tools, and wireguard-go for
    /// a kernel without WireGuard).
    Wireguard {
        /// Rounds; each measures both, one after the other.
        #[arg(long, default_value_t = 5)]
        runs: usize,
        /// Duration of a stream, in seconds.
        #[arg(long, default_value_t = 3.0)]
        seconds: f64,
        /// Round trips per round and side.
        #[arg(long, default_value_t = 5000)]
        trips: u32,
    },
}

fn main() -> anyhow::Result<()> {
    svcnet_netlink::memory::configure_allocator();

    match Arguments::parse().benchmark {
        Benchmark::Backends {
            services,
            runs,
            connections,
        } => backends::measure(services, runs, connections),
        Benchmark::Builds(plan) => scale::builds::measure(&plan),
        Benchmark::Cni { runs } => cni::measure(runs),
        Benchmark::Change {
            services,
            runs,
            rate,
            seconds,
            peer_services_max,
            peer_seconds_max,
        } => change::measure(
            &services,
            &change::Plan {
                runs,
                rate,
                seconds,
                peer_max: peer_services_max,
                peer_timeout: Duration::from_secs(peer_seconds_max),
            },
        ),
        Benchmark::Custom(plan) => custom::measure(&plan),
        Benchmark::Dns {
            runs,
            services,
            seconds,
        } => dns::measure(runs, services, seconds),
        Benchmark::Ingress(plan) => ingress::measure(&plan),
        Benchmark::DnsEntries { runs, seconds } => dns_entries::measure(runs, seconds),
        Benchmark::FastPath { runs } => fast_path::measure(runs),
        Benchmark::Lab { runs } => lab::measure(runs),
        Benchmark::LabPods { runs, nodes, pods } => lab_pods::measure(runs, nodes, pods),
        Benchmark::Overlay { runs, seconds, trips } => overlay::measure(runs, seconds, trips),
        Benchmark::Path {
            runs,
            connections,
            seconds,
            services,
        } => path::measure(runs, connections, seconds, services),
        Benchmark::Policy {
            policies,
            pods,
            runs,
            connections,
        } => policy::measure(policies, pods, runs, connections),
        Benchmark::Processes { services, runs } => processes::measure(services, runs),
        Benchmark::Restart { services, runs } => change::measure_restart(services, runs),
        Benchmark::Routes(plan) => routes::measure(&plan),
        Benchmark::Scale(plan) => scale::measure(&plan),
        Benchmark::Store {
            runs,
            seconds,
            services,
            watchers,
        } => store::measure(&store::Plan {
            runs,
            seconds,
            services,
            watchers,
        }),
        Benchmark::Vip { runs, connections } => vip::measure(runs, connections),
        Benchmark::Wireguard { runs, seconds, trips } => wireguard::measure(runs, seconds, trips),
    }
}

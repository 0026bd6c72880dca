//! Random faults under traffic on every path: a planned restart or upgrade drops no request, and a failure
//! affects no connection whose path does not include the failed part. ./README.md describes the run;
//! `upgrade.rs` shares its parts.

mod api;
pub(crate) mod backend;
mod client;
pub(crate) mod cluster;
pub(crate) mod fault;
mod flows;
mod holders;
mod kernel;
mod lived_in;
mod membership;
mod network;
mod path;
mod quorum;
pub(crate) mod release;
pub(crate) mod sandbox;
pub(crate) mod topology;
mod traffic;
pub(crate) mod trial;
pub(crate) mod workload;

use std::time::{Duration, Instant, SystemTime};

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use self::fault::{Fault, Kind};
use self::membership::Change;
use self::release::Release;
use self::topology::{FIRST_SERVER, Host, Role, SPARE, Topology};
use self::trial::{Tolerance, Trial};
use crate::churn::env_count;

/// The faults of `test/run`, each once.
const SHORT_RUN: [Kind; 4] = [
    Kind::Upgrade,
    Kind::Pause,
    Kind::KillEtcd,
    Kind::RestartWithoutOperator,
];
/// These durations are shorter than the default `--restart-grace-period`, and lie on both sides of the
/// Lease's duration.
const PLANNED_SECONDS: [u64; 5] = [0, 0, 0, 3, 10];
/// These durations lie on both sides of the timeouts of heartbeats, Leases, WireGuard's probes and leader
/// election.
const FAILURE_SECONDS: [u64; 5] = [1, 3, 8, 12, 25];

/// The comma-separated words of a variable.
fn env_list(variable: &str) -> Option<Vec<String>> {
    let text = std::env::var(variable).ok().filter(|text| !text.is_empty())?;
    Some(text.split(',').map(str::to_string).collect())
}

fn kinds(is_short: bool) -> Vec<Kind> {
    let Some(names) = env_list("SVCNET_FAULT_KINDS") else {
        return if is_short {
            SHORT_RUN.to_vec()
        } else {
            Kind::ALL.to_vec()
        };
    };
    names.iter().map(|name| parse_kind(name)).collect()
}

fn parse_kind(name: &str) -> Kind {
    let found = Kind::ALL.into_iter().find(|kind| kind.name() == name);
    found.unwrap_or_else(|| {
        panic!(
            "SVCNET_FAULT_KINDS: {name} is not one of {:?}",
            Kind::ALL.map(Kind::name)
        )
    })
}

fn random_fault(kind: Kind, target: Host, random: &mut Xoshiro256PlusPlus) -> Fault {
    let seconds = match kind {
        Kind::Restart | Kind::Upgrade | Kind::RestartWithoutOperator => &PLANNED_SECONDS[..],
        // The agent or the server ends these, not the test.
        Kind::KillWireGuard | Kind::DeleteObject | Kind::Change(Change::Convert | Change::JoinServer) => &[0],
        _ => &FAILURE_SECONDS,
    };
    Fault {
        kind,
        target,
        duration: Duration::from_secs(*seconds.choose(random).unwrap()),
        choice: random.random::<u16>().into(),
    }
}

/// The steps from one server with the embedded store to three with managed etcd.
fn growth(topology: &Topology, random: &mut Xoshiro256PlusPlus) -> Vec<Fault> {
    let steps = [
        (Change::AbortConversion, FIRST_SERVER),
        (Change::InterruptConversion, FIRST_SERVER),
        (Change::Convert, FIRST_SERVER),
        (Change::JoinServer, "control"),
        (Change::JoinServer, "n2"),
    ];
    let mut faults = Vec::new();
    for (change, host) in steps {
        faults.push(random_fault(Kind::Change(change), topology.host(host), random));
    }
    faults
}

/// One fault of each kind that the topology allows, in random order.
fn random_round(kinds: &[Kind], topology: &Topology, random: &mut Xoshiro256PlusPlus) -> Vec<Fault> {
    let mut faults = Vec::new();
    for &kind in kinds {
        if let Some(&target) = kind.targets(topology).choose(random) {
            faults.push(random_fault(kind, target, random));
        }
    }
    faults.shuffle(random);

    // A fourth server leaves at once, so that all other faults find the topology for which they were chosen.
    let mut round = Vec::new();
    for fault in faults {
        round.push(fault);
        if fault.target.name == SPARE {
            let joined = Host {
                role: Role::ControlPlane,
                ..fault.target
            };
            round.push(random_fault(Kind::Change(Change::RemoveServer), joined, random));
        }
    }
    round
}

#[test]
fn slow_random_faults_affect_only_their_own_paths() {
    let minutes = env_count("SVCNET_FAULT_MINUTES", 0) as u64;
    let chosen = env_list("SVCNET_FAULT_TOPOLOGIES");
    let topologies = match &chosen {
        Some(names) => names.iter().map(String::as_str).collect(),
        None if minutes == 0 => vec!["vxlan-etcd"],
        None => Topology::NAMES.to_vec(),
    };

    sandbox::run(&topologies, |topology, logs| {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().subsec_nanos();
        let seed = env_count("SVCNET_FAULT_SEED", now as usize);
        println!(
            "SVCNET_FAULT_TOPOLOGIES={} SVCNET_FAULT_SEED={seed}",
            topology.name
        );
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed as u64);
        let kinds = kinds(minutes == 0);

        let binary = svcnet_e2e::binary();
        let mut trial = Trial::start(topology.clone(), logs, &Release::CURRENT, [&binary, &binary]);
        if topology.has_managed_etcd() {
            for fault in growth(&topology, &mut random) {
                trial.run_fault(&fault, &Tolerance::default());
            }
        }

        let deadline = Instant::now() + Duration::from_secs(60 * minutes);
        'run: loop {
            let faults = random_round(&kinds, &trial.cluster.topology, &mut random);
            assert!(
                !faults.is_empty(),
                "none of {kinds:?} applies to {}",
                topology.name
            );

            for fault in faults {
                trial.run_fault(&fault, &Tolerance::default());
                if minutes > 0 && Instant::now() > deadline {
                    break 'run;
                }
            }

            if minutes == 0 {
                break;
            }
        }

        trial.finish();
    });
}

//! Random histories with late watches, relists, failed and late requests, crashes, failed nodes, undecodable
//! objects, and users who delete attachments. [`World`](super::world::World) checks the invariants.

use super::ATTACHED;
use super::api::RESOURCES;
use super::cluster::Cluster;
use super::world::{DISKS, NODES, SHARED};
use crate::kind::POD;

const SEEDS: u64 = 24;
const STEPS: usize = 1500;

fn take_random_step(cluster: &mut Cluster) {
    let resource = cluster.world().pick(&RESOURCES).unwrap();
    let choice = cluster.world().random(200);
    match choice {
        0..60 => cluster.world().act_randomly(),
        60..90 => _ = cluster.deliver_one(resource),
        90..130 => cluster.deliver(resource),
        130..180 => _ = cluster.step(),
        180..193 => cluster.advance_clock(4),
        193 => cluster.advance_clock(400),
        194..199 => cluster.world().api.relist(resource),
        _ => cluster.restart(),
    }
}

/// Runs until every pause, retry and recheck is over.
fn converge(cluster: &mut Cluster) {
    for _ in 0..3 {
        cluster.run_after(31);
    }
}

fn check_converged(cluster: &Cluster, seed: u64) {
    let world = cluster.world();
    for disk in DISKS {
        let needed = world.needed_on(disk);
        let attached = world.attached_to(disk);
        let case = format!("seed {seed}: {disk} is needed on {needed:?}, and attached to {attached:?}");

        let expected_count = if disk == SHARED {
            needed.len()
        } else {
            needed.len().min(1)
        };
        assert_eq!(attached.len(), expected_count, "{case}");
        assert_eq!(world.published_on(disk), attached, "{case}");
        for node in &attached {
            assert!(needed.contains(node), "{case}");
            assert!(world.mounted_on(disk).contains(node), "{case}");
        }
    }
}

#[test]
fn volumes_are_never_attached_twice_and_converge() {
    let mut attachment_count = 0;
    for seed in 0..SEEDS {
        let mut cluster = Cluster::new(seed);
        cluster.world().is_chaotic = true;
        for _ in 0..STEPS {
            take_random_step(&mut cluster);
        }
        attachment_count += cluster
            .events
            .iter()
            .filter(|event| event.reason == ATTACHED)
            .count();

        cluster.world().is_chaotic = false;
        cluster.world().correct_all();
        for node in NODES {
            cluster.world().power_on(node);
        }
        converge(&mut cluster);
        check_converged(&cluster, seed);

        let requests = cluster.world().request_count;
        cluster.run_after(3600);
        assert_eq!(
            cluster.world().request_count,
            requests,
            "seed {seed}: no fixed point"
        );

        let pods = cluster.world().api.names(POD);
        for pod in pods {
            cluster.world().api.delete(POD, &pod);
        }
        converge(&mut cluster);
        check_converged(&cluster, seed);

        let view = &cluster.controller.view;
        assert!(view.records.is_empty(), "seed {seed}: {:?}", view.records);
        assert_eq!(view.storage.planned_nodes.all_sources().count(), 0, "seed {seed}");
    }

    assert!(
        attachment_count > 10,
        "the faults prevent all progress: {attachment_count} attachments"
    );
}

mod api;
mod cluster;
mod random;
mod world;

use serde_json::json;

use self::api::{ATTACHMENTS, CLAIMS, DRIVERS, VOLUMES};
use self::cluster::Cluster;
use self::world::{DRIVER, Fault, SHARED, World, id};
use crate::kind::{NODE, POD};

const NOWHERE: [&str; 0] = [];
const ATTACHED: &str = "SuccessfulAttachVolume";
const FAILED: &str = "FailedAttachVolume";

/// Returns a cluster in which the pod `old` has mounted the disk `a` on `n1`.
fn mounted() -> Cluster {
    let mut cluster = Cluster::new(0);
    cluster.world().create_pod("old", "n1", "a");
    cluster.run();
    assert_eq!(cluster.world().mounted_on("a"), ["n1"]);
    cluster
}

/// Replaces the pod `old` by `new` on `n2`, without waiting for the kubelet.
fn move_pod(cluster: &Cluster) {
    let mut world = cluster.world();
    world.api.delete(POD, "old");
    world.create_pod("new", "n2", "a");
}

fn attached_to(cluster: &Cluster) -> Vec<&'static str> {
    cluster.world().attached_to("a")
}

fn published_on(cluster: &Cluster) -> Vec<&'static str> {
    cluster.world().published_on("a")
}

/// Creates an attachment of the disk `a` as someone else.
fn create_attachment(cluster: &Cluster, name: &str, node: &str, volume: &str) {
    let spec = json!({
        "attacher": DRIVER,
        "nodeName": node,
        "source": {"persistentVolumeName": volume},
    });
    cluster
        .world()
        .api
        .create(ATTACHMENTS, json!({"metadata": {"name": name}, "spec": spec}));
}

#[test]
fn a_volume_is_published_once_attached_and_follows_its_pod() {
    let mut cluster = Cluster::new(0);
    cluster.world().create_pod("old", "n1", "a");
    cluster.settle();

    let spec = cluster.world().attachment("a", "n1").unwrap()["spec"].clone();
    assert_eq!(
        spec,
        json!({
            "attacher": DRIVER,
            "nodeName": "n1",
            "source": {"persistentVolumeName": "a"},
        })
    );
    assert_eq!(published_on(&cluster), NOWHERE);

    cluster.run();
    let success = "AttachVolume.Attach succeeded for volume \"a\"";
    assert_eq!(cluster.count_events("old", ATTACHED, success), 1);

    move_pod(&cluster);
    cluster.settle();
    assert_eq!(published_on(&cluster), ["n1"], "the kubelet has not unmounted it");
    let obstacle = "Volume is already exclusively attached to one node";
    assert!(cluster.count_events("new", FAILED, obstacle) > 0);

    cluster.run();
    assert_eq!(cluster.world().mounted_on("a"), ["n2"]);
    assert_eq!(published_on(&cluster), ["n2"]);
}

#[test]
fn only_the_access_modes_allow_a_second_node() {
    let mut cluster = mounted();
    for (pod, node, claim) in [
        ("twin", "n2", "alias"),
        ("s1", "n1", SHARED),
        ("s2", "n2", SHARED),
    ] {
        cluster.world().create_pod(pod, node, claim);
    }

    cluster.run();

    assert_eq!(attached_to(&cluster), ["n1"]);
    assert_eq!(cluster.world().mounted_on(SHARED), ["n1", "n2"]);
    let event = "Multi-Attach error for volume \"alias\" Volume is already used by pod(s) old";
    assert!(cluster.count_events("twin", FAILED, event) > 0);
}

#[test]
fn the_driver_and_the_kubelet_decide_whether_to_attach() {
    let mut cluster = Cluster::new(0);
    let driver = json!({"metadata": {"name": DRIVER}, "spec": {"attachRequired": false}});
    cluster.world().api.create(DRIVERS, driver);
    cluster.world().create_pod("old", "n1", "a");
    cluster.run();
    assert_eq!(cluster.world().request_count, 0);

    cluster
        .world()
        .api
        .patch(NODE, "n2", &json!({"metadata": {"annotations": null}}));
    cluster.world().create_pod("unmanaged", "n2", "b");
    cluster.world().api.delete(DRIVERS, DRIVER);
    cluster.run();
    assert_eq!(attached_to(&cluster), ["n1"]);
    assert_eq!(cluster.world().attached_to("b"), NOWHERE);
}

#[test]
fn a_terminated_pod_needs_no_volume() {
    let waiting = json!([{"name": "c", "state": {"waiting": {}}}]);
    let running = json!([{"name": "c", "state": {"running": {}}}]);
    let deleted = json!({"deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": ["kubelet"]});
    for (patch, expected) in [
        (json!({"status": {"phase": "Failed"}}), 0),
        (
            json!({"metadata": deleted, "status": {"containerStatuses": waiting}}),
            0,
        ),
        (
            json!({"metadata": deleted, "status": {"containerStatuses": running}}),
            1,
        ),
    ] {
        let mut cluster = mounted();
        cluster.world().power_off("n1");
        cluster.world().taint_out_of_service("n1");
        cluster.world().api.patch(POD, "old", &patch);
        cluster.run();
        assert_eq!(attached_to(&cluster).len(), expected, "{patch}");
    }
}

#[test]
fn a_volume_leaves_a_failed_or_deleted_node_after_six_minutes() {
    for is_deleted in [false, true] {
        let mut cluster = mounted();
        cluster.world().power_off("n1");
        if is_deleted {
            cluster.world().api.delete(NODE, "n1");
        }
        cluster.run_after(3600);

        move_pod(&cluster);
        cluster.run();
        cluster.run_after(359);
        assert_eq!(attached_to(&cluster), ["n1"]);

        cluster.run_after(1);
        assert_eq!(cluster.world().mounted_on("a"), ["n2"]);
    }
}

#[test]
fn a_clock_step_neither_hastens_nor_delays_a_forced_detach() {
    for hours in [24, -24] {
        let mut cluster = mounted();
        cluster.world().power_off("n1");
        move_pod(&cluster);
        cluster.run();

        cluster.step_clock(hours);
        cluster.run_after(359);
        assert_eq!(attached_to(&cluster), ["n1"]);

        cluster.run_after(1);
        assert_eq!(cluster.world().mounted_on("a"), ["n2"]);
    }
}

#[test]
fn a_clock_that_is_set_back_does_not_prolong_the_pause_of_a_new_leader() {
    let mut cluster = Cluster::new(0);
    cluster.restart();
    cluster.settle();
    cluster.world().create_pod("new", "n2", "a");
    cluster.settle();
    assert!(attached_to(&cluster).is_empty());

    cluster.step_clock(-24);
    cluster.run_after(15);
    assert_eq!(attached_to(&cluster), ["n2"]);
}

#[test]
fn a_volume_leaves_a_node_that_is_out_of_service_at_once() {
    let mut cluster = mounted();
    cluster.world().power_off("n1");
    move_pod(&cluster);
    cluster.run();

    cluster.world().taint_out_of_service("n1");
    cluster.run();
    assert_eq!(cluster.world().mounted_on("a"), ["n2"]);
}

#[test]
fn a_healthy_node_keeps_a_mounted_volume_even_if_the_watch_says_otherwise() {
    let mut cluster = mounted();
    move_pod(&cluster);
    cluster.settle();
    cluster.advance_clock(3600);
    cluster.settle();

    let status = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
    cluster.world().api.patch(NODE, "n1", &status);
    cluster.deliver(NODE);
    cluster.world().power_on("n1");
    cluster.settle_with(&[]);

    assert_eq!(published_on(&cluster), ["n1"]);
}

#[test]
fn a_node_that_is_deleted_after_unmounting_is_not_waited_for() {
    let mut cluster = mounted();
    move_pod(&cluster);
    cluster.world().run_all();
    cluster.world().run_all();
    cluster.world().power_off("n1");
    cluster.world().api.delete(NODE, "n1");

    cluster.run();
    assert_eq!(cluster.world().mounted_on("a"), ["n2"]);
}

fn mount_again(world: &mut World) {
    world.create_pod("quick", "n1", "a");
    for _ in 0..3 {
        world.run_kubelet("n1", "a");
    }
}

#[test]
fn a_kubelet_that_mounts_during_the_detach_keeps_the_volume() {
    let mut cluster = mounted();
    cluster.world().api.delete(POD, "old");
    cluster.world().run_all();
    cluster.world().run_all();

    cluster.world().before_write = Some(mount_again);
    cluster.settle();

    assert_eq!(cluster.world().mounted_on("a"), ["n1"]);
    assert_eq!(published_on(&cluster), ["n1"]);
}

#[test]
fn an_attachment_that_is_lost_is_unpublished_and_restored() {
    let name = id("a").attachment_name("n1");
    let deleted = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
    for patch in [deleted, json!({"status": {"attached": false}})] {
        let mut cluster = mounted();
        cluster.world().create_pod("rival", "n2", "a");
        cluster.world().api.patch(ATTACHMENTS, &name, &patch);
        cluster.settle();
        assert_eq!(published_on(&cluster), NOWHERE, "{patch}");

        cluster.run();
        assert_eq!(published_on(&cluster), ["n1"], "{patch}");
    }
}

#[test]
fn a_node_that_registers_again_gets_its_status_back() {
    let mut cluster = mounted();
    cluster.world().api.delete(NODE, "n1");
    cluster.world().power_on("n1");
    cluster.run();
    assert_eq!(published_on(&cluster), ["n1"]);
}

#[test]
fn pods_learn_why_their_volume_is_not_attached() {
    let mut cluster = Cluster::new(0);
    cluster.world().next_fault = Some(Fault::Refused);
    cluster.world().create_pod("old", "n1", "a");
    cluster.settle();
    let prefix = "AttachVolume.Attach failed for volume \"a\" :";
    assert_eq!(
        cluster.count_events("old", FAILED, &format!("{prefix} Forbidden")),
        1
    );

    for seconds in [1, 120] {
        cluster.advance_clock(seconds);
        cluster.settle();
    }

    assert_eq!(
        cluster.count_events(
            "old",
            FAILED,
            &format!("{prefix} timed out waiting for external-attacher")
        ),
        1
    );

    let status = json!({"status": {"attachError": {"message": "no such disk"}}});
    cluster
        .world()
        .api
        .patch(ATTACHMENTS, &id("a").attachment_name("n1"), &status);
    cluster.settle();
    assert_eq!(
        cluster.count_events("old", FAILED, &format!("{prefix} no such disk")),
        1
    );
}

#[test]
fn a_creation_holds_the_volume_whatever_its_outcome_and_the_watch() {
    for fault in [
        None,
        Some(Fault::RequestLost),
        Some(Fault::ResponseLost),
        Some(Fault::Late(14)),
    ] {
        for has_new_leader in [false, true] {
            let mut cluster = Cluster::new(0);
            cluster.world().next_fault = fault;
            cluster.world().create_pod("old", "n1", "a");
            cluster.settle_with(&[POD]);

            move_pod(&cluster);
            if has_new_leader {
                cluster.restart();
                cluster.settle();
            }

            for _ in 0..40 {
                cluster.advance_clock(1);
                cluster.settle_with(&[POD]);
            }

            cluster.run_after(60);
            assert_eq!(
                cluster.world().mounted_on("a"),
                ["n2"],
                "{fault:?} {has_new_leader}"
            );
        }
    }
}

#[test]
fn of_two_attachments_only_one_is_published() {
    let mut cluster = mounted();
    create_attachment(&cluster, &id("a").attachment_name("n2"), "n2", "a");
    cluster.world().create_pod("rival", "n2", "a");
    cluster.run();
    assert_eq!(published_on(&cluster), ["n1"]);
}

#[test]
fn attachments_of_others_stay_unless_a_new_leader_finds_them_dangling() {
    let mut cluster = Cluster::new(0);
    create_attachment(&cluster, "va-e2e", "n1", "missing");
    create_attachment(&cluster, "manual", "n1", "b");
    create_attachment(&cluster, &id("a").attachment_name("n1"), "n1", "a");
    cluster.world().create_pod("blocked", "n2", "b");
    cluster.run_after(3600);
    assert_eq!(cluster.world().request_count, 0);
    assert!(cluster.count_events("blocked", FAILED, "Multi-Attach error") > 0);

    cluster.restart();
    cluster.settle();
    cluster.run_after(15);
    assert_eq!(cluster.world().api.names(ATTACHMENTS), ["manual", "va-e2e"]);
}

#[test]
fn an_attachment_holds_its_disk_after_its_volume_was_deleted() {
    let mut cluster = Cluster::new(0);
    create_attachment(&cluster, &id("a").attachment_name("n1"), "n1", "deleted");
    cluster.world().create_pod("new", "n2", "a");
    cluster.run();
    assert_eq!(attached_to(&cluster), ["n1"]);
}

#[test]
fn an_undecodable_object_causes_neither_a_detach_nor_a_second_attach() {
    let attachment = id("a").attachment_name("n1");
    for (resource, name, is_pod_deleted) in [
        (POD, "old", false),
        (CLAIMS, "a", false),
        (VOLUMES, "a", false),
        (DRIVERS, DRIVER, true),
        (NODE, "n1", true),
        (ATTACHMENTS, attachment.as_str(), true),
    ] {
        let mut cluster = mounted();
        cluster
            .world()
            .api
            .create(DRIVERS, json!({"metadata": {"name": DRIVER}}));

        cluster.world().power_off("n1");
        cluster.world().taint_out_of_service("n1");
        cluster.world().create_pod("twin", "n2", "alias");
        cluster.world().api.set_undecodable(resource, name, true);
        if is_pod_deleted {
            cluster.world().api.delete(POD, "old");
        }

        cluster.restart();
        for _ in 0..3 {
            cluster.run_after(3600);
        }
        assert_eq!(attached_to(&cluster), ["n1"], "{}", resource.kind);
        assert_eq!(published_on(&cluster), ["n1"], "{}", resource.kind);

        cluster.world().api.delete(POD, "old");
        cluster.world().correct_all();
        cluster.run();
        assert_eq!(cluster.world().mounted_on("a"), ["n2"], "{}", resource.kind);
    }
}

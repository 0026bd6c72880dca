//! Backups, snapshots and restores on a host whose disks are unmounted or lost.

use svcnet_e2e::Machine;

use crate::hosts::backup::{assert_fails, empty_machine, start, wait_for_status};
use crate::hosts::host::Host;
use crate::hosts::{SERVER, connect};

const DATA: &str = "/mnt/data/svcnet";
const VOLUME: &str = "/mnt/ssd/volumes/pvc-0_default_db";
const RESTORE: &str = "svcnet restore $OUTSIDE/backup";

fn mount(machine: &mut Machine, disk: &str) {
    machine.run(&format!(
        "mkdir -p $OUTSIDE/{disk} /mnt/{disk} && mount --bind $OUTSIDE/{disk} /mnt/{disk}"
    ));
}

fn stop(machine: &mut Machine) {
    machine.run("kill $! && wait $!");
}

#[test]
fn backups_and_restores_notice_missing_disks_and_keep_surviving_ones() {
    let root = tempfile::tempdir().unwrap();
    let host = Host::new("d1", root.path());
    let peer = Host::new("d2", root.path());
    connect(&host, &peer);

    let mut old = empty_machine(&host, "box", root.path());
    old.run("mount -t tmpfs tmpfs /mnt");
    for disk in ["data", "ssd", "nas"] {
        mount(&mut old, disk);
    }
    old.run(&format!(
        r#"mkdir -p {DATA} {VOLUME} && echo monday >{VOLUME}/orders && echo our-own-secret >/var/lib/token &&
        echo '{{"volumes": ["{VOLUME}"]}}' >{DATA}/volumes.json &&
        svcnet config set server --node-ip {} --token-file /var/lib/token --data-dir {DATA} \
          --disable ingress --restart-grace-period 0s --snapshot-schedule '@every 2s' \
          --snapshot-dir /mnt/nas/svcnet"#,
        SERVER[0]
    ));
    start(&mut old);
    old.run("kubectl create secret generic db --from-literal word=sesame");

    snapshots_wait_for_their_disk(&mut old);
    incomplete_backups_fail(&mut old);
    old.run("svcnet backup $OUTSIDE/backup --volumes && kubectl create configmap newer");
    stop(&mut old);

    a_lost_volume_disk_is_restored(&mut old);
    old.run(&format!(
        "echo tuesday >{VOLUME}/orders && echo photo >/mnt/ssd/volumes/photo"
    ));
    drop(old);

    let mut new = empty_machine(&host, "box", root.path());
    new.run("mount -t tmpfs tmpfs /mnt");
    a_lost_system_disk_is_restored(&mut new);
    a_lost_data_disk_is_restored(&mut new);
    assert_eq!(
        new.run(&format!("cat {VOLUME}/orders /mnt/ssd/volumes/photo")),
        "tuesday\nphoto"
    );
    stop(&mut new);
    drop(new);

    let mut replacement = empty_machine(&host, "spare", root.path());
    replacement.run("mount -t tmpfs tmpfs /mnt");
    a_node_with_another_data_directory_gets_only_the_volumes(&mut replacement);
}

fn snapshots_wait_for_their_disk(machine: &mut Machine) {
    machine.until("ls /mnt/nas/svcnet", "scheduled-box-");
    machine.run("umount -l /mnt/nas");
    wait_for_status(
        machine,
        "[SnapshotFailed] box: the scheduled snapshot failed: /mnt/nas/svcnet is missing",
    );
    assert_fails(
        machine,
        "svcnet backup /mnt/nas/backup",
        "is not mounted at /mnt/nas",
    );
    assert_eq!(machine.run("ls -A /mnt/nas"), "");

    machine.run("rm $OUTSIDE/nas/svcnet/*.snapshot");
    mount(machine, "nas");
    machine.until("ls /mnt/nas/svcnet", "scheduled-box-");
}

fn incomplete_backups_fail(machine: &mut Machine) {
    let backup = "svcnet backup $OUTSIDE/backup --volumes";
    for (path, words) in [
        (VOLUME, "pvc-0_default_db"),
        ("/var/lib/token", "the settings name /var/lib/token"),
        (&format!("{DATA}/encryption.key"), "is encrypted with a key"),
        (&format!("{DATA}/pki/ca.key"), "ca.key"),
        (&format!("{DATA}/pki"), "ca.crt"),
    ] {
        machine.run(&format!("mv {path} /run/away"));
        assert_fails(machine, backup, words);
        machine.run(&format!("mv -T /run/away {path}"));
    }

    machine.run("umount -l /mnt/ssd");
    assert_fails(machine, backup, "/mnt/ssd/volumes");
    let plan = machine.run("svcnet backup /run/partial && svcnet restore /run/partial --root /run/check");
    assert!(plan.contains(&format!("{VOLUME:?} is not restored")), "{plan}");
    mount(machine, "ssd");
}

fn a_lost_volume_disk_is_restored(machine: &mut Machine) {
    let restore = format!("{RESTORE} --only-volumes");
    machine.run("umount /mnt/ssd && rm -r $OUTSIDE/ssd");
    for (flags, suggested) in [
        ("--only-volumes", "backup --only-volumes --allow-missing-disks`"),
        ("--keep-data", "backup --keep-data --allow-missing-disks`"),
        (
            "--keep-data --dry-run",
            "backup --keep-data --dry-run --allow-missing-disks`",
        ),
    ] {
        assert_fails(machine, &format!("{RESTORE} {flags}"), suggested);
    }
    assert_fails(machine, RESTORE, "--only-volumes");
    assert_fails(machine, &restore, "belongs on the disk at /mnt/ssd");

    mount(machine, "ssd");
    machine.run(&restore);
    assert_eq!(machine.run(&format!("cat {VOLUME}/orders")), "monday");
    machine.run("svcnet backup /run/complete --volumes");
}

fn a_lost_system_disk_is_restored(machine: &mut Machine) {
    machine.run(&format!("{RESTORE} --allow-missing-disks --dry-run"));
    for disk in ["data", "ssd"] {
        assert_fails(machine, RESTORE, &format!("belongs on the disk at /mnt/{disk}"));
        machine.run(&format!("test ! -e /mnt/{disk} && test ! -e /etc/svcnet"));
        mount(machine, disk);
    }

    machine.run(&format!("{RESTORE} && {RESTORE} --keep-data"));
    start(machine);
    machine.run("kubectl get configmap newer");
    stop(machine);
}

fn a_lost_data_disk_is_restored(machine: &mut Machine) {
    machine.run("umount /mnt/data && rm -r $OUTSIDE/data");
    mount(machine, "data");
    assert_fails(machine, &format!("{RESTORE} --keep-data"), "omit --keep-data");
    machine.run(RESTORE);
    start(machine);
    machine.run("kubectl get secret db");

    // As after an upgrade, there is no record of the snapshot directory.
    wait_for_status(machine, "svcnet start-empty /mnt/nas/svcnet");
    machine.run("test ! -e /mnt/nas && svcnet start-empty /mnt/nas/svcnet");
    machine.until("ls /mnt/nas/svcnet", "scheduled-box-");
}

fn a_node_with_another_data_directory_gets_only_the_volumes(machine: &mut Machine) {
    machine.run(&format!(
        "svcnet config set server --node-ip {} --disable ingress --restart-grace-period 0s",
        SERVER[0]
    ));
    start(machine);
    stop(machine);

    let restore = format!("{RESTORE} --allow-missing-disks");
    assert_fails(machine, &restore, "/var/lib/svcnet has the data of a cluster");
    machine.run(&format!("{restore} --only-volumes"));
    assert_eq!(machine.run(&format!("cat {VOLUME}/orders")), "monday");
    machine.run(&format!(
        "test -e /mnt/ssd/volumes/.svcnet-id && test ! -e {DATA} && ! grep {DATA} /etc/svcnet/config.yaml"
    ));
}

//! Scheduled snapshots.

use crate::hosts::backup::{assert_fails, start_server, wait_for_status};
use crate::hosts::connect;
use crate::hosts::host::Host;

#[test]
fn snapshots_are_rotated_and_a_full_disk_loses_none() {
    let root = tempfile::tempdir().unwrap();
    let host = Host::new("sn1", root.path());
    let neighbour = Host::new("sn2", root.path());
    connect(&host, &neighbour);
    let mut machine = start_server(&host, root.path());

    let first = machine.until("ls /run/snapshots | head -n 1", "scheduled-old-");
    machine.until(
        &format!("test ! -e /run/snapshots/{first} && echo $(ls /run/snapshots | wc -l) files"),
        "2 files",
    );

    let metrics = "curl -s --noproxy '*' 127.0.0.1:10249/metrics";
    machine.run(&format!(
        "{metrics} | grep '^svcnet_snapshot_last_success_timestamp_seconds [1-9]'"
    ));

    machine.run("mount -o remount,size=16m /run/snapshots");
    wait_for_status(
        &mut machine,
        "[SnapshotFailed] old: the scheduled snapshot failed: the disk of /run/snapshots is full",
    );
    assert_fails(&mut machine, "svcnet backup /run/snapshots/backup", "is full");
    assert_eq!(machine.run("ls -A -I .svcnet-id /run/snapshots | wc -l"), "2");
}

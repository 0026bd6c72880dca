//! The backups of a release, and its server with a managed etcd and a volume.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_e2e::{CommandOutput, Machine, svcnet};

use super::{
    api, assert_contains, assert_tokens_work, compare, extensions, objects, path_of, releases, unpack,
};
use crate::servers::lone_host::{boot, start_server};

fn releases_with(name: &str) -> Vec<PathBuf> {
    let mut found = releases();
    found.retain(|release| release.join(name).exists());
    assert!(!found.is_empty());
    found
}

/// Restores a node's backup below `root`, compares `entries` with its recorded data directory, and returns
/// the directory of the node.
fn restore(release: &Path, node: &str, root: &Path, entries: &[&str]) -> PathBuf {
    let backup = release.join(format!("backup-{node}"));
    svcnet(&[
        "restore",
        backup.to_str().unwrap(),
        "--root",
        root.to_str().unwrap(),
    ])
    .text();
    let restored = root.join("run/svcnet/labs/sample/nodes").join(node);
    assert!(restored.join("etc/config.yaml").is_file());

    let recorded = unpack(&release.join(format!("data-{node}.tar.gz")), &root.join(node));
    for entry in entries {
        let mut diff = Command::new("diff");
        diff.arg("-r")
            .arg(recorded.join(entry))
            .arg(restored.join("data").join(entry));
        let output = CommandOutput::from(diff.output().unwrap());
        assert!(output.ok, "{output:?}");
    }
    restored
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backups_of_each_release_are_restored_whole() {
    for release in releases_with("backup-n1") {
        let root = tempfile::tempdir().unwrap();
        restore(&release, "n2", root.path(), &["agent", "wireguard"]);
        let entries = [
            "agent",
            "wireguard",
            "pki/ca.key",
            "token",
            "manifests/hours.yaml",
        ];
        let dir = restore(&release, "n1", root.path(), &entries);

        let mut server = api(&dir);
        let client = server.start().await;
        compare(&client, &objects(&release)).await;
        extensions::assert_kept(&client, &release).await;
        assert_tokens_work(&server, &release);
    }
}

/// Runs a script that puts the recorded server, `$SAMPLE`, on an empty host. Then starts and checks it.
fn assert_host_opens(script: &str) {
    for release in releases_with("host") {
        let sample = release.join("host");
        let mut host = boot();
        host.run(&format!("SAMPLE='{}' && {script}", sample.display()));
        start_server(&mut host, "");

        // The CA is still that of the release.
        host.run("tar -xzf \"$SAMPLE/files.tar.gz\" -O etc/svcnet/kubeconfig.yaml >old.yaml");
        host.run("grep \"$(grep certificate-authority-data old.yaml)\" /etc/svcnet/kubeconfig.yaml");
        host.run("export KUBECONFIG=/etc/svcnet/kubeconfig.yaml && kubectl create configmap new");
        assert_objects_are_served(&mut host, &sample);
        host.until("svcnet etcd members", "leader");

        // This compares contents, owners, modes, times and links.
        host.run("tar --compare -zf \"$SAMPLE/files.tar.gz\" -C / var/lib/svcnet-volumes/pvc-0_shop_data");
        host.run("svcnet backup --volumes next.backup");
        let plan = host.run("mkdir empty && svcnet restore next.backup --root empty --dry-run");
        assert!(plan.contains("pvc-0_shop_data"), "{plan}");
    }
}

fn assert_objects_are_served(host: &mut Machine, sample: &Path) {
    for mut object in objects(sample) {
        let path = path_of(&object);
        let actual: Value = serde_json::from_str(&host.run(&format!("kubectl get --raw {path}"))).unwrap();

        // etcd assigns new revisions to restored objects.
        object["metadata"]["resourceVersion"] = actual["metadata"].text("resourceVersion").into();
        assert_contains(&actual, &object, &path);
    }
}

#[test]
fn the_managed_etcd_and_the_volumes_of_each_release_are_opened_whole() {
    assert_host_opens("tar -xzf \"$SAMPLE/files.tar.gz\" -C /");
}

#[test]
fn a_backup_of_each_release_with_managed_etcd_and_volumes_is_restored_whole() {
    assert_host_opens("svcnet restore \"$SAMPLE/backup\"");
}

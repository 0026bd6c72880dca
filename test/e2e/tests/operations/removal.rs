//! What `svcnet cleanup --data` and `svcnet uninstall` keep on a host with two clusters and the user's files.

use svcnet_e2e::{Lab, Machine};

use crate::operations::install::host;

const VOLUMES: &str = "/var/lib/svcnet-volumes";
const USER_FILES: &str =
    "/opt/disk/photos/a /etc/svcnet/notes /etc/svcnet/mounted/a /var/lib/svcnet/manifests/a.txt";

fn add_claim(host: &mut Machine, name: &str) {
    host.run(&format!(
        "kubectl apply -f - <<'EOF'
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: {name}}}
spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  nodeName: box
  volumes: [{{name: data, persistentVolumeClaim: {{claimName: {name}}}}}]
  containers: [{{name: main, image: busybox}}]
EOF"
    ));
    host.until(
        &format!("kubectl get pvc {name} && ls -d {VOLUMES}/*_{name}"),
        "Bound",
    );
}

fn retain(host: &mut Machine, claim: &str) {
    let patch = r#"{"spec": {"persistentVolumeReclaimPolicy": "Retain"}}"#;
    host.run(&format!(
        "kubectl patch pv $(kubectl get pvc {claim} -o 'jsonpath={{.spec.volumeName}}') -p '{patch}'"
    ));
}

#[test]
fn a_removal_keeps_other_clusters_retained_volumes_and_files_of_users() {
    let lab = Lab::up(&[]);
    let mut host = host(&lab);
    host.run(&format!(
        "mkdir -p /opt/disk {VOLUMES} /etc/svcnet/mounted && mount --bind /opt/disk {VOLUMES} &&
        mount -t tmpfs tmpfs /etc/svcnet/mounted && ./install.sh server --node-ip 172.30.0.100 &&
        for file in {USER_FILES}; do install -D /dev/null $file; done"
    ));
    host.run("export KUBECONFIG=/etc/svcnet/kubeconfig.yaml");
    add_claim(&mut host, "kept");
    add_claim(&mut host, "scratch");

    let (succeeded, output) = host.try_run("echo n | script -qec 'svcnet uninstall' /dev/null");
    assert!(
        !succeeded && output.contains("_scratch") && output.contains("[y/N]"),
        "{output}"
    );
    host.run("systemctl is-active svcnet-server && svcnet stop");

    remove_a_trial(&mut host);

    let (succeeded, output) = host.try_run(&format!("umount {VOLUMES} && svcnet uninstall"));
    assert!(!succeeded && output.contains("is not mounted"), "{output}");
    host.run(&format!(
        "mount --bind /opt/disk {VOLUMES} && svcnet install server"
    ));

    retain(&mut host, "kept");
    let output = host.run("echo y | script -qec 'svcnet uninstall' /dev/null");
    assert!(
        output.contains("_kept: a volume with the policy Retain"),
        "{output}"
    );
    host.run(&format!(
        "ls -d {USER_FILES} /opt/disk/*_kept /opt/disk/*_result && ! ls -d /opt/disk/*_scratch"
    ));
    assert_eq!(host.run("ls -A /etc/svcnet"), "mounted\nnotes");
    assert_eq!(host.run("ls -A /var/lib/svcnet"), "manifests");
}

/// The trial shares the directory of volumes with the real cluster, and its kubeconfig with a third one.
fn remove_a_trial(host: &mut Machine) {
    let checksums = "find /etc/svcnet /var/lib/svcnet -type f ! -name footprint.json | sort | xargs cksum";
    let before = host.run(checksums);

    host.run(
        "export KUBECONFIG=/opt/kubeconfig
        kubectl config set-cluster office --server https://127.0.0.1:1 &&
        kubectl config set-credentials office --token only-copy &&
        kubectl config set-context office --cluster office --user office",
    );
    host.run(
        "svcnet server --config /dev/null --node-ip 172.30.0.100 --data-dir /opt/trial \
           --kubeconfig-out $KUBECONFIG >/run/trial.log 2>&1 & trial=$!",
    );
    host.until("svcnet wait --timeout 60s", "");
    add_claim(host, "result");
    add_claim(host, "draft");

    host.run(
        "kubectl config use-context office && mkdir -p /opt/trial/manifests &&
        kubectl --context svcnet create configmap a --dry-run=client -o yaml >/opt/trial/manifests/a.yaml",
    );
    host.until("kubectl --context svcnet get configmap a", "");
    host.run(
        "svcnet backup /run/trial.backup --config /dev/null --data-dir /opt/trial \
           --kubeconfig-out $KUBECONFIG",
    );
    host.run("kubectl config use-context svcnet");

    retain(host, "result");
    host.run(
        "kill -9 $trial; wait $trial
        script -qec 'svcnet cleanup --data --yes --data-dir /opt/trial' /dev/null",
    );

    assert_eq!(host.run(checksums), before);
    assert_eq!(host.run("ls -A /opt/trial"), "manifests");
    host.run("ls -d /opt/disk/*_kept /opt/disk/*_scratch /opt/disk/*_result && ! ls -d /opt/disk/*_draft");
    host.run("grep -q only-copy $KUBECONFIG && ! grep svcnet $KUBECONFIG");
    host.run("export KUBECONFIG=/etc/svcnet/kubeconfig.yaml");
}

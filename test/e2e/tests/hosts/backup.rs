//! A server with a manifests folder and scheduled snapshots is backed up, lost, and restored on a bare host.

use std::path::Path;

use svcnet_e2e::{Machine, binary};

use crate::hosts::host::Host;
use crate::hosts::{AGENT, SERVER, connect};

pub(super) const MANIFESTS: &str = "/var/lib/svcnet/manifests";

/// The file sorts before that of its Namespace and its definition. It includes the volume, because none is
/// provisioned on a node without a kubelet.
const APPLICATION: &str = r#"
{apiVersion: example.com/v1, kind: Widget, metadata: {name: first, namespace: shop}}
---
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: robot, namespace: shop}}
- {apiVersion: v1, kind: Secret, metadata: {name: password, namespace: shop}, stringData: {word: sesame}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: shop}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: PersistentVolume
metadata:
  name: pvc-0
  annotations:
    pv.kubernetes.io/provisioned-by: svcnet.io/local-path
    volume.kubernetes.io/selected-node: old
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  claimRef: {namespace: shop, name: data}
  hostPath: {path: /var/lib/svcnet-volumes/pvc-0_shop_data}
  storageClassName: local-path
"#;

const PREREQUISITES: &str = r#"
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
"#;

/// A host without any file of svcnet. `$OUTSIDE` outlasts it.
pub(crate) fn empty_machine(host: &Host, name: &str, outside: &Path) -> Machine {
    let mut machine = Machine::in_namespace(&host.ns);
    machine.run(&format!(
        "mount -t tmpfs tmpfs /var/lib && rm -rf /etc/svcnet && hostname {name} &&
        unset SVCNET_CONFIG && mkdir /run/bin && ln -s {} /run/bin/svcnet &&
        export PATH=/run/bin:$PATH HOME=/run KUBECONFIG=/etc/svcnet/kubeconfig.yaml OUTSIDE={}",
        binary().display(),
        outside.display()
    ));
    machine
}

pub(crate) fn start(machine: &mut Machine) {
    machine.run("svcnet server >>$OUTSIDE/server.log 2>&1 &");
    machine.until("kubectl get namespace default", "Active");
}

/// Starts the server `old`, with two manifests and a snapshot every second.
pub(super) fn start_server(host: &Host, outside: &Path) -> Machine {
    let mut old = empty_machine(host, "old", outside);
    old.run(&format!(
        "mkdir -p {MANIFESTS}/sub /run/snapshots /var/lib/keys && mount -t tmpfs tmpfs /run/snapshots &&
        echo our-own-secret >/var/lib/keys/token &&
        svcnet config set server --node-ip {} --token-file /var/lib/keys/token --disable ingress \
          --snapshot-schedule '@every 1s' --snapshot-retention 2 --snapshot-dir /run/snapshots",
        SERVER[0]
    ));
    write_manifest(&mut old, "app.yaml", APPLICATION);
    write_manifest(&mut old, "sub/base.yml", PREREQUISITES);
    start(&mut old);
    old.until("kubectl -n shop get widget first -o name", "first");
    old
}

pub(super) fn write_manifest(machine: &mut Machine, file: &str, text: &str) {
    machine.run(&format!("cat >{MANIFESTS}/{file} <<'END'\n{}\nEND", text.trim()));
}

pub(crate) fn wait_for_status(machine: &mut Machine, words: &str) -> String {
    machine.until("svcnet status || true", words)
}

#[track_caller]
pub(crate) fn assert_fails(machine: &mut Machine, script: &str, words: &str) {
    let (ok, text) = machine.try_run(script);
    assert!(!ok && text.contains(words), "{script}\n{text}");
}

#[test]
fn a_lost_server_is_restored_from_one_file() {
    let root = tempfile::tempdir().unwrap();
    let first = Host::new("b1", root.path());
    let mut second = Host::new("b2", root.path());
    connect(&first, &second);

    let mut old = start_server(&first, root.path());
    old.run("svcnet token create --role join --node b2 2>/dev/null >$OUTSIDE/join");
    let server = format!("https://{}:6443", SERVER[0]);
    let token = root.path().join("join");
    let flags = [
        "--server",
        &server,
        "--token-file",
        token.to_str().unwrap(),
        "--disable",
        "ingress",
    ];
    second.start_node("agent", &AGENT[..1], &flags);

    wait_for_status(&mut old, "Manifests on old: 2 of 2");
    old.until("ls /run/snapshots", "scheduled-old-");
    let volume = back_up(&mut old);
    drop(old);

    let mut new = empty_machine(&first, "new", root.path());
    bad_restores_change_nothing(&mut new);
    new.run("svcnet restore $OUTSIDE/backup && svcnet restore $OUTSIDE/backup");
    start(&mut new);
    wait_for_status(&mut new, "svcnet start-empty /run/snapshots");
    new.run("test ! -e /run/snapshots && svcnet start-empty /run/snapshots");
    new.until("ls /run/snapshots", "scheduled-old-");
    the_cluster_is_the_same(&mut new, &volume);
}

/// Returns the directory of the volume.
fn back_up(machine: &mut Machine) -> String {
    let volume = machine.until(
        "kubectl get pv -o jsonpath='{.items[0].spec.hostPath.path}'",
        "pvc-",
    );
    wait_for_status(machine, "[ClaimDirectoryMissing]");
    machine.run(&format!(
        "mkdir -p {volume} && echo order >{volume}/orders && chown 999:998 {volume}/orders &&
        kubectl -n shop create token robot >$OUTSIDE/robot && cp $KUBECONFIG $OUTSIDE/kubeconfig"
    ));
    machine.until("kubectl get node b2", " Ready");

    machine.run("svcnet backup $OUTSIDE/backup --volumes");
    assert_fails(machine, "svcnet backup $OUTSIDE/backup", "already exists");
    assert_fails(
        machine,
        "svcnet restore $OUTSIDE/backup",
        "is running: run `svcnet stop`",
    );
    machine.run("mkdir -p $OUTSIDE/b2/data/images && touch $OUTSIDE/b2/data/images/app.tar");
    let agent_backup = machine.run("svcnet backup $OUTSIDE/of-agent --data-dir $OUTSIDE/b2/data");
    assert!(agent_backup.contains("of the agent b2"), "{agent_backup}");
    assert!(
        agent_backup.contains("image archives NOT included: 1"),
        "{agent_backup}"
    );
    machine.run("rm $OUTSIDE/b2/data/images/app.tar");
    volume
}

#[test]
fn settings_are_not_written_over_a_device() {
    let root = tempfile::tempdir().unwrap();
    let host = Host::new("b3", root.path());
    let mut machine = empty_machine(&host, "box", root.path());
    let set = "mknod /run/null c 1 3 && svcnet config set server --config /run/null --disable dns";
    assert_fails(&mut machine, set, "is not a regular file");
    machine.run("test -c /run/null");
}

fn bad_restores_change_nothing(machine: &mut Machine) {
    assert_fails(
        machine,
        "head -c -1 $OUTSIDE/backup >/run/cut && svcnet restore /run/cut",
        "it is truncated",
    );
    assert_fails(
        machine,
        "svcnet restore $OUTSIDE/of-agent --role server",
        "of the role agent",
    );

    machine.run("mount -o remount,size=16m /var/lib");
    assert_fails(machine, "svcnet restore $OUTSIDE/backup", "is full");
    machine.run("mount -o remount,size=1g /var/lib && svcnet restore $OUTSIDE/backup --dry-run");
    assert_eq!(machine.run("test ! -e /etc/svcnet && ls -A /var/lib"), "");
}

fn the_cluster_is_the_same(machine: &mut Machine, volume: &str) {
    let kubectl = "kubectl --kubeconfig $OUTSIDE/kubeconfig -n shop";
    let password = machine.run(&format!(
        "{kubectl} get secret password -o jsonpath='{{.data.word}}' | base64 -d"
    ));
    assert_eq!(password, "sesame");

    machine.until(&format!("{kubectl} get pvc data"), "Bound");
    assert_eq!(
        machine.run(&format!("cat {volume}/orders && stat -c %u:%g {volume}/orders")),
        "order\n999:998"
    );

    machine.until(
        &format!(
            "kubectl --kubeconfig /dev/null --server https://{}:6443 --token $(cat $OUTSIDE/robot) \
              --certificate-authority /var/lib/svcnet/pki/ca.crt auth whoami",
            SERVER[0]
        ),
        "system:serviceaccount:shop:robot",
    );

    // Leases are not in the snapshot, so the agent has created this one with its old certificate.
    machine.until("kubectl -n kube-node-lease get lease b2 -o name", "b2");
    assert_eq!(machine.run("kubectl get nodes -o name"), "node/b2\nnode/old");

    machine.run("mkdir /var/lib/svcnet-volumes/pvc-1_shop_newer");
    wait_for_status(machine, "Manifests on old: 2 of 2");
    let status = wait_for_status(machine, "pvc-1_shop_newer has the data of the claim shop/newer");
    assert!(
        !status.contains("ClaimDirectoryMissing") && !status.contains("VersionSkew"),
        "{status}"
    );
}

//! Mishaps of local volumes on one host. It has no kubelet, so the tests write the data.

use svcnet_e2e::{Machine, binary};
use svcnet_netlink::netns::NetNs;

const PARENT: &str = "/var/lib/svcnet-volumes";

/// A running server, with a small disk for volumes that stays at `/run/disk` while it is unmounted.
fn server() -> Machine {
    let mut machine = Machine::in_namespace(&NetNs::unnamed().unwrap());
    machine.run(&format!(
        "hostname box && ip link set lo up && ip link add eth0 up type veth peer name lan &&
        ip link set lan up && ip address add 192.168.1.11/24 dev eth0 &&
        ip route add default via 192.168.1.1 && mount -t tmpfs tmpfs /var/lib && rm -rf /etc/svcnet &&
        mkdir -p /run/bin /run/disk {PARENT} && ln -s {} /run/bin/svcnet &&
        mount -t tmpfs -o size=10m,mode=700 usb /run/disk && mount --bind /run/disk {PARENT} &&
        export PATH=/run/bin:$PATH HOME=/run KUBECONFIG=/etc/svcnet/kubeconfig.yaml",
        binary().display()
    ));
    start(&mut machine, "");
    machine
}

fn start(machine: &mut Machine, flags: &str) {
    machine.run(&format!(
        "svcnet server --disable dns,ingress {flags} >>/run/server.log 2>&1 & server=$!"
    ));
    machine.until(
        "kubectl get serviceaccount/default storageclass/local-path && svcnet volume list",
        "STATE",
    );
}

fn stop(machine: &mut Machine) {
    machine.run("kill -9 $server; wait $server; :");
}

/// Creates a claim with a pod, writes `content` to its file `data`, and returns its directory.
fn claim(machine: &mut Machine, name: &str, content: &str) -> String {
    machine.run(&format!(
        "kubectl apply -f - <<END
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: {name}, labels: {{app: shop}}}}
spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  nodeName: box
  terminationGracePeriodSeconds: 0
  volumes: [{{name: data, persistentVolumeClaim: {{claimName: {name}}}}}]
  containers: [{{name: main, image: busybox}}]
END"
    ));
    machine.until(&format!("kubectl get pvc {name}"), "Bound");
    machine.until(&volume_field(name, ".metadata.annotations"), "created");

    let dir = machine.run(&volume_field(name, ".spec.hostPath.path"));
    machine.run(&format!("echo {content} >{dir}/data"));
    dir
}

fn volume_field(claim: &str, field: &str) -> String {
    format!(
        "kubectl get pv/$(kubectl get pvc {claim} -o jsonpath={{.spec.volumeName}}) -o jsonpath={{{field}}}"
    )
}

fn content(machine: &mut Machine, claim: &str) -> String {
    machine.run(&format!(
        "cat $({})/data",
        volume_field(claim, ".spec.hostPath.path")
    ))
}

#[track_caller]
fn assert_fails(machine: &mut Machine, script: &str, words: &str) {
    let (ok, text) = machine.try_run(script);
    assert!(!ok && text.contains(words), "{script}\n{text}");
}

#[test]
fn a_deleted_claim_is_brought_back_and_a_mount_in_its_volume_survives() {
    let machine = &mut server();
    claim(machine, "db", "orders");
    let cache = claim(machine, "cache", "pages");
    let gallery = claim(machine, "gallery", "index");
    machine.run(&format!(
        "mkdir /run/photos {gallery}/library && touch /run/photos/wedding &&
        mount --bind /run/photos {gallery}/library && head -c 4m /dev/zero >{cache}/large"
    ));

    machine.run("kubectl delete pod,pvc --all");
    machine.until("kubectl get pv | grep -q Bound || echo released", "released");
    machine.run("svcnet volume restore default/db --to other/copy");
    assert_eq!(content(machine, "copy -n other"), "orders");

    // An agent looks for released volumes when it starts.
    machine.run("kubectl delete pvc copy -n other");
    machine.until("kubectl get pv | grep -q Bound || echo released", "released");
    stop(machine);
    start(machine, "");
    machine.until("svcnet volume list | grep -c ' trash '", "3");

    let as_node = "svcnet volume list --kubeconfig /var/lib/svcnet/agent/kubeconfig.yaml";
    machine.until(as_node, "default/cache");

    let recreated = claim(machine, "db", "newer");
    let id = machine.run("svcnet volume list | grep other/copy | cut -d' ' -f1");
    let restore = format!("svcnet volume restore {id} --to default/db");
    assert_fails(machine, &restore, "Add --replace");
    machine.run(&format!("{restore} --replace && {restore} --replace"));
    assert_eq!(content(machine, "db"), "orders");
    assert_eq!(
        machine.run(&volume_field("db", ".spec.persistentVolumeReclaimPolicy")),
        "Delete"
    );
    assert_eq!(machine.run(&format!("cat {recreated}/data")), "newer");

    let declined = machine.run("echo n | script -qec 'svcnet volume purge --all' /dev/null; :");
    assert!(
        declined.contains("default/gallery") && declined.contains("nothing was purged"),
        "{declined}"
    );
    assert_fails(machine, &format!("svcnet volume purge --force {id}"), "is bound");
    assert_fails(machine, "svcnet volume purge default/gallery", "is a mount point");
    machine.run(&format!("head -c 7m /dev/zero >{recreated}/large; :"));
    machine.until("cat /run/server.log", "its disk is nearly full");
    machine.run(&format!(
        "test -e /run/photos/wedding && ! ls {PARENT}/.svcnet-trash/*/large"
    ));

    let purge = "svcnet volume purge $(svcnet volume list | grep released | cut -d' ' -f1)";
    assert_fails(machine, purge, "Add --force");
    machine.run(&format!("{purge} --force && test ! -e {recreated}"));
}

#[test]
fn a_disk_is_no_longer_missing_once_its_volumes_are_adopted_elsewhere() {
    let machine = &mut server();
    claim(machine, "db", "orders");
    claim(machine, "old", "invoices");
    machine.run(
        r#"kubectl patch pv $(kubectl get pvc old -o jsonpath={.spec.volumeName}) \
          -p '{"spec": {"persistentVolumeReclaimPolicy": "Retain"}}' && kubectl delete pod/old pvc/old"#,
    );
    machine.until("kubectl get pv", "Released");

    machine.run(&format!(
        "umount {PARENT} && mkdir /var/lib/moved && mount --bind /run/disk /var/lib/moved"
    ));
    machine.until("svcnet status || true", "VolumeDiskMissing");

    machine.run("svcnet volume adopt --dir /var/lib/moved");
    assert_eq!(content(machine, "db"), "orders");
    machine.run("svcnet volume adopt --dir /var/lib/moved $(ls /var/lib/moved | sed -n 's/_.*_old$//p')");
    machine.until(
        "svcnet status >/run/status; test -s /run/status && ! grep VolumeDiskMissing /run/status && echo gone",
        "gone",
    );
    assert_eq!(machine.run("cat /var/lib/moved/*_old/data"), "invoices");
}

#[test]
fn a_volume_outlives_a_late_disk_a_new_node_name_and_its_cluster() {
    let machine = &mut server();
    claim(machine, "db", "orders");

    stop(machine);
    machine.run(&format!("umount {PARENT}"));
    start(machine, "");
    machine.until("kubectl get events", "its disk usb is not mounted");
    machine.until("svcnet status || true", "VolumeDiskMissing");
    assert_eq!(machine.run(&format!("ls -A {PARENT}")), "");
    machine.run(&format!("mount --bind /run/disk {PARENT}"));
    machine.until(
        "cat /run/server.log",
        "the directories of all claims are prepared",
    );

    stop(machine);
    start(machine, "--node-name pantry");
    machine.until("svcnet status || true", "VolumeNodeGone");
    machine.run("svcnet volume adopt");
    assert!(
        machine
            .run(&volume_field("db", ".spec.nodeAffinity"))
            .contains("pantry")
    );
    assert_eq!(content(machine, "db"), "orders");

    stop(machine);
    machine.run("rm -r /var/lib/svcnet /etc/svcnet");
    start(machine, "");
    machine.until("svcnet volume list -o json", "orphaned");
    machine.run("svcnet volume adopt");
    assert!(machine.run("kubectl get pvc -l app=shop").contains("1Gi"));
    assert_eq!(content(machine, "db"), "orders");

    machine.run(&format!("umount {PARENT} && svcnet start-empty {PARENT}"));
    machine.until("svcnet volume list", "bound");
}

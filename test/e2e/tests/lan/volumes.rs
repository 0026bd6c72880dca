//! The directories of `local-path` volumes on a host, from their creation to `svcnet cleanup`.

use crate::lan::network::Network;

/// A pod with the host's network causes no CNI call.
const OBJECTS: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: home}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: home}
spec:
  nodeName: box
  hostNetwork: true
  volumes: [{name: data, persistentVolumeClaim: {claimName: home}}]
  containers: [{name: main, image: busybox}]
";
const OLD: &str = "/var/lib/svcnet-volumes";
const NEW: &str = "/var/lib/disk";

#[test]
fn volumes_are_writable_private_and_removed_with_the_data() {
    let mut network = Network::new();
    let mut node = network.machine("box", 11);
    node.run(&format!(
        "hostname box && umask 022 && mkdir -p {OLD}/pvc-1_shop_old/config"
    ));
    node.run(&format!(
        "svcnet server --default-local-storage-path {NEW} >/run/server.log 2>&1 & server=$!"
    ));
    node.run("export KUBECONFIG=/etc/svcnet/kubeconfig.yaml");
    node.until("svcnet wait --timeout 60s", "");

    node.run(&format!("kubectl apply -f - <<'EOF'{OBJECTS}EOF"));
    node.until(
        &format!("stat -c %a {NEW} {NEW}/pvc-*_default_home | xargs"),
        "700 777",
    );
    node.until(
        &format!("stat -c %a {OLD} {OLD}/* {OLD}/*/config | xargs"),
        "700 777 777",
    );

    // The cleanup keeps a volume until its node has recorded the policy.
    node.until(&format!("ls {NEW}/.svcnet-volumes | wc -l"), "1");

    let refused = node.run("svcnet cleanup --data 2>&1; echo status $?");
    assert!(
        refused.contains("is running") && refused.contains("status 3"),
        "{refused}"
    );

    node.run("kill -9 $server; wait $server; svcnet cleanup --data");
    node.run(&format!("[ ! -e {NEW} ] && [ ! -e /var/lib/svcnet ]"));
}

//! The upstream manifests of the components that svcnet replaces.

use svcnet_e2e::{Lab, binary, until, wait_until};

use super::{POOL, get};

const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/ingress/upstream.yaml");

const CLAIM: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {storageClassName: local-path, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: db}
spec:
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
  containers: [{name: db, image: nginx, volumeMounts: [{name: data, mountPath: /data}]}]
";

fn kubectl(lab: &Lab, command: &str) -> String {
    let ran = lab.kubectl(&command.split(' ').collect::<Vec<_>>());
    assert!(ran.ok, "{command}: {}", ran.err);
    ran.out
}

#[test]
fn slow_the_built_in_components_serve_the_tutorials_next_steps() {
    let lab = Lab::up(&["--nodes", "1"]);
    let applied = lab.kubectl(&["apply", "-f", MANIFEST]);
    assert!(applied.ok, "{}", applied.err);
    for component in ["ingress", "loadbalancer", "local-storage"] {
        assert!(
            applied.err.contains(&format!("--disable {component}")),
            "{}",
            applied.err
        );
    }

    kubectl(
        &lab,
        "-n ingress-nginx rollout status deployment/ingress-nginx-controller",
    );
    kubectl(&lab, "-n metallb-system rollout status daemonset/speaker");
    assert_eq!(kubectl(&lab, "-n metallb-system get pods -o name").trim(), "");

    lab.apply(POOL);
    lab.apply(CLAIM);
    lab.pod("a", "n1", "app=a");
    kubectl(&lab, "expose pod a --port=80");
    kubectl(&lab, "create ingress w --class=nginx --rule=w.test/*=a:80");

    let works = || {
        let is_served = get(&lab, "172.30.0.240", &["http://w.test/"]) == "a";
        (is_served && lab.value("pvc/data", "{.status.phase}")? == "Bound").then_some(())
    };
    until("the Ingress is served and the claim is bound", works);
    wait_until("svcnet status finds no error", || {
        lab.exec("n1", &[&binary().to_string_lossy(), "status"]).ok
    });

    assert!(lab.kubectl(&["delete", "-f", MANIFEST]).ok);
    wait_until("the classes return", || {
        lab.kubectl(&["get", "ingressclass/nginx", "storageclass/local-path"])
            .ok
    });
    until("both still work", works);
}

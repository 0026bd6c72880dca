//! `svcnet why`, `status` and `test` with the optional features and with extensions.

use std::collections::BTreeSet;
use std::fs::File;
use std::process::Child;

use serde_json::{Value, json};
use svcnet_e2e::{Lab, Machine, binary, until, wait_until};

use crate::lan::{await_output, kubectl, svcnet};

const ROUTED: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: routed, namespace: metallb-system}
spec: {addresses: [10.45.0.1-10.45.0.9], autoAssign: false}
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: {name: router, namespace: metallb-system}
spec: {myASN: 64500, peerASN: 64501, peerAddress: 172.30.0.100, connectTime: 2s}
---
apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: {name: all, namespace: metallb-system}
---
apiVersion: v1
kind: Service
metadata:
  name: web
  annotations: {metallb.io/loadBalancerIPs: 10.45.0.1, svcnet.io/hostname: web.lab.home.arpa}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}
";
const ENTRIES: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns-custom, namespace: kube-system}
data:
  a.override: |-
    hosts {
    172.30.0.11 first.home.test
    }
    rewrite name api.test web.default.svc.cluster.local
";
/// A claim whose volume is on `n1`, and whose pod runs on `n2`. Only the PersistentVolume reveals that.
const SPLIT_CLAIM: &str = "
apiVersion: v1
kind: PersistentVolume
metadata:
  name: pvc-1
  annotations: {pv.kubernetes.io/provisioned-by: svcnet.io/local-path, volume.kubernetes.io/selected-node: n1}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Mi}
  hostPath: {path: /var/lib/svcnet-volumes/pvc-1_default_data, type: DirectoryOrCreate}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec:
  storageClassName: ''
  volumeName: pvc-1
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: db}
spec:
  nodeName: n2
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
  containers: [{name: db, image: nginx, volumeMounts: [{name: data, mountPath: /data}]}]
";
const SHOPS: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: shops.mall.test}
spec:
  group: mall.test
  scope: Namespaced
  names: {plural: shops, kind: Shop, shortNames: [sh]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size}}
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
";

fn apply_until_accepted(lab: &Lab, object: &Value) {
    wait_until("the object is accepted", || lab.try_apply(&object.to_string()).ok);
}

/// Waits until `svcnet why` prints all of `parts`.
#[track_caller]
fn why(lab: &Lab, source: &str, target: &str, parts: &[&str]) {
    await_output(lab, &["why", source, target], parts);
}

#[test]
fn slow_why_knows_next_hops_addresses_names_and_certificates() {
    let lab = Lab::up(&[
        "--nodes=2",
        "--bgp",
        "--agent-arg=--mdns",
        "--agent-arg=--lan-zone=lab.home.arpa",
    ]);
    lab.pod("web", "n1", "app=web");
    lab.pod("beta", "n2", "app=beta");
    lab.apply(&format!("{ROUTED}---{ENTRIES}"));
    kubectl(&lab, "expose pod beta --port 80");
    kubectl(&lab, "create ingress shop --rule shop.local/*=web:80");
    kubectl(
        &lab,
        "create ingress beta --rule shop.local/*=beta:80 --annotation nginx.ingress.kubernetes.io/canary=true
          --annotation nginx.ingress.kubernetes.io/canary-by-header=X-Beta",
    );

    follows_each_next_hop(&lab);
    knows_further_addresses(&lab);
    resolves_names(&lab);
    finds_what_stops_lan_queries(&lab);
    checks_canaries_and_certificates(&lab);
}

fn follows_each_next_hop(lab: &Lab) {
    let target = "10.45.0.1:80";
    for source in ["outside", "client"] {
        why(
            lab,
            source,
            target,
            &["translated on n1", "translated on n2", "verdict: works"],
        );
    }

    for node in ["n1", "n2"] {
        let mut machine = Machine::of(lab, node);
        machine.run(
            "nft 'add table inet fw; add chain inet fw forward { type filter hook forward priority 0; };
              add rule inet fw forward iifname eth0 ct state new drop'",
        );

        let broken = format!("but not {target} on {node}");
        why(lab, "client", target, &["verdict: fails for some", &broken]);
        why(
            lab,
            "outside",
            target,
            &["verdict: unverified, may fail", &broken],
        );

        machine.run("nft delete table inet fw");
    }
}

fn knows_further_addresses(lab: &Lab) {
    Machine::of(lab, "n2").run("ip address add 172.30.0.77/32 dev eth0");
    lab.reaches("client", "http://172.30.0.77:30080", &["web"]);
    for source in ["outside", "client"] {
        why(
            lab,
            source,
            "172.30.0.77:30080",
            &["an additional address of the node n2", "verdict: works"],
        );
    }

    why(lab, "client", "http://172.30.0.77:30080", &["verdict: works"]);
    why(lab, "client", "172.30.0.77:81", &["verdict: fails"]);
}

fn resolves_names(lab: &Lab) {
    why(
        lab,
        "beta",
        "api.test:80",
        &["custom entries", "verdict: works reaches web on n1"],
    );
    why(
        lab,
        "beta",
        "first.home.test:6443",
        &["is 172.30.0.11", "verdict: works"],
    );

    why(
        lab,
        "client",
        "web.lab.home.arpa:80",
        &["is 10.45.0.1, according to the LAN zone", "verdict: works"],
    );
    why(
        lab,
        "client",
        "none.lab.home.arpa:80",
        &["may fail at the step name"],
    );
    why(
        lab,
        "client",
        "none.local:80",
        &["mDNS has no address for none.local"],
    );
}

fn finds_what_stops_lan_queries(lab: &Lab) {
    kubectl(
        lab,
        "-n kube-system annotate service lan-dns metallb.io/loadBalancerIPs=10.45.0.2",
    );
    // mDNS queries from the client's IPv6 link-local address are still answered.
    let mut machines = ["n1", "n2"].map(|node| Machine::of(lab, node));
    for machine in &mut machines {
        machine.run(
            "nft 'add table inet fw; add chain inet fw input { type filter hook input priority 0; };
              add rule inet fw input ip saddr 172.30.0.100 udp dport { 5353, 10053 } drop'",
        );
    }

    why(
        lab,
        "client",
        "web.lab.home.arpa:80",
        &[
            "suspected: queries to the Service kube-system/lan-dns fail",
            "inet fw",
        ],
    );
    why(
        lab,
        "client",
        "http://shop.local",
        &["suspected: mDNS queries fail", "inet fw"],
    );

    for machine in &mut machines {
        machine.run("nft delete table inet fw");
    }
    why(lab, "client", "web.lab.home.arpa:80", &["verdict: works"]);
}

fn checks_canaries_and_certificates(lab: &Lab) {
    let url = "http://shop.local";
    why(
        lab,
        "outside",
        url,
        &["according to mDNS", "to beta on n2", "verdict: works"],
    );
    why(
        lab,
        "outside",
        "https://shop.local",
        &["self-signed default certificate", "verdict: fails"],
    );

    lab.apply(
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: shut},
          spec: {podSelector: {matchLabels: {app: beta}}}}",
    );
    why(
        lab,
        "outside",
        url,
        &["verdict: fails for some", "but not beta on n2"],
    );
}

#[test]
fn slow_status_knows_extensions_and_the_watch_agrees() {
    let lab = Lab::up(&["--nodes=2", "--server-arg=--node-load-balancer"]);
    let tested = svcnet(&lab, &["test", "-o", "json"]);
    let report: Value = serde_json::from_str(&tested.out).unwrap();
    let mut checks = report["checks"].as_array().unwrap().iter();
    let balancer = checks.find(|check| check["kind"] == "load-balancer").unwrap();
    assert!(tested.ok && balancer["passed"].as_u64() > Some(0), "{report}");

    start_deletions(&lab);
    follows_custom_workloads(&lab);
    lab.apply(ENTRIES);
    lab.apply(SPLIT_CLAIM);
    await_output(&lab, &["status"], &["[ClaimSplit]"]);

    let stuck = [
        "[NamespaceStuck]",
        "namespace gone",
        "[DefinitionStuck]",
        "mall.test/keep",
    ];
    await_output(&lab, &["status"], &stuck);

    let rule = json!({"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": ["*/*"]});
    let webhook = json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "all"},
        "webhooks": [{
            "name": "check.mall.test",
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "rules": [rule],
            "clientConfig": {"service": {"namespace": "default", "name": "none"}},
        }],
    });

    the_watch_agrees(&lab, "DNS entries from kube-system/coredns-custom");
    lab.apply(&webhook.to_string());

    // An administrator's queries to agents skip webhooks.
    let status = await_output(&lab, &["status"], &["[WebhookDown]"]);
    assert!(!status.out.contains("[Agent"), "{}", status.out);

    // The queries of a node do not skip them.
    let state = lab.state();
    let mut members = state["members"].as_array().unwrap().iter();
    let node = members.find(|member| member["name"] == "n2").unwrap();
    let as_node = format!(
        "--kubeconfig={}/agent/kubeconfig.yaml",
        node["dataDir"].as_str().unwrap()
    );
    for arguments in [&["status", &as_node][..], &["status", "--node", "n2", &as_node]] {
        let status = await_output(&lab, arguments, &["the state is unknown"]);
        assert!(!status.out.contains("AgentDown"), "{}", status.out);
    }
}

/// Deletes a namespace and a definition that a finalizer keeps.
fn start_deletions(lab: &Lab) {
    let finalizers = "finalizers: [mall.test/keep]";
    lab.apply(&format!(
        "{{apiVersion: v1, kind: Namespace, metadata: {{name: gone, {finalizers}}}}}"
    ));
    lab.apply(
        &SHOPS
            .replace("shops.mall.test}", &format!("shops.old.test, {finalizers}}}"))
            .replace("group: mall.test", "group: old.test")
            .replace("[sh]", "[]"),
    );
    kubectl(lab, "delete namespace/gone crd/shops.old.test --wait=false");
}

fn shop(name: &str, size: u32) -> Value {
    let spec = json!({"size": size, "template": {"metadata": {"labels": {"app": name}}}});
    json!({"apiVersion": "mall.test/v1", "kind": "Shop", "metadata": {"name": name}, "spec": spec})
}

fn follows_custom_workloads(lab: &Lab) {
    lab.apply(SHOPS);
    apply_until_accepted(lab, &shop("idle", 0));
    kubectl(lab, "create service clusterip idle --tcp 80");
    await_output(
        lab,
        &["status"],
        &["its Shop idle is scaled to 0; kubectl -n default scale shop.mall.test/idle --replicas=1"],
    );

    apply_until_accepted(lab, &shop("busy", 1));
    let uid = lab.value("shops.mall.test/busy", "{.metadata.uid}").unwrap();
    let owner =
        json!({"apiVersion": "mall.test/v1", "kind": "Shop", "name": "busy", "uid": uid, "controller": true});
    kubectl(lab, "create deployment worker --image nginx");
    let patch = json!({"metadata": {"ownerReferences": [owner]}});
    kubectl(lab, &format!("patch deployment worker -p {patch}"));
    why(
        lab,
        "sh/busy",
        "kubernetes:443",
        &["the Shop default/busy has 1 pod"],
    );
}

/// Stops the process when it is dropped.
struct Watcher(Child);

impl Drop for Watcher {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

fn the_watch_agrees(lab: &Lab, feature: &str) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("events");
    let mut command = lab.exec_command(
        "n1",
        &[&binary().to_string_lossy(), "status", "--watch", "-o", "json"],
    );
    let _watcher = Watcher(command.stdout(File::create(&path).unwrap()).spawn().unwrap());

    until(
        "the watch has the findings and the features of svcnet status",
        || {
            let status: Value = serde_json::from_str(&svcnet(lab, &["status", "-o", "json"]).out).unwrap();
            let findings = status["findings"].as_array().unwrap().iter();
            let expected: BTreeSet<String> = findings.map(|finding| finding["text"].to_string()).collect();

            let lines = std::fs::read_to_string(&path).ok()?;
            eprintln!("{expected:?}\n{lines}");
            let mut current = BTreeSet::new();
            for event in lines.lines().flat_map(serde_json::from_str::<Value>) {
                match event["event"].as_str()? {
                    "problem" | "note" => {
                        current.insert(event["text"].to_string());
                    }
                    "ended" => {
                        current.remove(&event["text"].to_string());
                    }
                    _ => {}
                }
            }
            (current == expected && lines.contains(feature)).then_some(())
        },
    );
}

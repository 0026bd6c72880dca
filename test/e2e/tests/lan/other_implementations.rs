//! LoadBalancer Services that were written for Cilium, kube-vip and k3s.

use serde_json::{Value, json};
use svcnet_e2e::{Lab, wait_until};

use crate::lan::node_addresses::{POOL, await_addresses};
use crate::lan::{await_healthy_status, await_output, kubectl, restart};

const CILIUM: &str = "lbipam.cilium.io/ips";

fn service(name: &str, port: u16, annotations: &Value) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name, "annotations": annotations},
        "spec": {
            "type": "LoadBalancer",
            "selector": {"app": "web"},
            "ports": [{"port": port, "targetPort": 80}],
        },
    })
}

#[track_caller]
fn await_closed(lab: &Lab, url: &str) {
    wait_until(&format!("{url} is closed"), || {
        lab.curl("client", url).is_unreachable()
    });
}

#[test]
fn slow_annotations_of_cilium_and_kube_vip_fix_and_share_addresses() {
    let lab = Lab::up(&["--nodes=1"]);
    lab.pod("web", "n1", "app=web");
    lab.apply(POOL);

    let cilium = json!({CILIUM: "172.30.0.245", "lbipam.cilium.io/sharing-key": "k"});
    let kube_vip = json!({"kube-vip.io/loadbalancerIPs": "172.30.0.246"});
    for (name, annotations, address) in [
        ("cilium", cilium, "172.30.0.245"),
        ("vip", kube_vip, "172.30.0.246"),
    ] {
        for port in [80, 81] {
            lab.apply(&service(&format!("{name}{port}"), port, &annotations).to_string());
            lab.reaches("client", &format!("http://{address}:{port}"), &["web"]);
        }
    }

    lab.apply(&service("late", 82, &json!({CILIUM: "172.30.0.245"})).to_string());
    await_output(
        &lab,
        &["status"],
        &["[AddressPending]", "which default/cilium80 uses"],
    );

    // This is the state after an upgrade: the address differs from the annotation when the server starts.
    let both = json!({CILIUM: "172.30.0.248", "metallb.io/loadBalancerIPs": "172.30.0.247"});
    lab.apply(&service("late", 82, &both).to_string());
    await_addresses(&lab, "late", "172.30.0.247");
    restart(&lab, "n1");
    await_healthy_status(&lab);
    kubectl(&lab, "annotate service late metallb.io/loadBalancerIPs-");

    let kept = "keeps 172.30.0.247, although its annotation lbipam.cilium.io/ips";
    assert!(await_output(&lab, &["status"], &["[SettingWithoutEffect]", kept]).ok);
    await_output(&lab, &["why", "outside", "172.30.0.247:82"], &[kept]);
    wait_until("an Event reports the address", || {
        kubectl(&lab, "events --for service/late").contains(kept)
    });

    kubectl(
        &lab,
        &format!("annotate --overwrite service late {CILIUM}=172.30.0.249"),
    );
    lab.reaches("client", "http://172.30.0.249:82", &["web"]);
}

#[test]
fn slow_an_address_or_the_label_of_k3s_selects_the_nodes() {
    let lab = Lab::up(&["--nodes=2"]);
    lab.pod("web", "n1", "app=web");
    lab.exec("n2", &["ip", "address", "add", "172.30.0.22/24", "dev", "eth0"])
        .text();

    let mut pinned = service("pinned", 8080, &json!({}));
    pinned["spec"]["loadBalancerIP"] = json!("172.30.0.12");
    lab.apply(&pinned.to_string());
    await_addresses(&lab, "pinned", "172.30.0.12");
    lab.reaches("client", "http://172.30.0.12:8080", &["web"]);

    let mut everywhere = service("everywhere", 8081, &json!({}));
    everywhere["spec"]["loadBalancerClass"] = json!("svcnet.io/node");
    lab.apply(&everywhere.to_string());
    for address in ["172.30.0.11", "172.30.0.22"] {
        lab.reaches("client", &format!("http://{address}:8081"), &["web"]);
        assert!(
            lab.curl("client", &format!("http://{address}:8080"))
                .is_unreachable()
        );
    }

    kubectl(&lab, "label node n2 svccontroller.k3s.cattle.io/enablelb=true");
    await_addresses(&lab, "everywhere", "172.30.0.12");
    await_closed(&lab, "http://172.30.0.11:8081");
    await_healthy_status(&lab);

    kubectl(&lab, "label node n2 svccontroller.k3s.cattle.io/enablelb-");
    lab.reaches("client", "http://172.30.0.11:8081", &["web"]);

    lab.apply(POOL);
    pinned["spec"]["loadBalancerIP"] = json!("172.30.0.250");
    lab.apply(&pinned.to_string());
    lab.reaches("client", "http://172.30.0.250:8080", &["web"]);
    await_closed(&lab, "http://172.30.0.12:8080");
}

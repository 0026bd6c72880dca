//! The claims to host names are recorded once a Gateway exists.

use serde_json::{Value, json};
use svcnet_controller::Selection;

use crate::harness::{Cluster, wait_for_value};

fn of_gateway_api(kind: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": kind,
        "metadata": {"name": "web"},
        "spec": spec,
    })
}

fn listeners(hostname: &str) -> Value {
    json!([{"name": "http", "hostname": hostname, "port": 80, "protocol": "HTTP"}])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_starts_the_record_of_claims() {
    for is_external_cluster in [false, true] {
        let mut cluster = Cluster::start().await;
        if is_external_cluster {
            cluster.stop_controllers().await;
            cluster.selection = Selection::at_server(true, None).unwrap();
            cluster.start_controllers().await;

            let metadata = json!({"name": "n1", "annotations": {"svcnet.io/roles": "proxy,ingress"}});
            cluster
                .create(json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata}))
                .await;
        }

        let gateway = json!({"gatewayClassName": "svcnet", "listeners": listeners("a.test")});
        cluster.create(of_gateway_api("Gateway", &gateway)).await;
        let set = json!({"parentRef": {"name": "web"}, "listeners": listeners("b.test")});
        cluster.create(of_gateway_api("ListenerSet", &set)).await;

        let metadata = json!({"namespace": "kube-system", "name": "svcnet-names"});
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
        wait_for_value(
            json!("a.test Gateway/default/web\nb.test ListenerSet/default/web\n"),
            async || cluster.reload(&map).await["data"]["claims"].clone(),
        )
        .await;
    }
}

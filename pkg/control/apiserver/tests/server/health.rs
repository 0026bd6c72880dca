//! Health checks and `componentstatuses`.

use http::Method;
use serde_json::{Value, json};
use svcnet_poll::future::wait_until;

use crate::actor::{Actor, create};
use crate::harness::{TestServer, text};

const COMPONENTS: &str = "/api/v1/componentstatuses";

struct Check {
    code: u16,
    text: String,
}

async fn check(server: &TestServer, path: &str) -> Check {
    let reply = server.http_raw(Method::GET, path, &[], "").await;
    Check {
        code: reply.code,
        text: text(&reply.body),
    }
}

#[tokio::test]
async fn checks_have_the_names_of_kube_apiserver() {
    let server = TestServer::start().await;

    for endpoint in ["healthz", "livez", "readyz"] {
        let Check { code, text: lines } = check(&server, &format!("/{endpoint}?verbose=1")).await;
        assert_eq!(code, 200, "{lines}");
        assert!(!lines.contains("[-]"), "{lines}");
        assert_eq!(lines.contains("[+]informer-sync ok\n"), endpoint == "readyz");

        for name in [
            "ping",
            "log",
            "store",
            "etcd",
            "autoregister-completion",
            "poststarthook/crd-informer-synced",
            "poststarthook/scheduling/bootstrap-system-priority-classes",
        ] {
            assert!(lines.contains(&format!("[+]{name} ok\n")), "{lines}");

            let single = check(&server, &format!("/{endpoint}/{name}")).await;
            assert_eq!(single.code, 200);
            assert_eq!(single.text, "ok");
        }
    }

    assert_eq!(check(&server, "/livez/shutdown").await.code, 404);

    let lines = check(&server, "/readyz?verbose&exclude=etcd").await.text;
    assert!(
        lines.contains("[+]store excluded: ok\n[+]etcd excluded: ok\n"),
        "{lines}"
    );
}

#[tokio::test]
async fn a_missing_default_object_fails_its_check_but_not_the_server() {
    let server = TestServer::start().await;

    // The ServiceCIDR is recreated within seconds, so the checks must see it missing in one of the rounds.
    wait_until("the check fails", async || {
        server
            .delete("/apis/networking.k8s.io/v1/servicecidrs/kubernetes")
            .await;
        let name = "poststarthook/start-service-ip-repair-controllers";
        let check_code = check(&server, &format!("/readyz/{name}")).await.code;
        let Check { code, text: lines } = check(&server, "/readyz?verbose").await;
        assert_eq!(code, 200, "{lines}");
        check_code == 500 && lines.contains(&format!("[-]{name} failed"))
    })
    .await;
}

#[tokio::test]
async fn the_system_priority_classes_exist_and_stay() {
    let server = TestServer::start().await;
    let path = "/apis/scheduling.k8s.io/v1/priorityclasses/system-node-critical";
    assert_eq!(server.get(path).await.body["value"], 2_000_001_000);
    assert_eq!(server.delete(path).await.code, 403);

    let admin = Actor::user(&server, "admin").in_group("system:masters");
    assert_eq!(admin.patch(path, &json!({"globalDefault": true})).await.code, 422);
}

/// The components that are healthy.
async fn healthy(server: &TestServer) -> Vec<Value> {
    let list = server.get(COMPONENTS).await.body;
    let all = list["items"].as_array().unwrap();
    assert_eq!(all.len(), 3);

    all.iter()
        .filter(|item| item["conditions"][0]["status"] == "True")
        .map(|item| item["metadata"]["name"].clone())
        .collect()
}

#[tokio::test]
async fn components_are_healthy_while_their_lease_is_renewed() {
    let server = TestServer::start().await;
    assert_eq!(healthy(&server).await, ["etcd-0"]);

    let now = format!("{:.6}", jiff::Timestamp::now());

    for (name, renewed, expected) in [
        (
            "svcnet-controller",
            "2020-01-01T00:00:00.000000Z",
            &["etcd-0"][..],
        ),
        ("svcnet-controller-handover", &now, &["etcd-0"]),
        (
            "svcnet-controller-endpoints",
            &now,
            &["controller-manager", "etcd-0"],
        ),
        (
            "svcnet-controller-scheduler-taints",
            &now,
            &["controller-manager", "etcd-0", "scheduler"],
        ),
    ] {
        let spec = json!({"holderIdentity": "n1", "leaseDurationSeconds": 3600, "renewTime": renewed});
        let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
        create(&server, leases, json!({"metadata": {"name": name}, "spec": spec})).await;
        assert_eq!(healthy(&server).await, expected, "{name}");
    }

    let table = server.kubectl(&["get", "cs", "scheduler", "--no-headers"]).await;
    assert_eq!(
        table.split_whitespace().collect::<Vec<_>>(),
        ["scheduler", "Healthy", "ok"]
    );

    let selected = ["get", "cs", "--field-selector=metadata.name=etcd-0", "-o", "name"];
    assert_eq!(server.kubectl(&selected).await, "componentstatus/etcd-0\n");

    assert_eq!(server.get(&format!("{COMPONENTS}/absent")).await.code, 404);
    assert_eq!(server.get(&format!("{COMPONENTS}?watch=1")).await.code, 405);
    assert_eq!(server.delete(&format!("{COMPONENTS}/scheduler")).await.code, 405);
    assert_eq!(Actor::user(&server, "alice").get(COMPONENTS).await, 403);
}

//! LimitRange admission. The messages are those of kube-apiserver 1.34.

use serde_json::{Value, json};

use crate::actor::{Actor, DEFAULT, create};
use crate::harness::TestServer;

async fn start_with_limits(limits: Value) -> TestServer {
    let server = TestServer::start().await;
    let range = json!({"metadata": {"name": "l"}, "spec": {"limits": limits}});
    create(&server, &format!("{DEFAULT}/limitranges"), range).await;
    server
}

fn container(index: usize, resources: &Value) -> Value {
    json!({"name": format!("c{index}"), "image": "i", "resources": resources})
}

fn pod(resources: &[Value]) -> Value {
    let containers: Value = resources
        .iter()
        .enumerate()
        .map(|(index, resources)| container(index, resources))
        .collect();
    json!({"metadata": {"name": "p"}, "spec": {"containers": containers}})
}

/// The reason why an object is forbidden, or `None` if it is admitted.
async fn forbidden_reason(server: &TestServer, plural: &str, object: &Value) -> Option<String> {
    let reply = server
        .post(&format!("{DEFAULT}/{plural}?dryRun=All"), object)
        .await;
    assert!(matches!(reply.code, 201 | 403), "{reply}");

    let (_, reason) = reply.body["message"]
        .as_str()?
        .split_once(" is forbidden: ")
        .unwrap();
    Some(reason.to_string())
}

fn guaranteed_resources(cpu: &str) -> Value {
    json!({"requests": {"cpu": cpu, "memory": "1Gi"}, "limits": {"cpu": cpu, "memory": "1Gi"}})
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_get_defaults_that_count_for_quotas_and_the_qos_class() {
    let server =
        start_with_limits(json!([{"type": "Container", "default": {"cpu": "1", "memory": "1Gi"}}])).await;
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"limits.cpu": "3"}}});
    create(&server, &format!("{DEFAULT}/resourcequotas"), quota).await;

    let reason = forbidden_reason(&server, "pods", &pod(&vec![json!({}); 4]))
        .await
        .unwrap();
    assert!(
        reason.starts_with("exceeded quota: q, requested: limits.cpu=4"),
        "{reason}"
    );

    let mut submitted = pod(&[json!({"limits": {"cpu": "2"}})]);
    submitted["spec"]["initContainers"] = json!([{"name": "init", "image": "i"}]);
    let pod = create(&server, &format!("{DEFAULT}/pods"), submitted).await;

    assert_eq!(
        pod["spec"]["containers"][0]["resources"],
        guaranteed_resources("2")
    );
    assert_eq!(
        pod["spec"]["initContainers"][0]["resources"],
        guaranteed_resources("1")
    );
    assert_eq!(pod["status"]["qosClass"], "Guaranteed");
    assert_eq!(
        pod["metadata"]["annotations"]["kubernetes.io/limit-ranger"],
        "LimitRanger plugin set: memory request for container c0; memory limit for container c0; cpu, \
         memory request for init container init; cpu, memory limit for init container init"
    );

    server.stop().await;
}

fn cpu(request: &str, limit: &str) -> Value {
    json!({"requests": {"cpu": request}, "limits": {"cpu": limit}})
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_and_pods_must_be_within_their_limits() {
    let server = start_with_limits(json!([
        {
            "type": "Container",
            "min": {"cpu": "100m"},
            "max": {"cpu": "2"},
            "maxLimitRequestRatio": {"cpu": "4"},
        },
        {"type": "Pod", "max": {"cpu": "3"}},
    ]))
    .await;
    let ratio = "cpu max limit to request ratio per Container is 4, but";

    for (resources, reason) in [
        (vec![cpu("100m", "400m"), cpu("2", "2")], None),
        (
            vec![cpu("50m", "100m"); 2],
            Some("minimum cpu usage per Container is 100m, but request is 50m".to_string()),
        ),
        (
            vec![cpu("1", "3")],
            Some("maximum cpu usage per Container is 2, but limit is 3".to_string()),
        ),
        (
            vec![cpu("200m", "1")],
            Some(format!("{ratio} provided ratio is 5.000000")),
        ),
        (
            vec![json!({}); 2],
            Some("maximum cpu usage per Pod is 3, but limit is 4".to_string()),
        ),
        (
            vec![cpu("0", "1")],
            Some(format!(
                "[minimum cpu usage per Container is 100m, but request is 0, {ratio} no request is \
                 specified or request is 0]"
            )),
        ),
    ] {
        assert_eq!(forbidden_reason(&server, "pods", &pod(&resources)).await, reason);
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn existing_pods_and_those_of_nodes_are_exempt() {
    let server = TestServer::start().await;
    let pods = format!("{DEFAULT}/pods");
    let ranges = format!("{DEFAULT}/limitranges");
    let mut existing = create(&server, &pods, pod(&[json!({})])).await;

    let limits = json!([{"type": "Pod", "max": {"memory": "1Gi"}}]);
    create(
        &server,
        &ranges,
        json!({"metadata": {"name": "l"}, "spec": {"limits": limits}}),
    )
    .await;

    existing["metadata"]["labels"] = json!({"a": "b"});
    assert_eq!(server.put(&format!("{pods}/p"), &existing).await.code, 200);

    let mut new = pod(&[json!({})]);
    new["metadata"] =
        json!({"name": "new", "annotations": {svcnet_api::wellknown::ANNOTATION_NOT_FOR_KUBELETS: "true"}});
    new["spec"]["nodeName"] = "n1".into();

    let reason = forbidden_reason(&server, "pods", &new).await.unwrap();
    assert_eq!(
        reason,
        "maximum memory usage per Pod is 1Gi.  No limit is specified"
    );

    Actor::node(&server, "n1")
        .post(&pods, &new)
        .await
        .assert_code(201);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn claims_must_be_within_their_limits() {
    let server = start_with_limits(
        json!([{"type": "PersistentVolumeClaim", "min": {"storage": "1Gi"}, "max": {"storage": "2Gi"}}]),
    )
    .await;

    for (size, reason) in [
        ("2Gi", None),
        (
            "1Mi",
            Some("minimum storage usage per PersistentVolumeClaim is 1Gi, but request is 1Mi"),
        ),
        (
            "7Ei",
            Some("maximum storage usage per PersistentVolumeClaim is 2Gi, but request is 7Ei"),
        ),
    ] {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}});
        let claim = json!({"metadata": {"name": "c"}, "spec": spec});
        assert_eq!(
            forbidden_reason(&server, "persistentvolumeclaims", &claim)
                .await
                .as_deref(),
            reason
        );
    }

    server.stop().await;
}

//! The API side of CSI volumes: attachments, expansion, and the protection of objects in use.

use std::sync::Arc;

use http::Method;
use serde_json::{Value, json};
use svcnet_apiserver::ApiServer;
use svcnet_poll::future::wait_until;

use crate::actor::{Actor, DEFAULT, create};
use crate::harness::{Reply, TestServer, config};

const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";
const ATTRIBUTES_CLASSES: &str = "/apis/storage.k8s.io/v1/volumeattributesclasses";
const CAPACITIES: &str = "/apis/storage.k8s.io/v1/namespaces/default/csistoragecapacities";
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
const PODS: &str = "/api/v1/namespaces/default/pods";
const VOLUMES: &str = "/api/v1/persistentvolumes";
const STRATEGIC: &str = "application/strategic-merge-patch+json";

fn attachment(name: &str, node: &str) -> Value {
    let spec =
        json!({"attacher": "disk.example.com", "nodeName": node, "source": {"persistentVolumeName": "disk"}});
    json!({"metadata": {"name": name}, "spec": spec})
}

fn attributes_class(name: &str) -> Value {
    json!({"metadata": {"name": name}, "driverName": "disk.example.com", "parameters": {"iops": "500"}})
}

fn claim(name: &str, class: &str) -> Value {
    let mut claim = request("1Gi");
    claim["metadata"] = json!({"name": name});
    claim["spec"]["accessModes"] = json!(["ReadWriteOnce"]);
    claim["spec"]["storageClassName"] = class.into();
    claim
}

fn request(size: &str) -> Value {
    json!({"spec": {"resources": {"requests": {"storage": size}}}})
}

fn volume(name: &str) -> Value {
    let csi = json!({"driver": "disk.example.com", "volumeHandle": name});
    let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "csi": csi});
    json!({"metadata": {"name": name}, "spec": spec})
}

/// Returns a pod on n1 whose claim is `NAME-scratch`.
fn pod_with_ephemeral_volume(name: &str) -> Value {
    let template = json!({"spec": claim("", "")["spec"]});
    let spec = json!({
        "nodeName": "n1",
        "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "scratch", "ephemeral": {"volumeClaimTemplate": template}}],
    });
    json!({"metadata": {"name": name}, "spec": spec})
}

async fn patch(server: &TestServer, path: &str, patch: Value) -> Reply {
    server
        .http(Method::PATCH, path, STRATEGIC, patch.to_string())
        .await
}

/// Creates a bound claim of 1Gi, and returns its path.
async fn create_bound_claim(server: &TestServer, name: &str, class: &str) -> String {
    create(server, CLAIMS, claim(name, class)).await;

    let path = format!("{CLAIMS}/{name}");
    let status = json!({"status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}});
    assert_eq!(patch(server, &format!("{path}/status"), status).await.code, 200);
    path
}

async fn create_class(server: &TestServer, name: &str, allows_expansion: bool) {
    let class = json!({
        "metadata": {"name": name},
        "provisioner": "disk.example.com",
        "allowVolumeExpansion": allows_expansion,
    });
    create(server, CLASSES, class).await;
}

async fn wait_until_gone(server: &TestServer, path: &str) {
    wait_until(&format!("{path} is gone"), async || {
        server.get(path).await.code == 404
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_status_of_an_attachment_reports_that_it_is_attached() {
    let server = TestServer::start().await;
    let path = format!("{ATTACHMENTS}/a");
    let status = format!("{path}/status");

    let mut submitted = attachment("a", "n1");
    submitted["metadata"]["uid"] = "chosen".into();
    submitted["status"] = json!({"attached": true});
    let created = create(&server, ATTACHMENTS, submitted).await;
    assert_eq!(created["status"], json!({"attached": false}));

    let attached = json!({"metadata": {"labels": {"a": "b"}}, "status": {"attached": true}});
    let mut stored = patch(&server, &status, attached).await.body;
    assert_eq!(stored["status"]["attached"], true);
    assert_eq!(stored["metadata"].get("labels"), None);

    stored["status"]["attached"] = false.into();
    assert_eq!(server.put(&path, &stored).await.body["status"]["attached"], true);

    let mut stored = server.get(&status).await.body;
    stored["status"]["attached"] = false.into();
    assert_eq!(
        server.put(&status, &stored).await.body["status"]["attached"],
        false
    );

    // An attachment cannot move to another node, and an update needs a resourceVersion.
    patch(&server, &path, json!({"spec": {"nodeName": "n2"}}))
        .await
        .assert_code(422);
    assert_eq!(server.put(&path, &attachment("a", "n1")).await.code, 422);

    assert_eq!(server.delete(&path).await.body["kind"], "VolumeAttachment");
    assert_eq!(server.get(&path).await.code, 404);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_gets_only_its_own_attachments() {
    let server = TestServer::start().await;
    let node = Actor::node(&server, "n1");
    create(&server, ATTACHMENTS, attachment("own", "n1")).await;
    create(&server, ATTACHMENTS, attachment("other", "n2")).await;

    let own = format!("{ATTACHMENTS}/own");
    assert_eq!(node.get(&own).await, 200);

    for rest in [
        "/other",
        "/missing",
        "/own/status",
        "",
        "?fieldSelector=metadata.name%3Down",
    ] {
        assert_eq!(node.get(&format!("{ATTACHMENTS}{rest}")).await, 403, "{rest}");
    }

    let attached = json!({"status": {"attached": true}});
    assert_eq!(node.patch(&format!("{own}/status"), &attached).await.code, 403);
    assert_eq!(node.post(ATTACHMENTS, &attachment("new", "n1")).await.code, 403);
    assert_eq!(node.delete(&own).await, 403);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_reads_and_expands_the_claims_of_its_ephemeral_volumes() {
    let server = TestServer::start().await;
    let own = Actor::node(&server, "n1");
    let other = Actor::node(&server, "n2");
    let pod = create(&server, PODS, pod_with_ephemeral_volume("web")).await;
    let template = &pod["spec"]["volumes"][0]["ephemeral"]["volumeClaimTemplate"];
    assert_eq!(template["spec"]["volumeMode"], "Filesystem");

    let path = create_bound_claim(&server, "web-scratch", "").await;
    assert_eq!(own.get(&path).await, 200);
    assert_eq!(other.get(&path).await, 403);

    let status = format!("{path}/status");
    let resizing = json!({"status": {"allocatedResourceStatuses": {"storage": "NodeResizeInProgress"}}});
    assert_eq!(own.patch(&status, &resizing).await.code, 200);
    assert_eq!(other.patch(&status, &resizing).await.code, 403);

    let modified = json!({"status": {"currentVolumeAttributesClassName": "gold"}});
    assert_eq!(own.patch(&status, &modified).await.code, 403);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_kubelet_and_the_controller_each_keep_their_list_of_a_nodes_volumes() {
    let server = TestServer::start().await;
    create(&server, "/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    let kubelet = Actor::node(&server, "n1");
    let controller = Actor::user(&server, "controller").in_group("system:controller");
    let both = json!([{"name": "a", "devicePath": ""}, {"name": "b", "devicePath": ""}]);
    let one = json!([both[1]]);

    for (writer, change, attached, in_use) in [
        (&controller, json!({"volumesAttached": both}), &both, Value::Null),
        (
            &kubelet,
            json!({"volumesInUse": ["a", "b"]}),
            &both,
            json!(["a", "b"]),
        ),
        (&kubelet, json!({"volumesInUse": ["b"]}), &both, json!(["b"])),
        (
            &controller,
            json!({"volumesAttached": [{"name": "b"}]}),
            &one,
            json!(["b"]),
        ),
        (&kubelet, json!({"volumesInUse": null}), &one, Value::Null),
    ] {
        let body = json!({"status": change});
        let node = writer
            .send(Method::PATCH, "/api/v1/nodes/n1/status", STRATEGIC, &body)
            .await
            .assert_code(200);
        assert_eq!(node["status"]["volumesAttached"], *attached, "{body}");
        assert_eq!(node["status"]["volumesInUse"], in_use, "{body}");
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_controllers_may_attach_and_protect_volumes() {
    let server = TestServer::start().await;
    let controller = Actor::user(&server, "controller").in_group("system:controller");

    for (verb, group, resource) in [
        ("create", "storage.k8s.io", "volumeattachments"),
        ("delete", "storage.k8s.io", "volumeattachments"),
        ("watch", "storage.k8s.io", "csistoragecapacities"),
        ("patch", "storage.k8s.io", "volumeattributesclasses"),
        ("create", "", "persistentvolumeclaims"),
        ("patch", "", "persistentvolumeclaims/status"),
    ] {
        assert!(controller.can(verb, group, resource).await, "{verb} {resource}");
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_grows_only_if_its_class_allows_it() {
    let server = TestServer::start().await;
    create_class(&server, "growing", true).await;
    create_class(&server, "fixed", false).await;

    for (name, class) in [("a", "fixed"), ("b", "missing"), ("c", "")] {
        let path = create_bound_claim(&server, name, class).await;
        let status = patch(&server, &path, request("2Gi")).await.assert_code(403);
        assert_eq!(
            status["message"],
            format!(
                "persistentvolumeclaims \"{name}\" is forbidden: only dynamically provisioned pvc can be \
                 resized and the storageclass that provisions the pvc must support resize"
            )
        );
    }

    let path = create_bound_claim(&server, "d", "growing").await;
    for (size, expected) in [("5Gi", 200), ("2Gi", 200), ("1Gi", 422)] {
        assert_eq!(
            patch(&server, &path, request(size)).await.code,
            expected,
            "{size}"
        );
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lowering_a_request_does_not_free_the_quota_that_an_expansion_has_allocated() {
    let server = TestServer::start().await;
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"requests.storage": "5Gi"}}});
    create(&server, &format!("{DEFAULT}/resourcequotas"), quota).await;
    create_class(&server, "growing", true).await;
    let path = create_bound_claim(&server, "a", "growing").await;

    assert_eq!(patch(&server, &path, request("6Gi")).await.code, 403);
    assert_eq!(patch(&server, &path, request("5Gi")).await.code, 200);

    // As in Kubernetes 1.36, a status may exceed the quota.
    for size in ["6Gi", "5Gi"] {
        let allocated = json!({"status": {"allocatedResources": {"storage": size}}});
        let code = patch(&server, &format!("{path}/status"), allocated).await.code;
        assert_eq!(code, 200, "{size}");
    }

    assert_eq!(patch(&server, &path, request("2Gi")).await.code, 200);
    assert_eq!(server.post(CLAIMS, &claim("b", "growing")).await.code, 403);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_claims_volumes_and_attribute_classes_are_protected() {
    let server = TestServer::start().await;
    for (collection, object, finalizer) in [
        (CLAIMS, claim("a", ""), "kubernetes.io/pvc-protection"),
        (VOLUMES, volume("a"), "kubernetes.io/pv-protection"),
        (
            ATTRIBUTES_CLASSES,
            attributes_class("a"),
            "kubernetes.io/vac-protection",
        ),
    ] {
        let created = create(&server, collection, object).await;
        assert_eq!(created["metadata"]["finalizers"], json!([finalizer]));

        let path = format!("{collection}/a");
        assert_eq!(server.delete(&path).await.code, 200);
        assert_eq!(server.get(&path).await.code, 200, "{path}");

        let released = json!({"metadata": {"finalizers": null}});
        assert_eq!(patch(&server, &path, released).await.code, 200);
        assert_eq!(server.get(&path).await.code, 404, "{path}");
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_volume_controllers_releases_unused_objects() {
    let server = TestServer::start().await;
    let mut used = claim("web-scratch", "");
    used["spec"]["volumeName"] = "disk".into();
    used["spec"]["volumeAttributesClassName"] = "gold".into();

    create(&server, CLAIMS, used).await;
    create(&server, VOLUMES, volume("disk")).await;
    create(&server, ATTRIBUTES_CLASSES, attributes_class("gold")).await;
    create(&server, ATTRIBUTES_CLASSES, attributes_class("unused")).await;
    create(&server, PODS, pod_with_ephemeral_volume("web")).await;

    let dir = server.stop().await;
    let restarted = ApiServer::start(config(dir.path())).await.unwrap();
    let server = TestServer::run(Arc::clone(&dir), restarted.without_volume_controllers());

    let created = create(&server, CLAIMS, claim("new", "")).await;
    assert_eq!(created["metadata"].get("finalizers"), None);

    let in_use = [
        format!("{CLAIMS}/web-scratch"),
        format!("{VOLUMES}/disk"),
        format!("{ATTRIBUTES_CLASSES}/gold"),
    ];
    for path in &in_use {
        assert_eq!(server.delete(path).await.code, 200);
    }

    // The pass that releases this class has seen the other objects.
    let unused = format!("{ATTRIBUTES_CLASSES}/unused");
    assert_eq!(server.delete(&unused).await.code, 200);

    wait_until_gone(&server, &unused).await;
    for path in &in_use {
        assert_eq!(server.get(path).await.code, 200, "{path}");
    }

    server.delete(&format!("{PODS}/web?gracePeriodSeconds=0")).await;
    for path in &in_use {
        wait_until_gone(&server, path).await;
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_capacity_is_deleted_with_its_owner() {
    let server = TestServer::start().await;
    let maps = format!("{DEFAULT}/configmaps");
    let owner = create(&server, &maps, json!({"metadata": {"name": "owner"}})).await;
    let reference =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": owner["metadata"]["uid"]});
    let capacity = json!({
        "metadata": {"name": "a", "ownerReferences": [reference]},
        "storageClassName": "fast",
        "capacity": "1024Mi",
    });
    assert_eq!(create(&server, CAPACITIES, capacity).await["capacity"], "1Gi");

    server.delete(&format!("{maps}/owner")).await;
    wait_until_gone(&server, &format!("{CAPACITIES}/a")).await;

    server.stop().await;
}

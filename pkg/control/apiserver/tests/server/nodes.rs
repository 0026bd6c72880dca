//! What a compromised node can reach: the objects and tokens of its own pods, until it is revoked.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::Method;
use serde_json::{Value, json};

use crate::actor::{Actor, DEFAULT, create, grant, rule};
use crate::client::{Client, Identity};
use crate::harness::TestServer;

const TOKENS: &str = "/api/v1/namespaces/default/serviceaccounts/default/token";

fn pod(name: &str, node: &str, overrides: Value) -> Value {
    let mut pod = json!({
        "metadata": {"name": name},
        "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]},
    });
    json_patch::merge(&mut pod, &overrides);
    pod
}

fn token_request(pod: &Value, overrides: Value) -> Value {
    let metadata = &pod["metadata"];
    let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": metadata["name"], "uid": metadata["uid"]});
    let mut request = json!({"spec": {"boundObjectRef": bound}});
    json_patch::merge(&mut request["spec"], &overrides);
    request
}

async fn token_of(actor: &Actor<'_>, pod: &Value, overrides: Value) -> String {
    let issued = actor
        .post(TOKENS, &token_request(pod, overrides))
        .await
        .assert_code(201);
    issued["status"]["token"].as_str().unwrap().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_gets_no_token_for_a_pod_that_it_created() {
    let server = TestServer::start().await;
    let node = Actor::node(&server, "n1");
    let pods = format!("{DEFAULT}/pods");

    let registered = json!({"metadata": {"annotations": {"svcnet.io/not-for-kubelets": "true"}}});
    let mut with_account = pod("x", "n1", registered.clone());
    with_account["spec"]["serviceAccountName"] = "default".into();
    assert_eq!(node.post(&pods, &with_account).await.code, 403);
    assert_eq!(node.post(&pods, &pod("x", "n1", json!({}))).await.code, 403);

    // A scheduled pod relates the account to the node, so only the pod itself decides.
    create(&server, &pods, pod("scheduled", "n1", json!({}))).await;
    let own = node
        .post(&pods, &pod("x", "n1", registered))
        .await
        .assert_code(201);
    assert_eq!(own["spec"]["serviceAccountName"], "default");
    assert_eq!(node.post(TOKENS, &token_request(&own, json!({}))).await.code, 400);
    assert_eq!(
        server.post(TOKENS, &token_request(&own, json!({}))).await.code,
        400
    );

    // Without its annotation, the pod is like one that an earlier release let a node create.
    let unmarked = json!({"metadata": {"annotations": null}});
    for path in [format!("{pods}/x"), format!("{pods}/x/status")] {
        assert_eq!(node.patch(&path, &unmarked).await.code, 403, "{path}");
    }

    let media = "application/merge-patch+json";
    server
        .http(Method::PATCH, &format!("{pods}/x"), media, unmarked.to_string())
        .await
        .assert_code(200);
    assert_eq!(node.post(TOKENS, &token_request(&own, json!({}))).await.code, 400);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_changes_neither_scheduled_pods_nor_its_own_taints() {
    let server = TestServer::start().await;
    let node = Actor::node(&server, "n1");
    let pods = format!("{DEFAULT}/pods");

    create(&server, "/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    create(&server, &pods, pod("own", "n1", json!({}))).await;

    create(&server, &pods, pod("other", "n2", json!({}))).await;
    assert_eq!(
        node.delete("/api/v1/nodes/n1").await,
        403,
        "it could register again without taints"
    );

    // NodeRestriction holds even if a binding grants everything.
    grant(
        &server,
        "all",
        "system:node:n1",
        json!([rule(&["*"], "*", &["*"])]),
    )
    .await;

    let relabelled = json!({"metadata": {"labels": {"app": "bank"}}});
    let image = json!({"spec": {"containers": [{"name": "c", "image": "evil"}]}});
    let debugger = json!({"spec": {"ephemeralContainers": [{"name": "d", "image": "evil"}]}});
    let running = json!({"status": {"phase": "Running"}});
    for (path, patch, expected) in [
        ("own", &relabelled, 403),
        ("own", &image, 403),
        ("own/status", &relabelled, 403),
        ("own/ephemeralcontainers", &debugger, 403),
        ("other/status", &running, 403),
        ("own/status", &running, 200),
    ] {
        assert_eq!(
            node.patch(&format!("{pods}/{path}"), patch).await.code,
            expected,
            "{path} {patch}"
        );
    }

    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction"});
    assert_eq!(
        node.post(&format!("{pods}/other/eviction"), &eviction).await.code,
        403
    );

    let other = server.get(&format!("{pods}/other")).await.assert_code(200);
    let mut conditions = other["status"]["conditions"].as_array().into_iter().flatten();
    assert!(
        conditions.all(|condition| condition["type"] != "DisruptionTarget"),
        "{other}"
    );

    assert_eq!(
        node.post(&format!("{pods}/own/eviction"), &eviction).await.code,
        201
    );

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_restriction_applies_to_removing_the_last_finalizer() {
    let server = TestServer::start().await;
    let node = Actor::node(&server, "n1");
    let pods = format!("{DEFAULT}/pods");
    let with_finalizer = json!({"metadata": {"finalizers": ["example.com/hold"]}});
    create(&server, &pods, pod("other", "n2", with_finalizer)).await;

    grant(
        &server,
        "all",
        "system:node:n1",
        json!([rule(&["*"], "*", &["*"])]),
    )
    .await;

    let other = format!("{pods}/other");
    let no_grace_period = json!({"gracePeriodSeconds": 0}).to_string();
    server
        .http(Method::DELETE, &other, "application/json", no_grace_period)
        .await
        .assert_code(200);

    // The binding is in effect, so only admission can refuse the patches.
    assert_eq!(node.get(&format!("{DEFAULT}/secrets")).await, 200);

    let released = json!({"metadata": {"finalizers": null}});
    for path in [other.clone(), format!("{other}/status")] {
        assert_eq!(node.patch(&path, &released).await.code, 403, "{path}");
    }

    let media = "application/merge-patch+json";
    server
        .http(Method::PATCH, &other, media, released.to_string())
        .await
        .assert_code(200);
    assert_eq!(server.get(&other).await.code, 404);

    server.stop().await;
}

fn secret_reference(name: &str) -> Value {
    json!({"namespace": "kube-system", "name": name})
}

/// Creates a pod on n1 with an inline CSI volume, a ConfigMap, and a claim that a CSI volume is bound to.
async fn create_pod_with_volumes(server: &TestServer) {
    let storage = json!({"storage": "1Gi"});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": storage}});
    create(
        server,
        &format!("{DEFAULT}/persistentvolumeclaims"),
        json!({"metadata": {"name": "data"}, "spec": claim}),
    )
    .await;

    let volume = json!({
        "accessModes": ["ReadWriteOnce"],
        "capacity": storage,
        "claimRef": {"namespace": "default", "name": "data"},
        "csi": {
            "driver": "d",
            "volumeHandle": "h",
            "nodeStageSecretRef": secret_reference("stage"),
            "controllerPublishSecretRef": secret_reference("attach"),
        },
    });
    create(
        server,
        "/api/v1/persistentvolumes",
        json!({"metadata": {"name": "disk"}, "spec": volume}),
    )
    .await;

    let volumes = json!([
        {"name": "a", "csi": {"driver": "d", "nodePublishSecretRef": {"name": "inline"}}},
        {"name": "b", "persistentVolumeClaim": {"claimName": "data"}},
        {"name": "c", "configMap": {"name": "settings"}},
    ]);
    create(
        server,
        &format!("{DEFAULT}/pods"),
        pod("p", "n1", json!({"spec": {"volumes": volumes}})),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_reads_what_its_pods_and_their_volumes_refer_to() {
    let server = TestServer::start().await;
    let own = Actor::node(&server, "n1");
    let other = Actor::node(&server, "n2");
    create_pod_with_volumes(&server).await;

    // 404 is an authorized read of an object that does not exist.
    let related = [
        ("namespaces/default/secrets/inline", 404),
        ("namespaces/kube-system/secrets/stage", 404),
        ("namespaces/default/configmaps/settings", 404),
        ("namespaces/default/persistentvolumeclaims/data", 200),
        ("namespaces/default/serviceaccounts/default", 200),
        ("persistentvolumes/disk", 200),
    ];

    for (path, expected) in related {
        let path = format!("/api/v1/{path}");
        assert_eq!(own.get(&path).await, expected, "{path}");
        assert_eq!(other.get(&path).await, 403, "{path}");
    }

    assert_eq!(
        own.get("/api/v1/namespaces/kube-system/secrets/attach").await,
        403
    );

    for (namespace, is_allowed) in [("", true), ("default", false)] {
        let review = json!({"spec": {
            "user": "system:node:n1",
            "groups": ["system:nodes"],
            "resourceAttributes": {
                "verb": "get", "resource": "persistentvolumes", "namespace": namespace, "name": "disk",
            },
        }});
        let review = create(
            &server,
            "/apis/authorization.k8s.io/v1/subjectaccessreviews",
            review,
        )
        .await;
        assert_eq!(review["status"]["allowed"], is_allowed, "{namespace:?}");
    }

    let status = format!("{DEFAULT}/persistentvolumeclaims/data/status");
    let expanded = json!({"status": {"capacity": {"storage": "2Gi"}}});
    assert_eq!(own.patch(&status, &expanded).await.code, 200);
    assert_eq!(other.patch(&status, &expanded).await.code, 403);
    own.patch(&status, &json!({"status": {"phase": "Lost"}}))
        .await
        .assert_code(403);

    server
        .delete(&format!("{DEFAULT}/pods/p?gracePeriodSeconds=0"))
        .await
        .assert_code(200);

    for (path, _) in related {
        assert_eq!(own.get(&format!("/api/v1/{path}")).await, 403, "{path}");
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_reads_the_config_maps_of_its_roles() {
    let server = TestServer::start().await;
    let node = Actor::node(&server, "n1");
    let headers = "/api/v1/namespaces/kube-public/configmaps/headers";

    for (path, expected) in [
        ("/api/v1/namespaces/kube-system/configmaps/kube-proxy", 200),
        ("/api/v1/namespaces/metallb-system/configmaps", 200),
        ("/api/v1/namespaces/ingress-nginx/configmaps", 200),
        ("/api/v1/namespaces/kube-system/configmaps", 403),
        (
            "/api/v1/configmaps?fieldSelector=metadata.namespace%3Dingress-nginx",
            200,
        ),
        (
            "/api/v1/configmaps?fieldSelector=metadata.namespace!%3Dingress-nginx",
            403,
        ),
        (
            "/api/v1/configmaps?fieldSelector=metadata.namespace%3Dkube-system",
            403,
        ),
        (
            "/api/v1/namespaces/default/configmaps?fieldSelector=metadata.namespace%3Dingress-nginx",
            403,
        ),
        (headers, 403),
    ] {
        assert_eq!(node.get(path).await, expected, "{path}");
    }

    let annotations = json!({"nginx.ingress.kubernetes.io/custom-headers": "kube-public/headers"});
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let ingress =
        json!({"metadata": {"name": "web", "annotations": annotations}, "spec": {"defaultBackend": backend}});
    create(
        &server,
        "/apis/networking.k8s.io/v1/namespaces/default/ingresses",
        ingress,
    )
    .await;
    assert_eq!(node.get(headers).await, 404);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_of_pods_are_revoked_with_their_node() {
    let server = TestServer::start().await;
    let node = Actor::node(&server, "n2");
    let client = Client::anonymous(&server);
    let pod = create(&server, &format!("{DEFAULT}/pods"), pod("p", "n2", json!({}))).await;

    let vault = token_request(&pod, json!({"audiences": ["vault"]}));
    assert_eq!(
        node.post(TOKENS, &vault).await.code,
        403,
        "no volume of the pod has this audience"
    );

    // The node is revoked twice within a second.
    for _ in 0..2 {
        let token = token_of(&node, &pod, json!({})).await;
        assert_eq!(client.get_with_token("/api", &token).await, 200);
        assert_eq!(server.delete("/svcnet/v1/tokens/nodes/n2").await.code, 200);
        assert_eq!(client.get_with_token("/api", &token).await, 401);
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_token_of_a_pod_lasts_a_year() {
    let server = TestServer::start().await;
    let pod = create(&server, &format!("{DEFAULT}/pods"), pod("p", "n1", json!({}))).await;
    for (requested, expected) in [(3607, 365 * 24 * 3600), (3600, 3600)] {
        let request = token_request(&pod, json!({"expirationSeconds": requested}));
        let issued = Actor::node(&server, "n1").post(TOKENS, &request).await.body;
        let status = &issued["status"];

        let token = status["token"].as_str().unwrap();
        let payload = URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap()).unwrap();
        let claims: Value = serde_json::from_slice(&payload).unwrap();
        let issued_at = claims["iat"].as_i64().unwrap();
        assert_eq!(claims["exp"].as_i64().unwrap() - issued_at, expected);

        let reported: jiff::Timestamp = status["expirationTimestamp"].as_str().unwrap().parse().unwrap();
        assert_eq!(
            reported.as_second() - issued_at,
            requested,
            "the kubelet renews it hourly"
        );
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_is_closed_when_its_account_is_deleted() {
    let server = TestServer::start().await;
    create(
        &server,
        &format!("{DEFAULT}/serviceaccounts"),
        json!({"metadata": {"name": "spy"}}),
    )
    .await;

    grant(
        &server,
        "spy",
        "system:serviceaccount:default:spy",
        json!([rule(&["watch"], "", &["secrets"])]),
    )
    .await;

    let issued = create(
        &server,
        &format!("{DEFAULT}/serviceaccounts/spy/token"),
        json!({}),
    )
    .await;

    let secrets = format!("{DEFAULT}/secrets");
    let token = issued["status"]["token"].as_str().unwrap();
    let mut watch = Client::anonymous(&server)
        .watch(&format!("{secrets}?watch=true"), token)
        .await;

    create(&server, &secrets, json!({"metadata": {"name": "before"}})).await;
    assert_eq!(watch.next_named().await.name, "before");

    server
        .delete(&format!("{DEFAULT}/serviceaccounts/spy"))
        .await
        .assert_code(200);

    create(&server, &secrets, json!({"metadata": {"name": "after"}})).await;
    assert_eq!(watch.next().await, None);

    server.stop().await;
}

fn credential_id(id: &str) -> Value {
    json!({"authentication.kubernetes.io/credential-id": [id]})
}

/// Asks, as a kubelet does, whether the administrator may read its logs.
async fn is_allowed(kubelet: &Actor<'_>, groups: &Value, extra: Value) -> bool {
    let logs = json!({"verb": "get", "resource": "nodes", "subresource": "proxy", "name": "n1"});
    let spec = json!({"user": "svcnet-admin", "groups": groups, "extra": extra, "resourceAttributes": logs});

    let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    let review = kubelet.post(path, &json!({"spec": spec})).await.body;
    review["status"]["allowed"] == true
}

#[tokio::test(flavor = "multi_thread")]
async fn kubelets_learn_that_a_certificate_is_revoked() {
    let server = TestServer::start().await;
    let kubelet = Actor::node(&server, "n1");

    let leaked = json!(["system:masters", "system:authenticated"]);
    assert!(is_allowed(&kubelet, &leaked, Value::Null).await);

    assert_eq!(
        server.delete("/svcnet/v1/tokens/users/svcnet-admin").await.code,
        200
    );
    assert!(!is_allowed(&kubelet, &leaked, Value::Null).await);
    assert!(!is_allowed(&kubelet, &leaked, credential_id("X509SHA256=00")).await);
    assert!(is_allowed(&kubelet, &leaked, credential_id("TOKEN=later")).await);

    // Wait for the certificate that replaces the revoked one, and read its groups.
    let start = std::time::Instant::now();
    let groups = loop {
        let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
        let review = admin
            .send(
                Method::POST,
                "/apis/authentication.k8s.io/v1/selfsubjectreviews",
                "",
                &json!({}),
            )
            .await;
        if review.code == 201 {
            break review.body["status"]["userInfo"]["groups"].clone();
        }

        assert!(start.elapsed() < crate::harness::TIMEOUT, "{review}");
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    };

    assert!(
        is_allowed(&kubelet, &groups, credential_id("X509SHA256=01")).await,
        "{groups}"
    );

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_from_the_future_is_revoked_too() {
    let server = TestServer::start().await;
    let issuer = rcgen::Issuer::from_ca_cert_pem(
        &server.read("data/pki/ca.crt"),
        rcgen::KeyPair::from_pem(&server.read("data/pki/ca.key")).unwrap(),
    )
    .unwrap();

    let mut params = rcgen::CertificateParams::default();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, "system:node:shed");
    params
        .distinguished_name
        .push(rcgen::DnType::OrganizationName, "system:nodes");

    let now = rcgen::date_time_ymd(1970, 1, 1) + std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap();
    let day = std::time::Duration::from_secs(24 * 3600);
    params.not_before = now + 2 * day;
    params.not_after = now + 300 * day;

    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap();
    let client = Client::new(
        &server,
        Some(Identity::new(&certificate.pem(), &key)),
        b"http/1.1",
    );

    assert_eq!(client.get("/api/v1/services").await, 200);
    assert_eq!(server.delete("/svcnet/v1/tokens/nodes/shed").await.code, 200);
    assert_eq!(client.get("/api/v1/services").await, 401);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_deletes_only_the_released_volumes_of_its_directories() {
    const BUILT_IN: &str = "svcnet.io/local-path";
    let server = TestServer::start().await;

    for (name, provisioner, node, policy, phase, expected) in [
        ("released", BUILT_IN, "n1", "Delete", "Released", 200),
        ("bound", BUILT_IN, "n1", "Delete", "Bound", 403),
        ("retained", BUILT_IN, "n1", "Retain", "Released", 403),
        ("elsewhere", BUILT_IN, "n2", "Delete", "Released", 403),
        ("external", "example.com/disk", "n1", "Delete", "Released", 403),
    ] {
        let annotations = json!({
            "pv.kubernetes.io/provisioned-by": provisioner,
            "volume.kubernetes.io/selected-node": node,
        });
        let spec = json!({
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Gi"},
            "persistentVolumeReclaimPolicy": policy,
            "hostPath": {"path": format!("/mnt/volumes/{name}")},
        });
        let volume = json!({"metadata": {"name": name, "annotations": annotations}, "spec": spec});
        let mut volume = create(&server, "/api/v1/persistentvolumes", volume).await;

        let path = format!("/api/v1/persistentvolumes/{name}");
        volume["status"] = json!({"phase": phase});
        assert_eq!(server.put(&format!("{path}/status"), &volume).await.code, 200);

        let is_readable = Actor::node(&server, "n1").get(&path).await == 200;
        assert_eq!(is_readable, provisioner == BUILT_IN && node == "n1", "{name}");
        for (state, spec, is_allowed) in [
            ("created", json!({}), is_readable),
            ("pending", json!({}), false),
            ("created", json!({"claimRef": {"name": "other"}}), false),
        ] {
            let patch = json!({"metadata": {"annotations": {"svcnet.io/directory": state}}, "spec": spec});
            let reply = Actor::node(&server, "n1").patch(&path, &patch).await;
            assert_eq!(reply.code, if is_allowed { 200 } else { 403 }, "{name} {patch}");
        }
        assert_eq!(Actor::node(&server, "n1").delete(&path).await, expected, "{name}");
    }

    server.stop().await;
}

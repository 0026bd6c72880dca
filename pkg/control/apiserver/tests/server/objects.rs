//! Reading and writing objects over HTTP.

use http::Method;
use serde_json::{Value, json};

use crate::harness::{ROOT_CA, TestServer};

const SERVICES: &str = "/api/v1/namespaces/default/services";
pub(crate) const MAPS: &str = "/api/v1/namespaces/default/configmaps";

pub(crate) fn map(name: &str, data: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

fn service(name: &str, ip: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"clusterIP": ip, "ports": [{"port": 80}]},
    })
}

/// Returns the names of the items of a list, except the ConfigMap that each namespace has.
pub(crate) fn names(list: &Value) -> Vec<&str> {
    let items = list["items"].as_array().unwrap();
    items
        .iter()
        .map(|i| i["metadata"]["name"].as_str().unwrap())
        .filter(|name| *name != ROOT_CA)
        .collect()
}

#[tokio::test]
async fn objects_outside_namespaces_lose_a_given_one() {
    let server = TestServer::start().await;
    let classes = "/apis/networking.k8s.io/v1/ingressclasses";
    let class = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "IngressClass",
        "metadata": {"name": "edge", "namespace": "ingress"},
        "spec": {"controller": "example.com/ingress"},
    });

    let created = server.post(classes, &class).await.assert_code(201);
    assert_eq!(created["metadata"].get("namespace"), None, "{created}");

    let replaced = server
        .put(&format!("{classes}/edge"), &class)
        .await
        .assert_code(200);
    assert_eq!(replaced["metadata"].get("namespace"), None, "{replaced}");
}

#[tokio::test]
async fn an_object_is_created_read_updated_and_deleted() {
    let server = TestServer::start().await;
    let created = server
        .post(SERVICES, &service("web", "10.96.1.1"))
        .await
        .assert_code(201);
    assert_eq!(
        created["spec"]["ports"][0]["protocol"], "TCP",
        "defaults are filled in"
    );
    assert_eq!(created["metadata"]["namespace"], "default");
    assert_eq!(created["metadata"]["uid"].as_str().unwrap().len(), 36);

    let repeated = server
        .post(SERVICES, &service("web", "10.96.1.1"))
        .await
        .assert_code(409);
    assert_eq!(repeated["reason"], "AlreadyExists");
    assert_eq!(repeated["message"], "services \"web\" already exists");

    let object_path = format!("{SERVICES}/web");
    let actual = server.get(&object_path).await.assert_code(200);
    assert_eq!(actual, created);

    let mut changed = actual.clone();
    changed["metadata"]["labels"]["x"] = "y".into();
    changed["status"] = json!({"loadBalancer": {"ingress": [{"ip": "1.2.3.4"}]}});
    let updated = server.put(&object_path, &changed).await.assert_code(200);
    assert_eq!(
        updated["status"]["loadBalancer"],
        json!({}),
        "the status has a subresource of its own"
    );

    let conflict = server.put(&object_path, &changed).await.assert_code(409);
    assert_eq!(
        conflict["message"],
        "Operation cannot be fulfilled on services \"web\": the object has been modified; please apply \
         your changes to the latest version and try again"
    );

    let unchanged = server.put(&object_path, &updated).await.assert_code(200);
    assert_eq!(
        unchanged, updated,
        "a write that changes nothing takes no revision"
    );

    let deleted = server.delete(&object_path).await.assert_code(200);
    assert_eq!(deleted["kind"], "Service");
    assert_eq!(deleted["metadata"]["uid"], created["metadata"]["uid"]);

    let removed = server.get(&object_path).await.assert_code(404);
    assert_eq!(removed["message"], "services \"web\" not found");
    assert_eq!(removed["details"], json!({"name": "web", "kind": "services"}));

    server.stop().await;
}

#[tokio::test]
async fn revision_zero_is_the_same_as_none() {
    let server = TestServer::start().await;
    let object =
        |value: &str| json!({"metadata": {"name": "a", "resourceVersion": "0", "labels": {"x": value}}});

    server
        .post("/api/v1/nodes", &object("old"))
        .await
        .assert_code(201);
    for (path, value) in [("/api/v1/nodes/a", "new"), ("/api/v1/nodes/a/status", "newer")] {
        let updated = server.put(path, &object(value)).await.assert_code(200);
        assert_eq!(updated["metadata"]["labels"]["x"], value);
    }

    // An update creates a missing Lease, but needs a revision to change one.
    let lease = "/apis/coordination.k8s.io/v1/namespaces/default/leases/a";
    server.put(lease, &object("old")).await.assert_code(201);
    server.put(lease, &object("new")).await.assert_code(422);

    server.stop().await;
}

#[tokio::test]
async fn the_status_is_written_separately() {
    let server = TestServer::start().await;
    server.post(SERVICES, &service("web", "10.96.1.1")).await;
    let status = format!("{SERVICES}/web/status");
    let patch = json!({
        "spec": {"selector": {"a": "b"}},
        "status": {"loadBalancer": {"ingress": [{"ip": "1.2.3.4"}]}},
    });

    let patched = server
        .http(
            Method::PATCH,
            &status,
            "application/merge-patch+json",
            patch.to_string(),
        )
        .await
        .assert_code(200);
    assert_eq!(patched["status"]["loadBalancer"]["ingress"][0]["ip"], "1.2.3.4");
    assert_eq!(patched["spec"].get("selector"), None);

    let actual = server.get(&status).await.assert_code(200);
    assert_eq!(actual, patched);

    let none = server
        .put(&format!("{MAPS}/x/status"), &map("x", &json!({})))
        .await
        .assert_code(404);
    assert_eq!(none["reason"], "NotFound");

    server.stop().await;
}

fn secret(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

#[tokio::test]
async fn pages_of_a_list_have_one_revision() {
    // Only this test creates Secrets here.
    const SECRETS: &str = "/api/v1/namespaces/default/secrets";

    let server = TestServer::start().await;
    for i in 0..10 {
        let mut object = secret(&format!("m{i}"));
        object["metadata"]["labels"] = json!({"half": (i % 2).to_string()});
        assert_eq!(server.post(SECRETS, &object).await.code, 201);
    }

    let first = server.get(&format!("{SECRETS}?limit=4")).await.body;
    assert_eq!(names(&first), ["m0", "m1", "m2", "m3"]);
    assert_eq!(first["metadata"]["remainingItemCount"], 6);

    server.post(SECRETS, &secret("m35")).await;
    server.delete(&format!("{SECRETS}/m5")).await;

    let token = first["metadata"]["continue"].as_str().unwrap();
    let second = server
        .get(&format!("{SECRETS}?limit=4&continue={token}"))
        .await
        .body;
    assert_eq!(
        names(&second),
        ["m4", "m5", "m6", "m7"],
        "as it was when the list began"
    );
    assert_eq!(second["metadata"]["remainingItemCount"], 2);
    assert_eq!(
        second["metadata"]["resourceVersion"],
        first["metadata"]["resourceVersion"]
    );

    let token = second["metadata"]["continue"].as_str().unwrap();
    let third = server
        .get(&format!("{SECRETS}?limit=4&continue={token}"))
        .await
        .body;
    assert_eq!(names(&third), ["m8", "m9"]);
    assert_eq!(third["metadata"].get("continue"), None);
    assert_eq!(third["metadata"].get("remainingItemCount"), None);

    let odd = server
        .get(&format!("{SECRETS}?labelSelector=half%3D1&limit=2"))
        .await
        .body;
    assert_eq!(names(&odd), ["m1", "m3"]);
    assert_eq!(
        odd["metadata"].get("remainingItemCount"),
        None,
        "not told of selections"
    );

    let token = odd["metadata"]["continue"].as_str().unwrap();
    let odd = server
        .get(&format!(
            "{SECRETS}?labelSelector=half%3D1&limit=2&continue={token}"
        ))
        .await
        .body;
    assert_eq!(names(&odd), ["m7", "m9"]);

    let selected = server
        .get(&format!("{SECRETS}?fieldSelector=metadata.name%3Dm4"))
        .await
        .body;
    assert_eq!(names(&selected), ["m4"]);

    server
        .get(&format!("{SECRETS}?fieldSelector=spec.foo%3Dm4"))
        .await
        .assert_code(400);

    let all = server.get("/api/v1/secrets?limit=500").await.body;
    assert_eq!(names(&all).len(), 10);

    // The server itself has created one in kube-system.
    let all = server.get("/api/v1/configmaps?limit=500").await.body;
    assert!(names(&all).contains(&"kube-proxy"), "{all}");

    server
        .get(&format!("{SECRETS}?continue=rubbish"))
        .await
        .assert_code(400);

    let future = server
        .get(&format!("{SECRETS}?resourceVersion=99999999"))
        .await
        .assert_code(504);
    assert_eq!(future["reason"], "Timeout");

    server.stop().await;
}

#[tokio::test]
async fn bad_bodies_are_refused_with_reasons() {
    let server = TestServer::start().await;
    let mut wrong = service("web", "10.96.1.1");
    wrong["spec"]["prots"] = json!([]);
    let refused = server
        .post(&format!("{SERVICES}?fieldValidation=Strict"), &wrong)
        .await
        .assert_code(400);

    let message = refused["message"].as_str().unwrap();
    assert!(
        message.ends_with("strict decoding error: unknown field \"spec.prots\""),
        "{message}"
    );

    let body = wrong.to_string();
    let headers = [("content-type", "application/json")];
    let reply = server.http_raw(Method::POST, SERVICES, &headers, body).await;
    assert_eq!(reply.code, 201);
    assert_eq!(
        reply.headers["warning"],
        "299 - \"unknown field \\\"spec.prots\\\"\""
    );

    for (body, media, code) in [
        ("{", "application/json", 400),
        ("", "application/json", 400),
        ("[]", "application/json", 400),
        ("{}", "text/plain", 415),
        ("k8s\0\u{1}\u{2}", "application/vnd.kubernetes.protobuf", 400),
        ("a: [", "application/yaml", 400),
        (r#"{"kind":"Pod","apiVersion":"v1"}"#, "application/json", 400),
        (r#"{"kind":"Service","apiVersion":"v2"}"#, "application/json", 400),
        (
            r#"{"metadata":{"name":"x","namespace":"other"}}"#,
            "application/json",
            400,
        ),
        (
            r#"{"metadata":{"name":"Not_A_Name"},"spec":{"ports":[{"port":1}]}}"#,
            "application/json",
            422,
        ),
        (r#"{"spec":{"ports":[{"port":1}]}}"#, "application/json", 422),
        (
            r#"{"metadata":{"name":"x"},"spec":{"ports":"many"}}"#,
            "application/json",
            400,
        ),
    ] {
        let reply = server.http(Method::POST, SERVICES, media, body).await;
        assert_eq!(reply.code, code, "{body} {reply}");
        assert_eq!(reply.body["kind"], "Status", "{body}");
    }

    server
        .http(Method::POST, SERVICES, "application/json", vec![b' '; 4 << 20])
        .await
        .assert_code(413);

    server.stop().await;
}

#[tokio::test]
async fn yaml_is_read_and_names_are_generated() {
    let server = TestServer::start().await;
    let yaml = "apiVersion: v1\nkind: ConfigMap\nmetadata: {generateName: gen-}\ndata: {a: b}\n";
    let first = server
        .http(Method::POST, MAPS, "application/yaml", yaml)
        .await
        .assert_code(201);
    let second = server
        .http(Method::POST, MAPS, "application/yaml", yaml)
        .await
        .body;

    let name = first["metadata"]["name"].as_str().unwrap();
    assert!(name.starts_with("gen-"));
    assert_eq!(name.len(), 9);
    assert_ne!(first["metadata"]["name"], second["metadata"]["name"]);

    server.stop().await;
}

#[tokio::test]
async fn a_dry_run_stores_nothing() {
    let server = TestServer::start().await;
    let created = server
        .post(&format!("{MAPS}?dryRun=All"), &map("m", &json!({"a": "b"})))
        .await
        .assert_code(201);
    assert_eq!(created["data"]["a"], "b");
    assert_eq!(server.get(&format!("{MAPS}/m")).await.code, 404);

    server.post(MAPS, &map("m", &json!({}))).await;
    server
        .delete(&format!("{MAPS}/m?dryRun=All"))
        .await
        .assert_code(200);
    assert_eq!(server.get(&format!("{MAPS}/m")).await.code, 200);
    assert_eq!(server.delete(&format!("{MAPS}/m?dryRun=Some")).await.code, 422);

    server.stop().await;
}

#[tokio::test]
async fn tables_and_metadata_are_served_on_request() {
    let server = TestServer::start().await;
    server.post(SERVICES, &service("web", "10.96.1.1")).await;

    let table = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
    let reply = server
        .http_raw(Method::GET, SERVICES, &[("accept", table)], "")
        .await;
    let document = reply.json();
    assert_eq!(document["kind"], "Table");
    assert_eq!(document["columnDefinitions"][0]["name"], "Name");
    assert_eq!(document["rows"][1]["cells"][0], "web");
    assert_eq!(document["rows"][1]["object"]["kind"], "PartialObjectMetadata");

    let partial = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
    let reply = server
        .http_raw(Method::GET, SERVICES, &[("accept", partial)], "")
        .await;
    let document = reply.json();
    assert_eq!(names(&document), ["kubernetes", "web"]);
    assert_eq!(document["items"][1].get("spec"), None);

    let reply = server
        .http_raw(Method::GET, &format!("{SERVICES}?pretty=true"), &[], "")
        .await;
    assert_eq!(reply.headers["content-type"], "application/json");
    assert!(
        reply
            .body
            .starts_with(b"{\n  \"kind\": \"ServiceList\",\n  \"apiVersion\"")
    );

    server.stop().await;
}

#[tokio::test]
async fn long_lists_are_compressed() {
    let server = TestServer::start().await;
    for i in 0..20 {
        server
            .post(MAPS, &map(&format!("m{i}"), &json!({"text": "x".repeat(20_000)})))
            .await;
    }

    let reply = server
        .http_raw(Method::GET, MAPS, &[("accept-encoding", "gzip")], "")
        .await;
    assert_eq!(reply.headers["content-encoding"], "gzip");

    let mut plain = String::new();
    std::io::Read::read_to_string(&mut flate2::read::GzDecoder::new(&reply.body[..]), &mut plain).unwrap();
    assert_eq!(names(&serde_json::from_str(&plain).unwrap()).len(), 20);
    assert!(reply.body.len() < plain.len() / 10);

    server.stop().await;
}

fn client_key_line(text: &str) -> String {
    text.lines()
        .find(|l| l.contains("client-key-data"))
        .unwrap()
        .to_string()
}

#[tokio::test]
async fn objects_survive_a_restart() {
    let server = TestServer::start().await;
    let created = server.post(SERVICES, &service("web", "10.96.1.1")).await.body;

    let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "n1"}});
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    assert_eq!(server.post(leases, &lease).await.code, 201);

    // Leases of other programs' leader elections survive a restart, and deleted ones stay deleted.
    let elections = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
    let election_lease = server.post(elections, &lease).await.body;
    let mut renewed = election_lease.clone();
    renewed["spec"] = json!({"holderIdentity": "me"});

    let election_lease = server
        .put(&format!("{elections}/n1"), &renewed)
        .await
        .assert_code(200);

    let finished =
        json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "over"}});
    assert_eq!(server.post(elections, &finished).await.code, 201);
    assert_eq!(server.delete(&format!("{elections}/over")).await.code, 200);

    let config = std::fs::read(&server.kubeconfig).unwrap();
    let dir = server.stop().await;
    let server = TestServer::start_with(dir, Vec::new()).await;

    assert_eq!(
        server.get(&format!("{SERVICES}/web")).await.assert_code(200),
        created
    );
    assert_eq!(
        server.get(&format!("{leases}/n1")).await.code,
        404,
        "heartbeats are in memory alone"
    );
    assert_eq!(
        server.get(&format!("{elections}/n1")).await.assert_code(200),
        election_lease
    );
    assert_eq!(server.get(&format!("{elections}/over")).await.code, 404);

    let before = String::from_utf8(config).unwrap();
    let after = std::fs::read_to_string(&server.kubeconfig).unwrap();
    assert_eq!(
        client_key_line(&before),
        client_key_line(&after),
        "certificates outlive a restart"
    );

    server.stop().await;
}

#[tokio::test]
async fn default_objects_are_restored() {
    let server = TestServer::start().await;
    let before = server.get(&format!("{SERVICES}/kubernetes")).await.body;
    assert_eq!(before["spec"]["clusterIP"], "10.96.0.1");
    assert_eq!(server.delete(&format!("{SERVICES}/kubernetes")).await.code, 200);

    let start = std::time::Instant::now();
    while server.get(&format!("{SERVICES}/kubernetes")).await.code != 200 {
        assert!(start.elapsed() < crate::harness::TIMEOUT);
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }

    server.stop().await;
}

#[tokio::test]
async fn updates_create_some_kinds() {
    let server = TestServer::start().await;
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    let mut lease =
        json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "n1"}});
    let object_path = format!("{leases}/n1");
    assert_eq!(server.put(&object_path, &lease).await.code, 201);

    server.delete(&object_path).await;
    lease["metadata"]["resourceVersion"] = "7".into();
    assert_eq!(
        server.put(&object_path, &lease).await.code,
        404,
        "who renews what is lost must see it"
    );
    assert_eq!(
        server.put(&format!("{MAPS}/m"), &map("m", &json!({}))).await.code,
        404
    );

    server.stop().await;
}

#[tokio::test]
async fn an_idle_server_is_small() {
    let server = TestServer::start().await;
    for i in 0..200 {
        assert_eq!(
            server.post(MAPS, &map(&format!("m{i}"), &json!({}))).await.code,
            201
        );
    }

    server.get("/openapi/v3/api/v1").await;

    // Read-only anonymous pages are the relocated constants of this test binary.
    let mut kib = 0;
    let mut is_writable = false;
    for line in std::fs::read_to_string("/proc/self/smaps").unwrap().lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["Anonymous:", size, _] if is_writable => kib += size.parse::<u64>().unwrap(),
            [range, permissions, ..] if !range.ends_with(':') => is_writable = permissions.contains('w'),
            _ => {}
        }
    }
    println!("resident without files: {kib} KiB");

    // Resident program text depends on the profile and the page cache. This test only detects gross errors.
    // The benchmark measures the actual size.
    assert!((1..12 << 10).contains(&kib), "{kib} KiB");

    server.stop().await;
}

#[tokio::test]
async fn root_paths() {
    let server = TestServer::start().await;
    let reply = server.http_raw(Method::GET, "/readyz?verbose", &[], "").await;
    let text = String::from_utf8(reply.body.to_vec()).unwrap();
    assert_eq!(reply.code, 200);
    assert!(text.contains("[+]store ok"), "{text}");
    assert!(text.contains("readyz check passed"), "{text}");

    let reply = server.http_raw(Method::GET, "/metrics", &[], "").await;
    assert!(reply.body.starts_with(b"svcnet_up 1\n"));

    let api = server.get("/openapi/v3").await.body;
    let path = api["paths"]["api/v1"]["serverRelativeURL"].as_str().unwrap();
    let document = server.get(path).await.assert_code(200);
    assert!(
        document["components"]["schemas"]
            .get("io.k8s.api.core.v1.Service")
            .is_some()
    );

    let v2 = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json";
    let reply = server.http_raw(Method::GET, "/apis", &[("accept", v2)], "").await;
    assert_eq!(
        reply.headers["content-type"],
        "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
    );

    let groups = reply.json();
    assert!(names(&groups).contains(&"discovery.k8s.io"));

    for (method, path, code) in [
        (Method::GET, "/api/v2", 404),
        (Method::GET, "/api/v1/gadgets", 404),
        (Method::GET, "/apis/none.example", 404),
        (Method::POST, "/version", 405),
        (Method::PUT, "/api/v1/services", 405),
        (Method::GET, "/api/v1/namespaces/default/pods/x/log", 404),
        (Method::GET, "/%ff", 404),
        (Method::GET, "/openapi/v1", 404),
    ] {
        let reply = server.http(method, path, "application/json", "").await;
        assert_eq!(reply.code, code, "{path}");
        assert_eq!(reply.body["kind"], "Status", "{path}");
    }

    server.stop().await;
}

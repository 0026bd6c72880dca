//! Refusals of each verb on each kind for each kind of caller, and their lines in the audit log.

use std::fmt;
use std::sync::Arc;

use http::Method;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use svcnet_api::{Kind, registry};

use crate::client::Client;
use crate::harness::{TestServer, enable_audit_log};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verb {
    Get,
    List,
    Watch,
    Create,
    Update,
    Patch,
    Delete,
    DeleteCollection,
    /// A POST to a path that is not a resource.
    Post,
}

const RESOURCE_VERBS: [Verb; 8] = [
    Verb::Get,
    Verb::List,
    Verb::Watch,
    Verb::Create,
    Verb::Update,
    Verb::Patch,
    Verb::Delete,
    Verb::DeleteCollection,
];

impl Verb {
    /// The name in messages and in the audit log.
    fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::List => "list",
            Self::Watch => "watch",
            Self::Create => "create",
            Self::Update => "update",
            Self::Patch => "patch",
            Self::Delete => "delete",
            Self::DeleteCollection => "deletecollection",
            Self::Post => "post",
        }
    }

    fn method(self) -> Method {
        match self {
            Self::Get | Self::List | Self::Watch => Method::GET,
            Self::Create | Self::Post => Method::POST,
            Self::Update => Method::PUT,
            Self::Patch => Method::PATCH,
            Self::Delete | Self::DeleteCollection => Method::DELETE,
        }
    }

    fn is_read(self) -> bool {
        matches!(self, Self::Get | Self::List | Self::Watch)
    }

    fn names_an_object(self) -> bool {
        matches!(self, Self::Get | Self::Update | Self::Patch | Self::Delete)
    }
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

fn path(kind: &Kind, verb: Verb) -> String {
    let root = if kind.group.is_empty() {
        format!("/api/{}", kind.version)
    } else {
        format!("/apis/{}/{}", kind.group, kind.version)
    };
    let scope = if kind.namespaced {
        "/namespaces/default"
    } else {
        ""
    };

    let name = if verb.names_an_object() { "/theirs" } else { "" };
    let watch = if verb == Verb::Watch {
        "?watch=true&timeoutSeconds=1"
    } else {
        ""
    };
    format!("{root}{scope}/{}{name}{watch}", kind.plural)
}

struct Caller<'a> {
    description: &'a str,
    client: &'a Client,
    token: &'a str,
    /// The user in the audit log.
    user: &'a str,
    code: u16,
    /// The reason in the audit log, if the response does not contain it.
    reason: Option<&'a str>,
}

impl Caller<'_> {
    async fn assert_refused(&self, server: &TestServer, verb: Verb, path: &str) -> Value {
        let context = format!("{} may not {verb} {path}", self.description);
        let bearer = format!("Bearer {}", self.token);

        // The user agent identifies the line in the audit log.
        let agent = format!("matrix/{}", context.replace(' ', "-"));
        let media = match verb {
            Verb::Patch => "application/merge-patch+json",
            _ => "application/json",
        };
        let mut headers = vec![("user-agent", agent.as_str()), ("content-type", media)];

        if !self.token.is_empty() {
            headers.push(("authorization", bearer.as_str()));
        }

        let reply = self.client.request(verb.method(), path, &headers, "{}").await;
        let body: Value =
            serde_json::from_slice(&reply.body.collect().await.unwrap().to_bytes()).unwrap_or_default();
        assert_eq!(reply.code, self.code, "{context}: {body}");
        assert_eq!(body["status"], "Failure", "{context}");

        let line = server.wait_for_audit_event_of(&agent).await;
        assert_eq!(line["user"]["username"], self.user, "{context}: {line}");
        assert_eq!(line["responseStatus"]["code"], self.code, "{context}: {line}");
        assert_eq!(
            line["annotations"]["authorization.k8s.io/decision"], "forbid",
            "{context}: {line}"
        );
        assert_eq!(line["requestURI"], path, "{context}: {line}");

        if let Some(reason) = self.reason {
            let logged = line["annotations"]["svcnet.io/reason"]
                .as_str()
                .unwrap_or_default();
            assert!(logged.contains(reason), "{context}: {line}");
        }

        assert_eq!(line["verb"], verb.name(), "{context}: {line}");
        let resource = line["objectRef"]["resource"].as_str().unwrap_or("tokens");
        assert!(
            path.contains(resource) || path.ends_with("renew"),
            "{context}: {line}"
        );

        body
    }
}

/// Returns kube-apiserver's message for a request that the role does not allow.
fn forbidden_message(user: &str, verb: Verb, kind: &Kind) -> String {
    let object = if verb.names_an_object() { " \"theirs\"" } else { "" };
    let scope = if kind.namespaced {
        "in the namespace \"default\""
    } else if verb.names_an_object() && kind.plural == "namespaces" {
        "in the namespace \"theirs\""
    } else {
        "at the cluster scope"
    };
    format!(
        "{}{object} is forbidden: User \"{user}\" cannot {verb} resource \"{}\" in API group \"{}\" {scope}",
        kind.resource(),
        kind.plural,
        kind.group
    )
}

/// Returns the status code of a read. It does not wait for the body, which ends only with the watch.
async fn status_of_read(client: &Client, path: &str, token: &str) -> u16 {
    let bearer = format!("Bearer {token}");
    client
        .request(Method::GET, path, &[("authorization", &bearer)], "")
        .await
        .code
}

async fn audited_server() -> TestServer {
    TestServer::start_with_config(Arc::new(tempfile::tempdir().unwrap()), enable_audit_log).await
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_requests_are_refused_and_audited() {
    let server = audited_server().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let anonymous = Client::anonymous(&server);

    let revoked = admin.create_token_with_id(json!({"role": "admin"})).await;
    assert_eq!(
        anonymous.get_with_token("/api/v1/pods", &revoked.token).await,
        200
    );

    admin.revoke(&revoked.id).await;
    let expired = admin
        .create_token_with_id(json!({"role": "admin", "ttlSeconds": 1}))
        .await;

    // The token is valid until its last second is over.
    while anonymous.get_with_token("/api/v1/pods", &expired.token).await != 401 {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }

    let expiry = format!("token {} expired", expired.id);
    let forged = format!("{}.{}", revoked.id, "0".repeat(40));
    let callers = [
        ("a stranger", "", None),
        (
            "a revoked token",
            revoked.token.as_str(),
            Some("unknown or revoked"),
        ),
        ("an expired token", expired.token.as_str(), Some(expiry.as_str())),
        ("a forged token", forged.as_str(), Some("unknown or revoked")),
    ];

    for (description, token, reason) in callers {
        let caller = Caller {
            description,
            client: &anonymous,
            token,
            user: "system:anonymous",
            code: 401,
            reason,
        };

        for kind in registry::kinds() {
            for verb in RESOURCE_VERBS {
                let path = path(kind, verb);
                let body = caller.assert_refused(&server, verb, &path).await;
                assert_eq!(body["message"], "Unauthorized");
                assert_eq!(body["reason"], "Unauthorized");
            }
        }
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_viewer_cannot_write_or_read_secrets() {
    let server = audited_server().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::anonymous(&server);
    let token = admin
        .create_token(json!({"role": "viewer", "user": "alice"}))
        .await;

    let viewer = Caller {
        description: "a viewer",
        client: &client,
        token: &token,
        user: "alice",
        code: 403,
        reason: None,
    };

    for kind in registry::kinds() {
        for verb in RESOURCE_VERBS {
            let path = path(kind, verb);
            if verb.is_read() && !["secrets", "bgppeers"].contains(&kind.plural) {
                let code = status_of_read(&client, &path, &token).await;
                assert_eq!(code, if verb.names_an_object() { 404 } else { 200 }, "{path}");
                continue;
            }

            let body = viewer.assert_refused(&server, verb, &path).await;
            assert_eq!(body["message"], forbidden_message("alice", verb, kind));
            assert_eq!(body["reason"], "Forbidden");
        }
    }

    for path in ["/svcnet/v1/tokens", "/svcnet/v1/renew"] {
        viewer.assert_refused(&server, Verb::Post, path).await;
    }

    assert_eq!(client.get_with_token("/metrics", &token).await, 200);

    server.stop().await;
}

async fn create(admin: &Client, path: &str, object: Value) {
    let created = admin.send(Method::POST, path, "", &object).await;
    assert_eq!(created.code, 201, "{path}: {created}");
}

/// Creates objects of another node, and a Secret that no pod needs.
async fn create_foreign_objects(admin: &Client) {
    for nodes in ["/api/v1/nodes", "/apis/storage.k8s.io/v1/csinodes"] {
        create(admin, nodes, json!({"metadata": {"name": "theirs"}})).await;
    }

    let container = json!([{"name": "c", "image": "i"}]);
    let pod = json!({"metadata": {"name": "theirs"}, "spec": {"nodeName": "n2", "containers": container}});
    create(admin, "/api/v1/namespaces/default/pods", pod).await;

    let involved = json!({"kind": "Pod", "name": "theirs", "namespace": "default"});
    let event = json!({"metadata": {"name": "theirs"}, "involvedObject": involved, "source": {"host": "n2"}});
    create(admin, "/api/v1/namespaces/default/events", event).await;
    create(
        admin,
        LEASES,
        json!({"metadata": {"name": "theirs"}, "spec": {"holderIdentity": "n2"}}),
    )
    .await;

    create(
        admin,
        "/api/v1/namespaces/default/secrets",
        json!({"metadata": {"name": "theirs"}}),
    )
    .await;

    let labels = json!({"metallb.io/node": "n2"});
    create(
        admin,
        "/apis/metallb.io/v1beta1/namespaces/default/servicel2statuses",
        json!({"metadata": {"name": "theirs", "labels": labels}}),
    )
    .await;
}

/// Whether a node may read objects that are not related to it, as documented.
fn node_may_read(verb: Verb, kind: &Kind) -> bool {
    match (kind.group, kind.plural) {
        ("gateway.networking.k8s.io" | "metallb.io" | "discovery.k8s.io" | "node.k8s.io", _) => true,
        ("networking.k8s.io", plural) => plural != "ipaddresses",
        (_, "csidrivers" | "namespaces" | "nodes" | "pods" | "services") => true,
        (_, "endpoints") => verb == Verb::Get,
        ("", "events" | "persistentvolumeclaims" | "replicationcontrollers") => verb == Verb::List,
        (_, "daemonsets" | "deployments" | "jobs" | "replicasets" | "statefulsets") => verb == Verb::List,
        _ => false,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_cannot_write_objects_of_others() {
    let server = audited_server().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::anonymous(&server);
    let token = admin.create_token(json!({"role": "node", "node": "n1"})).await;
    create_foreign_objects(&admin).await;

    let node = Caller {
        description: "a node",
        client: &client,
        token: &token,
        user: "system:node:n1",
        code: 403,
        reason: None,
    };

    for kind in registry::kinds() {
        let is_node_writable = matches!(
            kind.plural,
            "nodes" | "csinodes" | "pods" | "events" | "leases" | "servicel2statuses"
        );
        for verb in RESOURCE_VERBS {
            let path = path(kind, verb);
            if verb.is_read() {
                let code = status_of_read(&client, &path, &token).await;
                assert_eq!(code != 403, node_may_read(verb, kind), "{verb} {path}: {code}");
                continue;
            }

            // For these kinds the object decides, so that missing objects get another response.
            let depends_on_object = verb == Verb::Create || kind.plural == "leases";
            if is_node_writable && depends_on_object && verb != Verb::DeleteCollection {
                continue;
            }

            if is_node_writable && verb == Verb::Delete && kind.plural == "events" {
                let body = node.assert_refused(&server, verb, &path).await;
                assert_eq!(body["message"], forbidden_message("system:node:n1", verb, kind));
                continue;
            }

            let body = node.assert_refused(&server, verb, &path).await;
            assert_eq!(body["reason"], "Forbidden", "{body}");
            if !is_node_writable {
                assert_eq!(body["message"], forbidden_message("system:node:n1", verb, kind));
            }
        }
    }

    let theirs = format!("{LEASES}/theirs");
    for verb in [Verb::Update, Verb::Patch, Verb::Delete] {
        let body = node.assert_refused(&server, verb, &theirs).await;
        assert_eq!(
            body["message"],
            format!(
                "leases.coordination.k8s.io \"theirs\" is forbidden: User \"system:node:n1\" cannot {verb} \
                 resource \"leases\" in API group \"coordination.k8s.io\" in the namespace \
                 \"kube-node-lease\": can only access node lease with the same name as the requesting node"
            )
        );
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_cannot_create_objects_of_another() {
    let server = audited_server().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::anonymous(&server);
    let token = admin.create_token(json!({"role": "node", "node": "n1"})).await;
    let involved = json!({"kind": "Node", "name": "n1"});
    let container = json!([{"name": "c", "image": "i"}]);

    for (path, object) in [
        ("/api/v1/nodes", json!({"metadata": {"name": "n2"}})),
        (
            "/api/v1/namespaces/default/pods",
            json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n2", "containers": container}}),
        ),
        (
            "/api/v1/namespaces/default/events",
            json!({"metadata": {"name": "e"}, "involvedObject": involved, "source": {"host": "n2"}}),
        ),
        (
            "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases",
            json!({"metadata": {"name": "n2"}, "spec": {}}),
        ),
        (
            "/apis/coordination.k8s.io/v1/namespaces/default/leases",
            json!({"metadata": {"name": "n1"}, "spec": {}}),
        ),
    ] {
        let reply = client.send(Method::POST, path, &token, &object).await;
        assert_eq!(reply.code, 403, "{path}: {reply}");

        let name = object["metadata"]["name"].as_str().unwrap();
        let line = server
            .wait_for_audit_event(path, |line| {
                line["requestURI"] == path && line["verb"] == "create"
            })
            .await;

        // A Lease in another namespace is refused before the body is read.
        if !path.ends_with("default/leases") {
            assert_eq!(line["objectRef"]["name"], name, "{line}");
        }
        assert_eq!(line["responseStatus"]["reason"], "Forbidden");
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_are_read_by_nodes_whose_pods_name_them() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::anonymous(&server);
    let n1 = admin.create_token(json!({"role": "node", "node": "n1"})).await;
    let n2 = admin.create_token(json!({"role": "node", "node": "n2"})).await;

    for name in ["needed", "other"] {
        let secret = json!({"metadata": {"name": name}});
        admin
            .send(Method::POST, "/api/v1/namespaces/default/secrets", "", &secret)
            .await;
    }

    let secret = "/api/v1/namespaces/default/secrets/needed";
    assert_eq!(client.get_with_token(secret, &n1).await, 403);

    let pod = json!({
        "metadata": {"name": "p"},
        "spec": {
            "nodeName": "n1",
            "containers": [{"name": "c", "image": "i"}],
            "volumes": [{"name": "v", "secret": {"secretName": "needed"}}],
        },
    });
    admin
        .send(Method::POST, "/api/v1/namespaces/default/pods", "", &pod)
        .await
        .assert_code(201);
    assert_eq!(client.get_with_token(secret, &n1).await, 200);

    // The node lists the Secret by its name, as a kubelet does.
    let list = "/api/v1/namespaces/default/secrets?fieldSelector=metadata.name%3Dneeded";
    let listed = client
        .send(Method::GET, list, &n1, &Value::Null)
        .await
        .assert_code(200);
    assert_eq!(listed["items"].as_array().unwrap().len(), 1);

    let refused = client
        .send(Method::GET, secret, &n2, &Value::Null)
        .await
        .assert_code(403);
    assert_eq!(
        refused["message"],
        "secrets \"needed\" is forbidden: User \"system:node:n2\" cannot get resource \"secrets\" in API \
         group \"\" in the namespace \"default\": no relationship found between node 'n2' and this object"
    );
    assert_eq!(refused["details"]["causes"][0]["reason"], "SecretNotReferenced");

    for path in [
        "/api/v1/secrets",
        "/api/v1/namespaces/default/secrets",
        "/api/v1/namespaces/default/secrets/other",
    ] {
        assert_eq!(client.get_with_token(path, &n1).await, 403, "{path}");
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_audited_and_heartbeats_are_not() {
    let server = audited_server().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let maps = "/api/v1/namespaces/default/configmaps";
    let created = admin
        .send(
            Method::POST,
            maps,
            "",
            &json!({"metadata": {"generateName": "a-"}, "data": {"secret": "content"}}),
        )
        .await
        .assert_code(201);

    let name = created["metadata"]["name"].as_str().unwrap().to_string();
    let lease = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    admin
        .send(
            Method::POST,
            lease,
            "",
            &json!({"metadata": {"name": "l"}, "spec": {}}),
        )
        .await
        .assert_code(201);
    assert_eq!(admin.get(&format!("{maps}/{name}")).await, 200);

    let headers = [
        ("impersonate-user", "bob"),
        ("impersonate-group", "system:masters"),
        ("content-type", "application/merge-patch+json"),
        ("audit-id", "ticket-7"),
    ];
    let reply = admin
        .request(
            Method::PATCH,
            &format!("{maps}/{name}"),
            &headers,
            r#"{"data": {}}"#,
        )
        .await;
    assert_eq!(reply.code, 200);
    assert_eq!(reply.headers["audit-id"], "ticket-7");

    let invalid = json!({"metadata": {"name": "B"}}).to_string();
    let reply = admin
        .request(
            Method::POST,
            maps,
            &[("content-type", "application/json")],
            invalid,
        )
        .await;
    assert_eq!(reply.code, 422);

    let audit_id = reply.headers["audit-id"].to_str().unwrap().to_string();
    admin
        .send(Method::DELETE, &format!("{maps}/{name}"), "", &Value::Null)
        .await
        .assert_code(200);

    let deleted = server
        .wait_for_audit_event("the deletion", |line| line["verb"] == "delete")
        .await;
    assert_eq!(deleted["objectRef"]["name"], name.as_str());

    check_lines(&server.audit_events(), &name, &["ticket-7", &audit_id]);

    server.stop().await;
}

/// `ids` are the audit IDs of the second and third line.
fn check_lines(lines: &[Value], name: &str, ids: &[&str]) {
    let maps: Vec<&Value> = lines
        .iter()
        .filter(|l| l["objectRef"]["resource"] == "configmaps")
        .collect();
    let expected = [
        (Verb::Create, 201),
        (Verb::Patch, 200),
        (Verb::Create, 422),
        (Verb::Delete, 200),
    ];
    assert_eq!(maps.len(), expected.len(), "{maps:#?}");

    for (line, (verb, code)) in maps.iter().zip(expected) {
        assert_eq!(line["verb"], verb.name(), "{line}");
        assert_eq!(line["responseStatus"]["code"], code, "{line}");
    }

    assert_eq!(maps[1]["auditID"], ids[0]);
    assert_eq!(maps[2]["auditID"], ids[1]);
    assert_eq!(maps[0]["objectRef"]["name"], name, "the name that was generated");
    assert_eq!(maps[0]["user"]["username"], "svcnet-admin");
    assert_eq!(maps[0]["sourceIPs"], json!(["127.0.0.1"]));
    assert_eq!(maps[1]["user"]["username"], "svcnet-admin");
    assert_eq!(maps[1]["impersonatedUser"]["username"], "bob");
    assert_eq!(maps[2]["responseStatus"]["reason"], "Invalid");

    assert!(
        !lines.iter().any(|l| l["objectRef"]["resource"] == "leases"),
        "{lines:#?}"
    );
    assert!(
        !serde_json::to_string(lines).unwrap().contains("content\""),
        "no contents"
    );
}

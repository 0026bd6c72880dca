//! Requests as any user, by impersonation, and the RBAC objects that tests need for them.

use http::Method;
use serde_json::{Value, json};

use crate::harness::{Reply, TestServer};

pub const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
pub const DEFAULT: &str = "/api/v1/namespaces/default";

pub struct Actor<'a> {
    server: &'a TestServer,
    user: String,
    group: Option<&'a str>,
}

impl<'a> Actor<'a> {
    pub fn user(server: &'a TestServer, name: &str) -> Self {
        Self {
            server,
            user: name.to_string(),
            group: None,
        }
    }

    pub fn node(server: &'a TestServer, name: &str) -> Self {
        Self::user(server, &format!("system:node:{name}")).in_group("system:nodes")
    }

    pub fn in_group(self, group: &'a str) -> Self {
        Self {
            group: Some(group),
            ..self
        }
    }

    pub async fn send(&self, method: Method, path: &str, media: &str, body: &Value) -> Reply {
        let mut headers = vec![("impersonate-user", self.user.as_str()), ("content-type", media)];
        if let Some(group) = self.group {
            headers.push(("impersonate-group", group));
        }

        self.server
            .http_raw(method, path, &headers, body.to_string())
            .await
            .into_reply()
    }

    pub async fn get(&self, path: &str) -> u16 {
        self.send(Method::GET, path, "application/json", &json!({}))
            .await
            .code
    }

    pub async fn delete(&self, path: &str) -> u16 {
        self.send(Method::DELETE, path, "application/json", &json!({}))
            .await
            .code
    }

    pub async fn post(&self, path: &str, body: &Value) -> Reply {
        self.send(Method::POST, path, "application/json", body).await
    }

    pub async fn patch(&self, path: &str, body: &Value) -> Reply {
        self.send(Method::PATCH, path, "application/merge-patch+json", body)
            .await
    }

    pub async fn can(&self, verb: &str, group: &str, resource: &str) -> bool {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let attributes = json!({
            "verb": verb,
            "group": group,
            "resource": resource,
            "subresource": subresource,
            "namespace": "default",
        });
        let review = json!({"spec": {"resourceAttributes": attributes}});

        let review = self
            .post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &review)
            .await
            .assert_code(201);
        review["status"]["allowed"] == true
    }
}

/// Creates an object as the administrator.
pub async fn create(server: &TestServer, path: &str, object: Value) -> Value {
    let created = server.post(path, &object).await;
    assert_eq!(created.code, 201, "{path}: {created}");
    created.body
}

pub fn rule(verbs: &[&str], group: &str, resources: &[&str]) -> Value {
    json!({"verbs": verbs, "apiGroups": [group], "resources": resources})
}

pub fn binding(name: &str, user: &str, kind: &str, role: &str) -> Value {
    json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "metadata": {"name": name},
        "subjects": [{"kind": "User", "name": user}],
        "roleRef": {"kind": kind, "name": role},
    })
}

/// Grants rules to a user in the whole cluster.
pub async fn grant(server: &TestServer, name: &str, user: &str, rules: Value) {
    create(
        server,
        &format!("{RBAC}/clusterroles"),
        json!({"metadata": {"name": name}, "rules": rules}),
    )
    .await;

    create(
        server,
        &format!("{RBAC}/clusterrolebindings"),
        binding(name, user, "ClusterRole", name),
    )
    .await;
}

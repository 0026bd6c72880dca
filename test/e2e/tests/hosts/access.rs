//! A Kubernetes API server with RBAC: it admits what the rules of a manifest allow, and passes that on to
//! svcnet's own server.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_runtime::connect;
use tokio::net::TcpListener;

/// What a server with RBAC derives from a request (k8s.io/apiserver: `RequestInfo`).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Attributes {
    verb: &'static str,
    group: String,
    /// With the subresource, as in `nodes/status`.
    resource: String,
    namespace: String,
    name: String,
}

impl Attributes {
    /// `None` for discovery and other paths without objects.
    fn parse(method: &Method, path: &str, query: &str) -> Option<Self> {
        let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
        let (group, mut rest) = match parts[..] {
            ["api", _, ref rest @ ..] => ("", rest),
            ["apis", group, _, ref rest @ ..] => (group, rest),
            _ => return None,
        };

        let mut namespace = "";
        if let ["namespaces", name, inner @ ..] = rest
            && !inner.is_empty()
        {
            namespace = name;
            rest = inner;
        }
        let (plural, name, subresource) = match rest {
            [] => return None,
            [plural] => (*plural, "", None),
            [plural, name, more @ ..] => (*plural, *name, more.first()),
        };

        // A list of one name counts as a request for that name.
        let selected = query
            .split('&')
            .find_map(|pair| pair.strip_prefix("fieldSelector="));
        let selected = selected
            .unwrap_or_default()
            .replace("%3D", "=")
            .replace("%2C", ",");
        let by_field = selected
            .split(',')
            .find_map(|field| field.strip_prefix("metadata.name="));

        let verb = match *method {
            Method::GET if query.split('&').any(|pair| pair == "watch=true") => "watch",
            Method::GET if name.is_empty() => "list",
            Method::GET => "get",
            Method::POST => "create",
            Method::PUT => "update",
            Method::PATCH => "patch",
            Method::DELETE if name.is_empty() => "deletecollection",
            _ => "delete",
        };
        let name = if name.is_empty() {
            by_field.unwrap_or_default()
        } else {
            name
        };

        Some(Self {
            verb,
            group: group.to_string(),
            resource: subresource.map_or_else(|| plural.to_string(), |sub| format!("{plural}/{sub}")),
            namespace: namespace.to_string(),
            name: name.to_string(),
        })
    }
}

/// One permission of an account, as a manifest grants it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Permission {
    pub(crate) account: String,
    /// Empty for the whole cluster.
    namespace: String,
    pub(crate) verb: String,
    group: String,
    pub(crate) resource: String,
    /// Empty for all.
    names: Vec<String>,
}

impl Permission {
    fn allows(&self, account: &str, attributes: &Attributes) -> bool {
        self.account == account
            && (self.namespace.is_empty() || self.namespace == attributes.namespace)
            && self.verb == attributes.verb
            && self.group == attributes.group
            && self.resource == attributes.resource
            && (self.names.is_empty() || self.names.contains(&attributes.name))
    }
}

fn strings(value: &Value) -> Vec<String> {
    let Some(items) = value.as_array() else {
        return Vec::new();
    };
    items
        .iter()
        .filter_map(Value::as_str)
        .map(str::to_string)
        .collect()
}

/// The permissions that the roles of a manifest grant through its bindings.
pub(crate) fn permissions(objects: &[Value]) -> BTreeSet<Permission> {
    let mut permissions = BTreeSet::new();
    let bindings = objects.iter().filter(|object| {
        object["kind"]
            .as_str()
            .is_some_and(|kind| kind.ends_with("Binding"))
    });
    for binding in bindings {
        let role = objects
            .iter()
            .find(|object| {
                object["kind"] == binding["roleRef"]["kind"]
                    && object["metadata"]["name"] == binding["roleRef"]["name"]
                    && object["metadata"]["namespace"] == binding["metadata"]["namespace"]
            })
            .expect("a binding names a role of the manifest");

        for rule in role["rules"].as_array().unwrap() {
            let account = binding["subjects"][0]["name"].as_str().unwrap();
            let namespace = binding["metadata"]["namespace"].as_str().unwrap_or_default();
            for group in strings(&rule["apiGroups"]) {
                for resource in strings(&rule["resources"]) {
                    permissions.extend(strings(&rule["verbs"]).into_iter().map(|verb| Permission {
                        account: account.to_string(),
                        namespace: namespace.to_string(),
                        names: strings(&rule["resourceNames"]),
                        verb,
                        group: group.clone(),
                        resource: resource.clone(),
                    }));
                }
            }
        }
    }
    permissions
}

/// The requests that the server has refused, and the permissions that it has used.
#[derive(Debug, Default)]
struct AuditLog {
    refused: BTreeSet<String>,
    used: BTreeSet<Permission>,
}

#[derive(Clone)]
struct Access {
    permissions: Arc<BTreeSet<Permission>>,
    audit_log: Arc<Mutex<AuditLog>>,
    upstream: kube::Client,
}

pub(crate) struct Server {
    pub(crate) url: String,
    permissions: Arc<BTreeSet<Permission>>,
    audit_log: Arc<Mutex<AuditLog>>,
}

impl Server {
    /// Serves on loopback of a network namespace until the test ends. An account's token is its name.
    pub(crate) fn start(netns: &OwnedNetNs, admin: PathBuf, permissions: BTreeSet<Permission>) -> Self {
        let listener = netns
            .run(|| std::net::TcpListener::bind("127.0.0.1:0").unwrap())
            .unwrap();
        listener.set_nonblocking(true).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());

        let permissions = Arc::new(permissions);
        let audit_log = Arc::<Mutex<AuditLog>>::default();
        let handler_permissions = permissions.clone();
        let handler_log = audit_log.clone();
        let serve = async move {
            let access = Access {
                permissions: handler_permissions,
                audit_log: handler_log,
                upstream: connect::client(&admin).await.unwrap(),
            };
            let router = Router::new().fallback(handle_request).with_state(access);
            svcnet_runtime::serve::serve(TcpListener::from_std(listener).unwrap(), router).await;
        };

        // This thread opens the connections to the upstream too, so it stays in the namespace.
        let spawn_server = || {
            std::thread::spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                runtime.unwrap().block_on(serve);
            })
        };
        netns.run(spawn_server).unwrap();

        Self {
            url,
            permissions,
            audit_log,
        }
    }

    pub(crate) fn refused(&self) -> BTreeSet<String> {
        self.audit_log.lock().unwrap().refused.clone()
    }

    /// Permissions that no request has needed yet.
    pub(crate) fn unused(&self) -> Vec<Permission> {
        let audit_log = self.audit_log.lock().unwrap();
        self.permissions.difference(&audit_log.used).cloned().collect()
    }
}

fn as_json(status: StatusCode, value: &Value) -> Response {
    (status, [(CONTENT_TYPE, "application/json")], value.to_string()).into_response()
}

async fn handle_request(State(access): State<Access>, request: Request) -> Response {
    let (mut head, body) = request.into_parts();
    let account = head.headers.remove(AUTHORIZATION);
    let account = account
        .as_ref()
        .and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
    let account = account.unwrap_or_default();

    let path = head.uri.path();
    if path == "/version" {
        let version = json!({
            "major": "1",
            "minor": "34",
            "gitVersion": "v1.34.3",
            "gitCommit": "",
            "gitTreeState": "clean",
            "buildDate": "",
            "goVersion": "",
            "compiler": "gc",
            "platform": "linux/amd64",
        });
        return as_json(StatusCode::OK, &version);
    }

    let attributes = Attributes::parse(&head.method, path, head.uri.query().unwrap_or_default());
    let permission = attributes.as_ref().and_then(|attributes| {
        access
            .permissions
            .iter()
            .find(|permission| permission.allows(account, attributes))
    });
    let Some(permission) = permission else {
        let refused = format!("{account}: {} {path}: {attributes:?}", head.method);
        access.audit_log.lock().unwrap().refused.insert(refused.clone());
        let status = json!({
            "kind": "Status",
            "apiVersion": "v1",
            "metadata": {},
            "status": "Failure",
            "message": refused,
            "reason": "Forbidden",
            "code": 403,
        });
        return as_json(StatusCode::FORBIDDEN, &status);
    };
    access.audit_log.lock().unwrap().used.insert(permission.clone());

    head.headers.remove(HOST);
    let body = body.collect().await.unwrap().to_bytes().to_vec();
    let request = http::Request::from_parts(head, kube::client::Body::from(body));
    match access.upstream.send(request).await {
        Ok(response) => {
            if let Some(attributes) = attributes
                && response.status() == StatusCode::CREATED
            {
                record_creation(&access, account, attributes);
            }
            response.map(Body::new)
        }
        Err(error) => (StatusCode::BAD_GATEWAY, error.to_string()).into_response(),
    }
}

/// As in kube-apiserver, a server-side apply that creates its object needs the verb `create` too.
fn record_creation(access: &Access, account: &str, mut attributes: Attributes) {
    attributes.verb = "create";
    let mut audit_log = access.audit_log.lock().unwrap();
    let permission = access
        .permissions
        .iter()
        .find(|permission| permission.allows(account, &attributes));
    match permission {
        Some(permission) => audit_log.used.insert(permission.clone()),
        None => audit_log.refused.insert(format!("{account}: {attributes:?}")),
    };
}

/// A request for all objects of a resource in the core group.
fn core_request(verb: &'static str, resource: &str) -> Attributes {
    Attributes {
        verb,
        group: String::new(),
        resource: resource.to_string(),
        namespace: String::new(),
        name: String::new(),
    }
}

#[test]
fn requests_have_the_attributes_that_rules_name() {
    let by_name = "watch=true&fieldSelector=metadata.namespace%3Da%2Cmetadata.name%3Dconfig";
    assert_eq!(
        Attributes::parse(&Method::GET, "/api/v1/configmaps", by_name),
        Some(Attributes {
            name: "config".to_string(),
            ..core_request("watch", "configmaps")
        })
    );
    assert_eq!(
        Attributes::parse(&Method::GET, "/api/v1/namespaces", ""),
        Some(core_request("list", "namespaces"))
    );
    assert_eq!(
        Attributes::parse(&Method::GET, "/api/v1/namespaces/a", ""),
        Some(Attributes {
            name: "a".to_string(),
            ..core_request("get", "namespaces")
        })
    );
    assert_eq!(
        Attributes::parse(&Method::PATCH, "/api/v1/nodes/n1/status", ""),
        Some(Attributes {
            name: "n1".to_string(),
            ..core_request("patch", "nodes/status")
        })
    );

    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
    assert_eq!(
        Attributes::parse(&Method::POST, leases, ""),
        Some(Attributes {
            group: "coordination.k8s.io".to_string(),
            namespace: "kube-system".to_string(),
            ..core_request("create", "leases")
        })
    );

    assert_eq!(
        Attributes::parse(&Method::GET, "/svcnet/v1/heartbeat-key", ""),
        None
    );
}

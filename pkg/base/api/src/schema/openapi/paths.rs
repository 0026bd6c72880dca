//! The paths of an OpenAPI document, with their operations and parameters.

use serde_json::{Map, Value, json};

use crate::kind::Kind;
use crate::registry::GroupVersion;

/// The prefix of references.
pub(super) const SCHEMAS: &str = "#/components/schemas/";
/// The prefix of the definitions that all groups share.
pub(super) const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.";
pub(super) const SCALE: &str = "io.k8s.api.autoscaling.v1.Scale";

/// Adds the paths of a kind that a CustomResourceDefinition defines.
pub(super) fn add_custom(kind: &Kind, paths: &mut Map<String, Value>) {
    add_paths(paths, kind, &format!("apis/{}", kind.api_version()));
}

/// Adds the paths of a group version's kinds and reviews.
pub(super) fn add(version: GroupVersion, paths: &mut Map<String, Value>) {
    let root = version.path();
    for kind in version.kinds() {
        add_paths(paths, kind, &root);
    }
    for (group, kind, namespaced) in REVIEWS.into_iter().filter(|(group, ..)| *group == version.group) {
        let in_namespace = if namespaced { "namespaces/{namespace}/" } else { "" };
        let path = format!("/{root}/{in_namespace}{}s", kind.to_lowercase());
        paths.insert(path, review(group, kind, namespaced));
    }
}

/// Kinds that the server evaluates without storing them: group, kind, and whether they are namespaced.
/// `create` is their only verb.
const REVIEWS: [(&str, &str, bool); 6] = [
    ("authentication.k8s.io", "SelfSubjectReview", false),
    ("authentication.k8s.io", "TokenReview", false),
    ("authorization.k8s.io", "LocalSubjectAccessReview", true),
    ("authorization.k8s.io", "SelfSubjectAccessReview", false),
    ("authorization.k8s.io", "SelfSubjectRulesReview", false),
    ("authorization.k8s.io", "SubjectAccessReview", false),
];

fn review(group: &str, kind: &str, namespaced: bool) -> Value {
    let shared: Vec<Value> = namespaced.then(namespace).into_iter().collect();
    let package = group.split('.').next().unwrap_or_default();
    let schema = format!("#/components/schemas/io.k8s.api.{package}.v1.{kind}");
    let content = json!({"application/json": {"schema": {"$ref": schema}}});
    json!({"post": {
        "parameters": Verb::Create.parameters(),
        "requestBody": {"content": content, "required": true},
        "responses": {"201": {"description": "Created", "content": content}},
        "x-kubernetes-action": "post",
        "x-kubernetes-group-version-kind": {"group": group, "kind": kind, "version": "v1"},
    }, "parameters": shared})
}

fn namespace() -> Value {
    let what = "object name and auth scope, such as for teams and projects";
    parameter("namespace", "path", "string", what)
}

fn add_paths(paths: &mut Map<String, Value>, kind: &Kind, root: &str) {
    let all = format!("/{root}/{}", kind.plural);
    let collection = if kind.namespaced {
        format!("/{root}/namespaces/{{namespace}}/{}", kind.plural)
    } else {
        all.clone()
    };
    let shared = |named: bool| {
        let namespace = namespace();
        let name = parameter("name", "path", "string", &format!("name of the {}", kind.kind));
        let all = [named.then_some(name), kind.namespaced.then_some(namespace)];
        Value::Array(all.into_iter().flatten().collect())
    };
    if kind.namespaced {
        paths.insert(all, json!({"get": operation(kind, Verb::List)}));
    }
    paths.insert(
        collection.clone(),
        json!({
            "get": operation(kind, Verb::List), "post": operation(kind, Verb::Create),
            "delete": operation(kind, Verb::DeleteCollection), "parameters": shared(false),
        }),
    );
    paths.insert(
        format!("{collection}/{{name}}"),
        json!({
            "get": operation(kind, Verb::Get), "put": operation(kind, Verb::Update),
            "patch": operation(kind, Verb::Patch), "delete": operation(kind, Verb::Delete),
            "parameters": shared(true),
        }),
    );
    if kind.status {
        paths.insert(
            format!("{collection}/{{name}}/status"),
            json!({
                "get": operation(kind, Verb::Get), "put": operation(kind, Verb::Update),
                "patch": operation(kind, Verb::Patch), "parameters": shared(true),
            }),
        );
    }
    if kind.scales && kind.defined.is_some() {
        let scale = |verb| operation_on(kind, verb, SCALE);
        paths.insert(
            format!("{collection}/{{name}}/scale"),
            json!({
                "get": scale(Verb::Get), "put": scale(Verb::Update), "patch": scale(Verb::Patch),
                "parameters": shared(true),
            }),
        );
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Verb {
    Get,
    List,
    Create,
    Update,
    Patch,
    Delete,
    DeleteCollection,
}

impl Verb {
    fn action(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::List => "list",
            Self::Create => "post",
            Self::Update => "put",
            Self::Patch => "patch",
            Self::Delete => "delete",
            Self::DeleteCollection => "deletecollection",
        }
    }

    fn parameters(self) -> Vec<Value> {
        let listing: &[[&str; 3]] = match self {
            Self::List => &LIST_PARAMETERS,
            _ => &[],
        };
        let selecting: &[[&str; 3]] = match self {
            Self::List | Self::DeleteCollection => &SELECTOR_PARAMETERS,
            _ => &[],
        };
        let writing: &[[&str; 3]] = match self {
            Self::Get | Self::List => &[],
            Self::Delete | Self::DeleteCollection => &WRITE_PARAMETERS[..1],
            Self::Create | Self::Update => &WRITE_PARAMETERS[..3],
            Self::Patch => &WRITE_PARAMETERS,
        };
        let all = listing.iter().chain(selecting).chain(writing);
        all.map(|[name, type_, what]| parameter(name, "query", type_, what))
            .collect()
    }
}

const LIST_PARAMETERS: [[&str; 3]; 6] = [
    [
        "limit",
        "integer",
        "limit is a maximum number of responses to return for a list call.",
    ],
    ["continue", "string", "The token for the next page of a list."],
    [
        "resourceVersion",
        "string",
        "The revision that a watch starts from, or that a list must have reached.",
    ],
    [
        "watch",
        "boolean",
        "Watch for changes to the described resources.",
    ],
    [
        "allowWatchBookmarks",
        "boolean",
        "Ask for watch events of type BOOKMARK.",
    ],
    ["timeoutSeconds", "integer", "Timeout for the list/watch call."],
];

const SELECTOR_PARAMETERS: [[&str; 3]; 2] = [
    [
        "labelSelector",
        "string",
        "A selector to restrict the list of returned objects by their labels.",
    ],
    [
        "fieldSelector",
        "string",
        "A selector to restrict the list of returned objects by their fields.",
    ],
];

/// The first also applies to deletions, the last only to patches.
const WRITE_PARAMETERS: [[&str; 3]; 4] = [
    [
        "dryRun",
        "string",
        "When present, indicates that modifications should not be persisted.",
    ],
    [
        "fieldManager",
        "string",
        "fieldManager is a name associated with the actor.",
    ],
    [
        "fieldValidation",
        "string",
        "How to handle objects with unknown or duplicate fields. Valid values are: Ignore, Warn, Strict.",
    ],
    ["force", "boolean", "Force is going to \"force\" Apply requests."],
];

fn operation(kind: &Kind, verb: Verb) -> Value {
    operation_on(kind, verb, &definition(kind))
}

/// `object` is the name of the definition that the operation reads and writes.
fn operation_on(kind: &Kind, verb: Verb, object: &str) -> Value {
    let schema = |name: String| json!({"application/json": {"schema": {"$ref": format!("{SCHEMAS}{name}")}}});
    let meta = |name: &str| format!("{META}{name}");
    let answer = match verb {
        Verb::List => list_definition(kind),
        Verb::Delete | Verb::DeleteCollection => meta("Status"),
        _ => object.to_string(),
    };
    let mut operation = json!({
        "parameters": verb.parameters(),
        "responses": {"200": {"description": "OK", "content": schema(answer)}},
        "x-kubernetes-action": verb.action(),
        "x-kubernetes-group-version-kind": {"group": kind.group, "kind": kind.kind, "version": kind.version},
    });
    let body = match verb {
        Verb::Get | Verb::List => return operation,
        Verb::Create | Verb::Update => json!({"content": schema(object.to_string()), "required": true}),
        Verb::Delete | Verb::DeleteCollection => json!({"content": schema(meta("DeleteOptions"))}),
        Verb::Patch => {
            let patch = json!({"schema": {"$ref": format!("#/components/schemas/{}", meta("Patch"))}});
            let mut content = json!({
                "application/json-patch+json": patch, "application/merge-patch+json": patch,
            });
            // kubectl uses only the patch types that are listed here.
            if kind.defined.is_some() {
                content["application/apply-patch+yaml"] = patch;
            } else if !kind.is_custom() {
                content["application/strategic-merge-patch+json"] = patch;
            }
            json!({"content": content, "required": true})
        }
    };
    operation["requestBody"] = body;
    operation
}

/// Name of a kind's schema.
pub(in crate::schema) fn definition(kind: &Kind) -> String {
    qualified(kind, kind.kind)
}

pub(super) fn list_definition(kind: &Kind) -> String {
    qualified(kind, &list_kind(kind))
}

pub(super) fn list_kind(kind: &Kind) -> String {
    match &kind.defined {
        Some(defined) => defined.list_kind.to_string(),
        None => format!("{}List", kind.kind),
    }
}

fn qualified(kind: &Kind, name: &str) -> String {
    let reversed = kind.group.rsplit('.').collect::<Vec<_>>().join(".");
    let package = match kind.group {
        _ if kind.defined.is_some() => reversed.as_str(),
        "" => "io.k8s.api.core",
        "discovery.k8s.io" => "io.k8s.api.discovery",
        "coordination.k8s.io" => "io.k8s.api.coordination",
        "networking.k8s.io" => "io.k8s.api.networking",
        "events.k8s.io" => "io.k8s.api.events",
        "node.k8s.io" => "io.k8s.api.node",
        "storage.k8s.io" => "io.k8s.api.storage",
        "apps" => "io.k8s.api.apps",
        "batch" => "io.k8s.api.batch",
        "policy" => "io.k8s.api.policy",
        "autoscaling" => "io.k8s.api.autoscaling",
        "rbac.authorization.k8s.io" => "io.k8s.api.rbac",
        "scheduling.k8s.io" => "io.k8s.api.scheduling",
        "apiextensions.k8s.io" => "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions",
        "admissionregistration.k8s.io" => "io.k8s.api.admissionregistration",
        "apiregistration.k8s.io" => "io.k8s.kube-aggregator.pkg.apis.apiregistration",
        "certificates.k8s.io" => "io.k8s.api.certificates",
        "metrics.k8s.io" => "io.k8s.metrics.pkg.apis.metrics",
        _ => reversed.as_str(),
    };
    format!("{package}.{}.{name}", kind.version)
}

fn parameter(name: &str, place: &str, type_: &str, description: &str) -> Value {
    let mut parameter = json!({"name": name, "in": place, "schema": {"type": type_, "uniqueItems": true}, "description": description});
    if place == "path" {
        parameter["required"] = json!(true);
    }
    parameter
}

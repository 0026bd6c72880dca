//! The paths of an OpenAPI document, with their operations and parameters.

use serde_json::{Map, Value, json};

use crate::kind::Kind;
use crate::registry::GroupVersion;
use crate::unstored::{self, BINDING, COMPONENT_STATUS};

/// The prefix of references.
pub(super) const SCHEMAS: &str = "#/components/schemas/";
/// The prefix of the definitions that all groups share.
pub(super) const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.";
pub(super) const SCALE: &str = "io.k8s.api.autoscaling.v1.Scale";

/// Adds the paths of a kind that a CustomResourceDefinition defines.
pub(super) fn add_custom(kind: &Kind, paths: &mut Map<String, Value>) {
    add_paths(paths, kind, &format!("apis/{}", kind.api_version()));
}

/// Adds the paths of a group version's kinds, including those that are not stored.
pub(super) fn add(version: GroupVersion, paths: &mut Map<String, Value>) {
    let root = version.path();
    for kind in version.kinds() {
        add_paths(paths, kind, &root);
    }

    for kind in unstored::reviews().iter().copied().chain([&BINDING]) {
        if kind.group == version.group && kind.version == version.version {
            paths.insert(collection_path(kind, &root), create_only(kind));
        }
    }

    if version.group.is_empty() {
        let kind = &COMPONENT_STATUS;
        let collection = collection_path(kind, &root);
        let item = json!({"get": operation(kind, Verb::Get)});
        paths.insert(
            format!("{collection}/{{name}}"),
            with_parameters(item, object_parameters(kind)),
        );
        paths.insert(collection, json!({"get": operation(kind, Verb::List)}));
    }
}

/// The path item of a kind whose only verb is `create`.
fn create_only(kind: &Kind) -> Value {
    let content = json_content(&definition(kind));
    let item = json!({
        "post": {
            "parameters": Verb::Create.parameters(),
            "requestBody": {"content": content, "required": true},
            "responses": {"201": {"description": "Created", "content": content}},
            "x-kubernetes-action": "post",
            "x-kubernetes-group-version-kind": group_version_kind(kind),
        },
    });
    with_parameters(item, collection_parameters(kind))
}

/// Sets the parameters of a path item or an operation. Go omits an empty list, so a document with one would
/// change in a round trip.
pub(super) fn with_parameters(mut item: Value, parameters: Vec<Value>) -> Value {
    if !parameters.is_empty() {
        item["parameters"] = parameters.into();
    }
    item
}

fn collection_path(kind: &Kind, root: &str) -> String {
    if kind.namespaced {
        format!("/{root}/namespaces/{{namespace}}/{}", kind.plural)
    } else {
        format!("/{root}/{}", kind.plural)
    }
}

/// The parameters in the path of one object.
fn object_parameters(kind: &Kind) -> Vec<Value> {
    let mut parameters = vec![path_parameter("name", &format!("name of the {}", kind.kind))];
    parameters.extend(collection_parameters(kind));
    parameters
}

/// The parameters in the path of a collection.
fn collection_parameters(kind: &Kind) -> Vec<Value> {
    if !kind.namespaced {
        return Vec::new();
    }

    let description = "object name and auth scope, such as for teams and projects";
    vec![path_parameter("namespace", description)]
}

fn add_paths(paths: &mut Map<String, Value>, kind: &Kind, root: &str) {
    let collection = collection_path(kind, root);
    if kind.namespaced {
        let all = format!("/{root}/{}", kind.plural);
        paths.insert(all, json!({"get": operation(kind, Verb::List)}));
    }

    let item = json!({
        "get": operation(kind, Verb::List),
        "post": operation(kind, Verb::Create),
        "delete": operation(kind, Verb::DeleteCollection),
    });
    paths.insert(
        collection.clone(),
        with_parameters(item, collection_parameters(kind)),
    );

    let shared = object_parameters(kind);
    paths.insert(
        format!("{collection}/{{name}}"),
        json!({
            "get": operation(kind, Verb::Get),
            "put": operation(kind, Verb::Update),
            "patch": operation(kind, Verb::Patch),
            "delete": operation(kind, Verb::Delete),
            "parameters": shared,
        }),
    );

    if kind.status {
        paths.insert(
            format!("{collection}/{{name}}/status"),
            json!({
                "get": operation(kind, Verb::Get),
                "put": operation(kind, Verb::Update),
                "patch": operation(kind, Verb::Patch),
                "parameters": shared,
            }),
        );
    }

    if kind.scales && kind.defined.is_some() {
        paths.insert(
            format!("{collection}/{{name}}/scale"),
            json!({
                "get": operation_on(kind, Verb::Get, SCALE),
                "put": operation_on(kind, Verb::Update, SCALE),
                "patch": operation_on(kind, Verb::Patch, SCALE),
                "parameters": shared,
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
        let parameters: &[QueryParameter] = match self {
            Self::Get => &[],
            Self::List => &[
                LIMIT,
                CONTINUE,
                RESOURCE_VERSION,
                WATCH,
                ALLOW_WATCH_BOOKMARKS,
                TIMEOUT_SECONDS,
                LABEL_SELECTOR,
                FIELD_SELECTOR,
            ],
            Self::Create | Self::Update => &[DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION],
            Self::Patch => &[DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION, FORCE],
            Self::Delete => &[DRY_RUN],
            Self::DeleteCollection => &[LABEL_SELECTOR, FIELD_SELECTOR, DRY_RUN],
        };

        parameters
            .iter()
            .map(|query| parameter(query.name, "query", query.type_, query.description))
            .collect()
    }
}

struct QueryParameter {
    name: &'static str,
    type_: &'static str,
    description: &'static str,
}

const LIMIT: QueryParameter = QueryParameter {
    name: "limit",
    type_: "integer",
    description: "limit is a maximum number of responses to return for a list call.",
};
const CONTINUE: QueryParameter = QueryParameter {
    name: "continue",
    type_: "string",
    description: "The token for the next page of a list.",
};
const RESOURCE_VERSION: QueryParameter = QueryParameter {
    name: "resourceVersion",
    type_: "string",
    description: "The revision that a watch starts from, or that a list must have reached.",
};
const WATCH: QueryParameter = QueryParameter {
    name: "watch",
    type_: "boolean",
    description: "Watch for changes to the described resources.",
};
const ALLOW_WATCH_BOOKMARKS: QueryParameter = QueryParameter {
    name: "allowWatchBookmarks",
    type_: "boolean",
    description: "Ask for watch events of type BOOKMARK.",
};
const TIMEOUT_SECONDS: QueryParameter = QueryParameter {
    name: "timeoutSeconds",
    type_: "integer",
    description: "Timeout for the list/watch call.",
};
const LABEL_SELECTOR: QueryParameter = QueryParameter {
    name: "labelSelector",
    type_: "string",
    description: "A selector to restrict the list of returned objects by their labels.",
};
const FIELD_SELECTOR: QueryParameter = QueryParameter {
    name: "fieldSelector",
    type_: "string",
    description: "A selector to restrict the list of returned objects by their fields.",
};
const DRY_RUN: QueryParameter = QueryParameter {
    name: "dryRun",
    type_: "string",
    description: "When present, indicates that modifications should not be persisted.",
};
const FIELD_MANAGER: QueryParameter = QueryParameter {
    name: "fieldManager",
    type_: "string",
    description: "fieldManager is a name associated with the actor.",
};
const FIELD_VALIDATION: QueryParameter = QueryParameter {
    name: "fieldValidation",
    type_: "string",
    description: "How to handle objects with unknown or duplicate fields. Valid values are: Ignore, Warn, \
                  Strict.",
};
const FORCE: QueryParameter = QueryParameter {
    name: "force",
    type_: "boolean",
    description: "Force is going to \"force\" Apply requests.",
};

fn operation(kind: &Kind, verb: Verb) -> Value {
    operation_on(kind, verb, &definition(kind))
}

/// `object` is the name of the definition that the operation reads and writes.
fn operation_on(kind: &Kind, verb: Verb, object: &str) -> Value {
    let response = match verb {
        Verb::List => list_definition(kind),
        Verb::Delete | Verb::DeleteCollection => format!("{META}Status"),
        _ => object.to_string(),
    };
    let operation = json!({
        "responses": {"200": {"description": "OK", "content": json_content(&response)}},
        "x-kubernetes-action": verb.action(),
        "x-kubernetes-group-version-kind": group_version_kind(kind),
    });
    let mut operation = with_parameters(operation, verb.parameters());

    let body = match verb {
        Verb::Get | Verb::List => return operation,
        Verb::Create | Verb::Update => json!({"content": json_content(object), "required": true}),
        Verb::Delete | Verb::DeleteCollection => {
            json!({"content": json_content(&format!("{META}DeleteOptions"))})
        }
        Verb::Patch => {
            let patch = json!({"schema": {"$ref": format!("{SCHEMAS}{META}Patch")}});
            let mut content = json!({
                "application/json-patch+json": patch,
                "application/merge-patch+json": patch,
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

fn group_version_kind(kind: &Kind) -> Value {
    json!({"group": kind.group, "kind": kind.kind, "version": kind.version})
}

/// The `content` of a request or response whose JSON body has this definition.
fn json_content(definition: &str) -> Value {
    json!({"application/json": {"schema": {"$ref": format!("{SCHEMAS}{definition}")}}})
}

/// Name of a kind's schema.
pub(in crate::schema) fn definition(kind: &Kind) -> String {
    qualified_name(kind, kind.kind)
}

pub(super) fn list_definition(kind: &Kind) -> String {
    qualified_name(kind, &kind.list_kind())
}

fn qualified_name(kind: &Kind, name: &str) -> String {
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
        "authentication.k8s.io" => "io.k8s.api.authentication",
        "authorization.k8s.io" => "io.k8s.api.authorization",
        "certificates.k8s.io" => "io.k8s.api.certificates",
        "metrics.k8s.io" => "io.k8s.metrics.pkg.apis.metrics",
        _ => reversed.as_str(),
    };

    format!("{package}.{}.{name}", kind.version)
}

fn path_parameter(name: &str, description: &str) -> Value {
    let mut parameter = parameter(name, "path", "string", description);
    parameter["required"] = json!(true);
    parameter
}

fn parameter(name: &str, location: &str, type_: &str, description: &str) -> Value {
    json!({
        "name": name,
        "in": location,
        "schema": {"type": type_, "uniqueItems": true},
        "description": description,
    })
}

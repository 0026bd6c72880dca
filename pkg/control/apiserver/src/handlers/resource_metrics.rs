//! `metrics.k8s.io/v1beta1`, for `kubectl top`. It is answered on demand from the kubelets, in the form of
//! metrics-server. If a remote APIService has this group version, its requests do not reach these routes.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Router};
use futures::future::join_all;
use http::request::Parts;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use svcnet_api::columns::IncludeObject;
use svcnet_api::registry::by_resource;
use svcnet_api::{ApiError, Fields as _, Kind, Reason};

use super::proxy::usage::{Kubelets, Outcome, Summary, Usage};
use super::selection::{field_selector, label_selector};
use super::{method_not_allowed, read, table};
use crate::aggregation::{METRICS_GROUP, METRICS_VERSION, Resource};
use crate::auth::{Attributes, Caller};
use crate::budget::Allowance;
use crate::http::errors::{self, not_found};
use crate::http::response::{self, response_info};
use crate::http::{AuditLevel, AuditTrail, ErrorResponse, Form, ObjectRef, Query, negotiate};
use crate::object::{self, Verb, meta_text};
use crate::server::Server;

const API_VERSION: &str = "metrics.k8s.io/v1beta1";
const ROOT: &str = "/apis/metrics.k8s.io/v1beta1/";
/// Kubelets do not report the interval over which they measure CPU usage. This is their default.
const WINDOW: &str = "10s";
/// Failed kubelets that are named in warnings.
const WARNINGS_MAX: usize = 5;

/// The nodes or pods of a request.
struct Target {
    kind: &'static Kind,
    namespace: String,
    /// The name of the object; empty for a list.
    name: String,
}

/// A selected node or running pod.
struct SelectedObject {
    /// The node whose kubelet reports the usage.
    node: String,
    /// The `metadata` of the NodeMetrics or PodMetrics.
    metadata: Value,
}

/// A NodeMetrics or PodMetrics.
struct Metrics {
    object: Value,
    total: Usage,
}

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route(&format!("{ROOT}{{*path}}"), get(handle))
        .method_not_allowed_fallback(method_not_allowed)
        .layer(Extension(Arc::new(Kubelets::new())))
}

/// The entries in discovery.
pub(super) fn resources() -> Vec<Resource> {
    vec![
        resource("nodes", "NodeMetrics"),
        Resource {
            namespaced: true,
            ..resource("pods", "PodMetrics")
        },
    ]
}

fn resource(name: &str, kind: &str) -> Resource {
    Resource {
        name: name.to_string(),
        kind: kind.to_string(),
        verbs: vec!["get".to_string(), "list".to_string()],
        ..Resource::default()
    }
}

async fn handle(
    State(server): State<Arc<Server>>,
    Extension(kubelets): Extension<Arc<Kubelets>>,
    Extension(caller): Extension<Caller>,
    Extension(trail): Extension<AuditTrail>,
    Extension(query): Extension<Query>,
    Extension(allowance): Extension<Allowance>,
    Parts { uri, headers, .. }: Parts,
) -> Result<Response, ErrorResponse> {
    let target = Target::parse(uri.path()).ok_or_else(not_found)?;
    target.authorize(&server, &caller, &trail, &query)?;
    negotiate::check_acceptable(&headers)?;

    // Only the node and the metadata of each object stay in memory while the kubelets respond.
    let selected = allowance.job().run(pin!(target.select(&server, &query))).await?;
    let mut pending = BTreeMap::new();
    for SelectedObject { node, .. } in &selected {
        pending
            .entry(node.as_str())
            .or_insert_with(|| kubelets.summary(&server, node));
    }
    let outcomes = join_all(pending.values().cloned()).await;
    let outcomes: BTreeMap<&str, Outcome> = pending.into_keys().zip(outcomes).collect();

    let mut items = Vec::new();
    for SelectedObject { node, metadata } in &selected {
        if let Some(Ok(Some(summary))) = outcomes.get(node.as_str())
            && let Some(item) = target.metrics(summary, metadata)
        {
            items.push(item);
        }
    }

    let form = negotiate::form(&headers);
    let include = table::include(&query)?;
    let mut response = match target.encode(items, form, include) {
        Some(body) => response::json(200, &body),
        None => ErrorResponse(target.not_found_error()).into_response(),
    };

    let failures = outcomes
        .iter()
        .filter_map(|(node, outcome)| Some((node, outcome.as_ref().err()?)));
    for (node, why) in failures.take(WARNINGS_MAX) {
        // The reason contains the node's address, which a reader of one namespace need not know.
        let warning = if target.kind.namespaced {
            format!("cannot get the metrics of node {node}")
        } else {
            format!("cannot get the metrics of node {node}: {why}")
        };
        response_info(&mut response).warnings.push(warning);
    }
    Ok(response)
}

impl Target {
    fn parse(path: &str) -> Option<Self> {
        let encoded = path.strip_prefix(ROOT)?;
        let path = percent_decode_str(encoded).decode_utf8().ok()?;
        let parts: Vec<&str> = path.trim_end_matches('/').split('/').collect();
        if parts.iter().any(|part| part.is_empty() || part.contains('\0')) {
            return None;
        }

        let (plural, namespace, name) = match parts[..] {
            [plural @ ("nodes" | "pods")] => (plural, "", ""),
            ["nodes", name] => ("nodes", "", name),
            ["namespaces", namespace, "pods"] => ("pods", namespace, ""),
            ["namespaces", namespace, "pods", name] => ("pods", namespace, name),
            _ => return None,
        };

        Some(Self {
            kind: by_resource("", "v1", plural)?,
            namespace: namespace.to_string(),
            name: name.to_string(),
        })
    }

    fn authorize(
        &self,
        server: &Server,
        caller: &Caller,
        trail: &AuditTrail,
        query: &Query,
    ) -> Result<(), ApiError> {
        let selected = read::selected_value(self.kind, query, "metadata.name").unwrap_or_default();
        let (verb, name) = match self.name.as_str() {
            "" if query.flag("watch") => (Verb::Watch, selected.as_str()),
            "" => (Verb::List, selected.as_str()),
            name => (Verb::Get, name),
        };

        let object = ObjectRef {
            namespace: self.namespace.clone(),
            ..ObjectRef::new(METRICS_GROUP, METRICS_VERSION, self.kind.plural, name)
        };
        trail.set_object(verb.as_str(), object, AuditLevel::Default);

        let attributes = Attributes::new(verb.as_str(), METRICS_GROUP, self.kind.plural)
            .with_namespace(&self.namespace)
            .with_name(name);
        server.registry.authorizer.authorize(&caller.user, &attributes)?;
        if verb == Verb::Watch {
            return Err(errors::method_not_allowed());
        }
        Ok(())
    }

    async fn select(&self, server: &Server, query: &Query) -> Result<Vec<SelectedObject>, ApiError> {
        let kind = self.kind;
        let registry = &server.registry;
        let job = registry.budget.job();
        if !self.name.is_empty() {
            let entry = registry
                .get(kind, &self.namespace, &self.name)
                .ok_or_else(|| ApiError::not_found(kind, &self.name))?;
            job.prepare_read(&entry.value).await?;
            let object = object::parse(&entry)?;
            return Ok(self.summarize(&object).into_iter().collect());
        }

        let labels = label_selector(query)?;
        let fields = field_selector(query, kind)?;
        let namespace = match self.namespace.as_str() {
            "" => None,
            namespace => Some(namespace),
        };

        let mut selected = Vec::new();
        for entry in registry.entries(kind, namespace) {
            job.prepare_read(&entry.value).await?;
            if let Ok(object) = object::parse(&entry)
                && labels.matches_object(&object)
                && fields.matches(&object)
                && let Some(item) = self.summarize(&object)
            {
                selected.push(item);
            }
        }

        Ok(selected)
    }

    /// Returns `None` for a pod that is not running.
    fn summarize(&self, object: &Value) -> Option<SelectedObject> {
        let name = meta_text(object, "name");
        let mut metadata = json!({"name": name, "creationTimestamp": object::now()});
        for field in ["namespace", "labels"] {
            if object["metadata"].has(field) {
                metadata[field] = object["metadata"][field].clone();
            }
        }

        if !self.kind.namespaced {
            return Some(SelectedObject {
                node: name.to_string(),
                metadata,
            });
        }

        let node = object["spec"].text("nodeName");
        if node.is_empty() || object["status"]["phase"] != "Running" {
            return None;
        }
        Some(SelectedObject {
            node: node.to_string(),
            metadata,
        })
    }

    /// A pod has no metrics until all its containers have some.
    fn metrics(&self, summary: &Summary, metadata: &Value) -> Option<Metrics> {
        if !self.kind.namespaced {
            let total = summary.node.usage()?;
            let mut object = self.item(metadata, &total);
            object["usage"] = quantities(&total);
            return Some(Metrics { object, total });
        }

        let pod = summary.pods.iter().flatten().find(|pod| {
            pod.pod_ref.name == metadata.text("name") && pod.pod_ref.namespace == metadata.text("namespace")
        })?;
        let mut containers: Vec<_> = pod
            .containers
            .iter()
            .flatten()
            .map(|stats| Some((&stats.name, stats.usage()?)))
            .collect::<Option<_>>()?;
        containers.sort_by_key(|(name, _)| *name);

        let total = containers.iter().map(|(_, usage)| *usage).reduce(|a, b| Usage {
            time: a.time.min(b.time),
            nanocores: a.nanocores.saturating_add(b.nanocores),
            bytes: a.bytes.saturating_add(b.bytes),
        })?;

        let mut object = self.item(metadata, &total);
        object["containers"] = containers
            .iter()
            .map(|(name, usage)| json!({"name": name, "usage": quantities(usage)}))
            .collect();
        Some(Metrics { object, total })
    }

    /// The fields that NodeMetrics and PodMetrics have in common.
    fn item(&self, metadata: &Value, total: &Usage) -> Value {
        json!({
            "kind": format!("{}Metrics", self.kind.kind),
            "apiVersion": API_VERSION,
            "metadata": metadata,
            "timestamp": format!("{:.0}", total.time),
            "window": WINDOW,
        })
    }

    /// The response's body. `None` if a single object has no metrics.
    fn encode(&self, mut items: Vec<Metrics>, form: Form, include: IncludeObject) -> Option<Value> {
        let is_list = self.name.is_empty();
        if !is_list && items.is_empty() {
            return None;
        }

        match form {
            Form::Table => return Some(as_table(items, include)),
            Form::Metadata => {
                for item in &mut items {
                    item.object = table::metadata_only(&item.object);
                }
            }
            Form::Plain if is_list => {
                for item in &mut items {
                    read::remove_type(&mut item.object);
                }
            }
            Form::Plain => {}
        }

        let mut items = items.into_iter().map(|item| item.object);
        if !is_list {
            return items.next();
        }

        let (kind, api_version) = match form {
            Form::Metadata => ("PartialObjectMetadataList".to_string(), "meta.k8s.io/v1"),
            _ => (format!("{}MetricsList", self.kind.kind), API_VERSION),
        };
        let mut list = json!({"kind": kind, "apiVersion": api_version, "metadata": {}});
        list["items"] = items.collect();
        Some(list)
    }

    /// metrics-server's error for an object that exists but has no metrics.
    fn not_found_error(&self) -> ApiError {
        let resource = format!("{}metrics", self.kind.singular);
        let name = match self.namespace.as_str() {
            "" => self.name.clone(),
            namespace => format!("{namespace}/{}", self.name),
        };
        let message = format!("{resource}.{METRICS_GROUP} \"{name}\" not found");
        let mut error = ApiError::new(Reason::NotFound, message);
        error.details = Some(json!({"name": name, "group": METRICS_GROUP, "kind": resource}));
        error
    }
}

fn as_table(items: Vec<Metrics>, include: IncludeObject) -> Value {
    let columns = [
        ("Name", "name"),
        ("cpu", "quantity"),
        ("memory", "quantity"),
        ("Window", "duration"),
    ];
    let columns = columns.map(|(name, format)| {
        json!({
            "name": name,
            "type": "string",
            "format": format,
            "description": "",
            "priority": 0,
        })
    });

    let mut rows = Vec::new();
    for Metrics { object, total } in items {
        let total = quantities(&total);
        let mut row = json!({"cells": [object["metadata"]["name"], total["cpu"], total["memory"], WINDOW]});
        match include {
            IncludeObject::None => {}
            IncludeObject::Metadata => row["object"] = table::metadata_only(&object),
            IncludeObject::Object => row["object"] = object,
        }
        rows.push(row);
    }

    json!({
        "kind": "Table",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": {},
        "columnDefinitions": columns,
        "rows": rows,
    })
}

fn quantities(usage: &Usage) -> Value {
    json!({
        "cpu": quantity(usage.nanocores, 1000, ["n", "u", "m", ""]),
        "memory": quantity(usage.bytes, 1024, ["", "Ki", "Mi", "Gi"]),
    })
}

/// The canonical form of a quantity: with the largest suffix that loses no precision.
fn quantity(mut number: u64, base: u64, suffixes: [&str; 4]) -> String {
    if number == 0 {
        return "0".to_string();
    }

    let [mut suffix, larger @ ..] = suffixes;
    for next in larger {
        if !number.is_multiple_of(base) {
            break;
        }
        number /= base;
        suffix = next;
    }
    format!("{number}{suffix}")
}

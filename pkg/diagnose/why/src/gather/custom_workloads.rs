//! Reads the workloads of custom and aggregated kinds: those with a `scale` subresource, and those that
//! control pods or other workloads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use kube::Api;
use kube::api::{ApiResource, GroupVersionKind, ListParams};
use serde_json::Value;
use svcnet_model::read::aggregated_discovery::{self, DiscoveredResource};
use svcnet_model::read::workload::Scale;
use svcnet_runtime::WholeObject;
use svcnet_runtime::lenient::Lenient as _;
use svcnet_sync::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::cluster::{Cluster, namespace_of};
use crate::workload::{BUILT_IN_GROUPS, NoPodsReason, Workload, qualified_kind};

const AGGREGATED_DISCOVERY: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
/// The timeout for all requests together. An APIService or a conversion webhook may hang, and then only its
/// own objects are missing.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Each round reads the owners of the objects of the previous one.
const ROUNDS: usize = 3;
const KINDS_PER_ROUND_MAX: usize = 16;
const SCALES_PER_KIND_MAX: usize = 32;
const INTERNED_KINDS_MAX: usize = 1024;

pub(super) struct CustomKind {
    /// The kind in the form of [`Workload::kind`].
    pub(super) name: String,
    /// The names that kubectl accepts, in lower case.
    pub(super) aliases: Vec<String>,
    resource: ApiResource,
    is_namespaced: bool,
    has_scale: bool,
}

/// Adds the workloads of these namespaces. Those that cannot be read stay unknown.
pub(super) async fn read(client: &kube::Client, cluster: &mut Cluster, namespaces: &BTreeSet<String>) {
    let deadline = Instant::now() + TIMEOUT;
    let mut pending = kinds(client).await;
    pending.retain(|kind| kind.is_namespaced);

    for _ in 0..ROUNDS {
        let owners = owner_kinds(cluster, namespaces);
        let batch: Vec<CustomKind> = pending
            .extract_if(.., |kind| kind.has_scale || owners.contains(&kind.name))
            .take(KINDS_PER_ROUND_MAX)
            .collect();

        let requests: Vec<_> = batch
            .iter()
            .map(|kind| timeout_at(deadline, kind.workloads(client, namespaces)))
            .collect();

        for response in join_all(requests).await {
            if let Ok(Some(workloads)) = response {
                cluster.workloads.extend(workloads);
            }
        }
    }
}

/// The kinds outside the groups of the built-in workloads, each in its preferred version. Empty if discovery
/// fails.
pub(super) async fn kinds(client: &kube::Client) -> Vec<CustomKind> {
    let request = http::Request::get("/apis").header(http::header::ACCEPT, AGGREGATED_DISCOVERY);
    let discovery = tokio::time::timeout(TIMEOUT, get(client, request)).await;
    kinds_of(&discovery.ok().flatten().unwrap_or_default())
}

fn kinds_of(document: &Value) -> Vec<CustomKind> {
    let mut kinds = BTreeMap::new();
    for resource in aggregated_discovery::resources(document) {
        if !BUILT_IN_GROUPS.contains(&resource.group) {
            kinds
                .entry((resource.group, resource.plural))
                .or_insert_with(|| CustomKind::of(&resource));
        }
    }

    kinds.into_values().collect()
}

fn owner_kinds(cluster: &Cluster, namespaces: &BTreeSet<String>) -> BTreeSet<String> {
    cluster
        .controllers(|namespace| namespaces.contains(namespace))
        .map(|owner| owner.kind)
        .collect()
}

impl CustomKind {
    fn of(resource: &DiscoveredResource<'_>) -> Self {
        let DiscoveredResource {
            group,
            version,
            kind,
            plural,
            ..
        } = *resource;

        let mut aliases = vec![kind.to_lowercase(), plural.to_string()];
        aliases.extend(resource.short_names.iter().map(ToString::to_string));
        let with_group: Vec<String> = aliases.iter().map(|alias| format!("{alias}.{group}")).collect();
        aliases.extend(with_group);

        Self {
            name: qualified_kind(group, kind),
            aliases,
            resource: ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, kind), plural),
            is_namespaced: resource.is_namespaced,
            has_scale: resource.has_scale,
        }
    }

    async fn workloads(&self, client: &kube::Client, namespaces: &BTreeSet<String>) -> Option<Vec<Workload>> {
        let api = match namespaces.first() {
            Some(only) if namespaces.len() == 1 => {
                Api::<WholeObject>::namespaced_with(client.clone(), only, &self.resource)
            }
            _ => Api::<WholeObject>::all_with(client.clone(), &self.resource),
        };
        let mut objects = api.list_leniently(&ListParams::default()).await.ok()?.items;
        objects.retain(|object| namespaces.contains(namespace_of(&object.metadata)));

        let kind = intern(&self.name)?;
        let mut workloads: Vec<Workload> = objects.iter().map(|object| Workload::of(kind, object)).collect();
        // Only the subresource knows which field has the replicas.
        for workload in &mut workloads {
            workload.idle = None;
        }

        if self.has_scale {
            let scales: Vec<_> = workloads
                .iter_mut()
                .take(SCALES_PER_KIND_MAX)
                .map(|workload| self.add_scale(client, workload))
                .collect();
            join_all(scales).await;
        }

        Some(workloads)
    }

    async fn add_scale(&self, client: &kube::Client, workload: &mut Workload) {
        let path = format!(
            "/apis/{}/namespaces/{}/{}/{}/scale",
            self.resource.api_version, workload.namespace, self.resource.plural, workload.name
        );
        let Some(scale) = get(client, http::Request::get(path)).await else {
            return;
        };

        let scale = Scale::of(&scale);
        if scale.replicas == 0 {
            workload.idle = Some(NoPodsReason::ScaledToZero);
        }
        if workload.labels.is_empty() {
            workload.labels = required_labels(scale.selector);
        }
    }
}

/// The labels that a selector such as `app=web,tier!=db` requires.
fn required_labels(selector: &str) -> BTreeMap<String, String> {
    selector
        .split(',')
        .filter_map(|term| term.split_once('='))
        .filter(|(label, _)| !label.ends_with('!'))
        .map(|(label, value)| {
            (
                label.trim().to_string(),
                value.trim_start_matches('=').trim().to_string(),
            )
        })
        .collect()
}

async fn get(client: &kube::Client, request: http::request::Builder) -> Option<Value> {
    let request = request.body(Vec::new()).ok()?;
    let text = client.request_text(request).await.ok()?;
    serde_json::from_str(&text).ok()
}

/// Interns a kind for the life of the process, because [`Workload::kind`] is a static string. Returns `None`
/// if the table is full.
fn intern(kind: &str) -> Option<&'static str> {
    static KINDS: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());

    let mut kinds = KINDS.lock();
    if !kinds.contains(kind) && kinds.len() < INTERNED_KINDS_MAX {
        kinds.insert(kind.to_string().leak());
    }
    kinds.get(kind).copied()
}

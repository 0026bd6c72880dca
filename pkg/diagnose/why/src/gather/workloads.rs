//! Reads the objects that explain Services without endpoints: their workloads, PersistentVolumeClaims and
//! Events.

use std::collections::BTreeSet;

use svcnet_model::read::volume::Claim;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::{ResourceName, WholeObject};

use super::loader::Kind;
use super::{custom_workloads, kinds};
use crate::cluster::{Cluster, namespace_of};
use crate::workload::Workload;

const WORKLOADS: [ResourceName; 6] = [
    resource("apps", "Deployment", "deployments"),
    resource("apps", "ReplicaSet", "replicasets"),
    resource("apps", "StatefulSet", "statefulsets"),
    resource("apps", "DaemonSet", "daemonsets"),
    resource("batch", "Job", "jobs"),
    resource("", "ReplicationController", "replicationcontrollers"),
];
const CLAIMS: ResourceName = resource("", "PersistentVolumeClaim", "persistentvolumeclaims");

/// Names a resource of version `v1`.
pub(super) const fn resource(group: &'static str, kind: &'static str, plural: &'static str) -> ResourceName {
    ResourceName {
        group,
        version: "v1",
        kind,
        plural,
    }
}

/// Adds the workloads, claims and Events of the namespaces that have a Service without endpoints. Objects
/// that this user may not read stay unknown.
pub async fn read(client: &kube::Client, cluster: &mut Cluster) {
    read_with(client, cluster, None).await;
}

/// Like [`read`], and also for the namespace `extra`.
pub(super) async fn read_with(client: &kube::Client, cluster: &mut Cluster, extra: Option<&str>) {
    let mut namespaces: BTreeSet<String> = cluster
        .without_endpoints()
        .into_iter()
        .map(|service| namespace_of(&service.metadata))
        .map(str::to_string)
        .collect();
    if let Some(extra) = extra {
        namespaces.insert(extra.to_string());
    }

    let namespace = match namespaces.first() {
        None => return,
        Some(namespace) if namespaces.len() == 1 => Some(namespace.as_str()),
        Some(_) => None,
    };

    let workloads = WORKLOADS.map(|resource| list(client, resource, namespace));
    let (workloads, claims, events) = tokio::join!(
        futures::future::join_all(workloads),
        list(client, CLAIMS, namespace),
        kinds::EVENTS.list_in(client, namespace)
    );

    cluster.workloads = WORKLOADS
        .iter()
        .zip(workloads)
        .flat_map(|(resource, objects)| {
            objects
                .unwrap_or_default()
                .into_iter()
                .map(|object| Workload::of(resource.kind, &object))
        })
        .collect();

    custom_workloads::read(client, cluster, &namespaces).await;

    cluster.claims = claims.map(|claims| claims.iter().map(claim_phase).collect());
    cluster.events = events.unwrap_or_default();
    cluster.events.sort_by_key(|event| {
        let last = event.last_timestamp.as_ref().map(|time| time.0);
        std::cmp::Reverse(last.or(event.event_time.as_ref().map(|time| time.0)))
    });
}

fn claim_phase(claim: &WholeObject) -> (ObjectKey, String) {
    let claim = Claim::of(&claim.metadata, &claim.fields);
    (claim.key, claim.phase.as_str().to_string())
}

async fn list(
    client: &kube::Client,
    resource: ResourceName,
    namespace: Option<&str>,
) -> Option<Vec<WholeObject>> {
    Kind::optional(resource).list_in(client, namespace).await.ok()
}

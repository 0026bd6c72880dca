//! PersistentVolumeClaims that have a directory on more than one node. Older releases could run the pods of
//! one claim on several nodes, each with its own data. Only a person can merge that data, so svcnet reports
//! it and deletes nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Serialize;
use svcnet_model::read::volume::{Phase, Volume};
use svcnet_model::read::{node, pod};
use svcnet_model::types::ObjectKey;
use svcnet_why::Cluster;

use crate::catalogue::FindingId;
use crate::claim_directories;
use crate::finding::{Finding, ObjectRef};
use crate::node_report::Reports;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SplitClaim {
    claim: String,
    /// The node of its PersistentVolume, where new pods run. `None` if that volume is deleted or cannot be
    /// read.
    volume_node: Option<String>,
    /// The directory on each node.
    directories: BTreeMap<String, PathBuf>,
}

pub(crate) fn reported_directories(reports: &Reports) -> Vec<(String, PathBuf)> {
    let mut all = Vec::new();
    for (node, report) in reports {
        let Ok(report) = report else {
            continue;
        };
        for path in claim_directories::reported(&report.roles) {
            all.push((node.clone(), path));
        }
    }
    all
}

pub(crate) fn find(cluster: &Cluster, volumes: &[Volume], reported: &[(String, PathBuf)]) -> Vec<SplitClaim> {
    let mut by_name: BTreeMap<String, SplitClaim> = BTreeMap::new();
    for (node, path) in reported {
        if cluster.node(node).is_some_and(node::has_kubelet) {
            add_directory(&mut by_name, node, path);
        }
    }

    // Running pods reveal the directories of nodes whose agent is older, or did not respond.
    let mut consumers: BTreeMap<ObjectKey, Vec<&str>> = BTreeMap::new();
    for running_pod in cluster.pods.iter().filter(|found| pod::phase(found) == "Running") {
        let Some(node) = pod::node_name(running_pod) else {
            continue;
        };
        let namespace = running_pod.metadata.namespace.as_deref().unwrap_or_default();
        for claim in pod::claims(running_pod) {
            consumers
                .entry(ObjectKey::new(namespace, claim))
                .or_default()
                .push(node);
        }
    }

    for volume in volumes {
        let Some(volume_node) = &volume.provisioned_on else {
            continue;
        };
        let Some(path) = &volume.path else {
            continue;
        };

        if let Some(claim) = add_directory(&mut by_name, volume_node, Path::new(path)) {
            claim.volume_node = Some(volume_node.clone());
        }

        // A released volume still has the name of its claim, which may belong to a new one.
        if volume.phase == Phase::Bound
            && let Some(claim) = &volume.claim
            && let Some(nodes) = consumers.get(&claim.key)
        {
            for node in nodes {
                add_directory(&mut by_name, node, Path::new(path));
            }
        }
    }

    by_name
        .into_values()
        .filter(|claim| claim.directories.len() > 1)
        .collect()
}

/// Records a directory on a node. Returns its claim, unless the name is not that of a claim's directory.
fn add_directory<'a>(
    by_name: &'a mut BTreeMap<String, SplitClaim>,
    node: &str,
    path: &Path,
) -> Option<&'a mut SplitClaim> {
    let name = path.file_name()?.to_str()?;
    let (namespace, claim) = claim_directories::parse_name(name)?;

    let entry = by_name.entry(name.to_string()).or_insert_with(|| SplitClaim {
        claim: format!("{namespace}/{claim}"),
        volume_node: None,
        directories: BTreeMap::new(),
    });

    entry
        .directories
        .entry(node.to_string())
        .or_insert_with(|| path.to_path_buf());
    Some(entry)
}

impl SplitClaim {
    /// Returns one finding for each directory.
    pub(crate) fn findings(&self) -> impl Iterator<Item = Finding> {
        self.directories.iter().map(|(node, path)| {
            let remedy = self.remedy(node);
            let text = format!("claim {} on {node}: {} {remedy}", self.claim, path.display());
            let object = ObjectRef::new("PersistentVolumeClaim", &self.claim);
            Finding {
                node: Some(node.clone()),
                ..Finding::new(FindingId::ClaimSplit, object, text)
            }
        })
    }

    /// Continues a sentence whose subject is the directory on `node`.
    fn remedy(&self, node: &str) -> String {
        match &self.volume_node {
            Some(volume_node) if volume_node == node => "is its volume, which new pods use".to_string(),
            Some(volume_node) => format!(
                "is a separate copy. Delete the claim's pods on {node}, merge its files into the directory \
                 on {volume_node}, then remove it"
            ),
            None => "is one of several copies. Merge them on the node of the claim's PersistentVolume, \
                     then remove the others"
                .to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use k8s_openapi::api::core::v1::NodeSystemInfo;
    use serde_json::{Value, from_value, json};
    use svcnet_model::wellknown::CLAIMS_DIR;
    use svcnet_runtime::WholeObject;

    use super::*;
    use crate::NodeReport;

    const NAME: &str = "pvc-1_shop_data";

    fn cluster(pods: Value) -> Cluster {
        let mut info = json!(NodeSystemInfo::default());
        info["kubeletVersion"] = json!("v1.34.3");
        let nodes =
            ["n1", "n2", "n3"].map(|name| json!({"metadata": {"name": name}, "status": {"nodeInfo": info}}));
        Cluster {
            nodes: from_value(json!(nodes)).unwrap(),
            pods: from_value(pods).unwrap(),
            ..Cluster::default()
        }
    }

    fn volume() -> Volume {
        let annotations = json!({
            "pv.kubernetes.io/provisioned-by": "svcnet.io/local-path",
            "volume.kubernetes.io/selected-node": "n1",
        });
        let spec = json!({
            "hostPath": {"path": format!("{CLAIMS_DIR}/{NAME}")},
            "claimRef": {"namespace": "shop", "name": "data"},
        });
        let volume =
            json!({"metadata": {"annotations": annotations}, "spec": spec, "status": {"phase": "Bound"}});
        let volume: WholeObject = from_value(volume).unwrap();
        Volume::of(&volume.metadata, &volume.fields)
    }

    fn pod(node: &str, phase: &str) -> Value {
        let spec = json!({"nodeName": node, "volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]});
        json!({"metadata": {"namespace": "shop"}, "spec": spec, "status": {"phase": phase}})
    }

    fn remedy(node: &str) -> String {
        format!(
            "is a separate copy. Delete the claim's pods on {node}, merge its files into the directory on \
             n1, then remove it"
        )
    }

    #[test]
    fn each_directory_of_a_split_claim_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let copy = dir.path().join(format!("node-files{CLAIMS_DIR}/{NAME}"));
        fs::create_dir_all(&copy).unwrap();

        let roles = from_value(json!({"cni": {"ready": true}})).unwrap();
        let report = NodeReport::read(&Default::default(), roles, dir.path(), None, &String::new);
        let reported = reported_directories(&Reports::from([("n2".to_string(), Ok(report))]));

        let found = find(&cluster(json!([pod("n3", "Running")])), &[volume()], &reported);
        let texts: Vec<String> = found[0].findings().map(|finding| finding.text).collect();
        assert_eq!(
            texts,
            [
                format!("claim shop/data on n1: {CLAIMS_DIR}/{NAME} is its volume, which new pods use"),
                format!("claim shop/data on n2: {} {}", copy.display(), remedy("n2")),
                format!("claim shop/data on n3: {CLAIMS_DIR}/{NAME} {}", remedy("n3")),
            ]
        );

        let healthy = cluster(json!([pod("n1", "Running"), pod("n3", "Pending")]));
        let on_volume_node = ("n1".to_string(), copy);
        assert_eq!(
            find(&healthy, &[volume()], std::slice::from_ref(&on_volume_node)),
            []
        );

        let without_volume = find(&healthy, &[], &[on_volume_node, reported[0].clone()]);
        assert_eq!(without_volume[0].findings().count(), 2);
    }
}

//! Binds PersistentVolumeClaims to PersistentVolumes, as kube-controller-manager does, and provisions
//! directories of nodes, as the provisioner `local-path` of k3s does. The scheduler chooses the node of a
//! claim that waits for its first consumer.

mod binding;
mod provisioning;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;
use svcnet_model::read::volume::{ANNOTATION_BOUND_BY_CONTROLLER, Phase};
use svcnet_model::types::ObjectKey;

pub(crate) use self::binding::plan_claim;
pub(crate) use self::provisioning::create_class;
use crate::kind::{Key, Kind};
use crate::object::volume::Volume;
use crate::operation::{Operation, Outcome};
use crate::view::View;

/// How long a released volume waits for its node, which deletes the directory and then the volume. The node
/// may be down, have no such directory, or run a release that leaves the volume.
const RELEASED_RETENTION: SignedDuration = SignedDuration::from_mins(5);

/// How often to check whether pods still use the volume of a deleted claim.
const USAGE_CHECK_INTERVAL: SignedDuration = SignedDuration::from_secs(10);

/// The node of an unfinished pod that mounts a claim.
fn consumer_node<'a>(view: &'a View, claim: &ObjectKey) -> Option<&'a str> {
    view.pods
        .in_namespace(&claim.namespace)
        .find(|pod| {
            let details = pod.details();
            !pod.node.is_empty() && details.finished.is_none() && details.claims.contains(&claim.name)
        })
        .map(|pod| pod.node.as_str())
}

/// Plans a volume according to the state of its claim.
pub(crate) fn plan_volume(view: &View, volume: &Volume, now: Timestamp) -> Outcome {
    let mut outcome = Outcome::default();
    let reference = volume
        .spec
        .claim
        .as_ref()
        .filter(|claim_ref| !claim_ref.uid.is_empty());
    let claim = reference.and_then(|claim_ref| view.claims.get(&claim_ref.key));
    let is_own = volume.spec.provisioned_on.is_some();

    let phase = match (reference, claim) {
        (None, _) => Phase::Available,
        (_, Some(claim)) if volume.spec.is_for(&claim.spec) => {
            if ["", volume.meta.key.name.as_str()].contains(&claim.spec.volume_name.as_str()) {
                Phase::Bound
            } else if is_own {
                Phase::Released
            } else {
                outcome.add(unbind(volume));
                return outcome;
            }
        }
        // The directory of a prematurely deleted claim is kept until its pods have terminated.
        (Some(claim_ref), None) if consumer_node(view, &claim_ref.key).is_some() => {
            outcome.requeue_at(now.saturating_add(USAGE_CHECK_INTERVAL).unwrap_or(now));
            Phase::Bound
        }
        // An external provisioner has failed to delete the volume.
        _ if volume.spec.phase == Phase::Failed => Phase::Failed,
        _ => Phase::Released,
    };

    if volume.spec.phase != phase {
        let status = json!({"phase": phase.as_str(), "lastPhaseTransitionTime": Time(now)});
        outcome.add(Operation::status(Kind::PersistentVolume, &volume.meta, status));
        return outcome;
    }

    if phase == Phase::Released && is_own && volume.spec.is_deleted_on_release {
        let released_at = volume.phase_since.unwrap_or_default();
        match released_at.checked_add(RELEASED_RETENTION) {
            Ok(at) if at > now => outcome.requeue_at(at),
            _ if volume.meta.is_terminating => {}
            _ => outcome.add(Operation::delete(Kind::PersistentVolume, &volume.meta)),
        }
    }
    outcome
}

/// Frees a volume whose claim was bound to another one. A reservation that a user made stays.
fn unbind(volume: &Volume) -> Operation {
    let patch = if volume.meta.annotation(ANNOTATION_BOUND_BY_CONTROLLER).is_some() {
        json!({"metadata": {"annotations": {ANNOTATION_BOUND_BY_CONTROLLER: null}}, "spec": {"claimRef": null}})
    } else {
        json!({"spec": {"claimRef": {"uid": null}}})
    };
    Operation::patch(Kind::PersistentVolume.resource(), &volume.meta, patch)
}

/// Marks the claims and volumes whose plans depend on an object that changed.
pub(crate) fn mark_affected(view: &View, changed: &Key, mark: &mut dyn FnMut(Key)) {
    match changed.kind {
        Kind::PersistentVolume => {
            let volume = view.volumes.get(&changed.object).map(|volume| &volume.spec);
            for (object, claim) in view.claims.iter() {
                let is_affected = match claim.spec.volume_name.as_str() {
                    "" => volume.is_some_and(|volume| volume.claim.is_none() || volume.is_for(&claim.spec)),
                    name => name == changed.object.name,
                };
                if is_affected {
                    mark(Key {
                        kind: Kind::PersistentVolumeClaim,
                        object: object.clone(),
                    });
                }
            }
        }
        Kind::PersistentVolumeClaim => {
            for (object, volume) in view.volumes.iter() {
                if volume
                    .spec
                    .claim
                    .as_ref()
                    .is_some_and(|claim_ref| claim_ref.key == changed.object)
                {
                    mark(Key {
                        kind: Kind::PersistentVolume,
                        object: object.clone(),
                    });
                }
            }
        }
        Kind::StorageClass => mark_unbound_claims(view, mark),
        _ => {}
    }
}

pub(crate) fn mark_unbound_claims(view: &View, mark: &mut dyn FnMut(Key)) {
    for (object, claim) in view.claims.iter() {
        if claim.spec.volume_name.is_empty() {
            mark(Key {
                kind: Kind::PersistentVolumeClaim,
                object: object.clone(),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::kind::POD;
    use crate::simulation::Simulation;

    fn volume_phase(cluster: &Simulation) -> &Value {
        &cluster.list(Kind::PersistentVolume.resource())[0]["status"]["phase"]
    }

    /// Creates a claim for the node `n1`, and runs the controllers.
    fn provision(cluster: &mut Simulation, name: &str) {
        let metadata = json!({"name": name, "annotations": {"volume.kubernetes.io/selected-node": "n1"}});
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        cluster.create(
            Kind::PersistentVolumeClaim,
            json!({"metadata": metadata, "spec": spec}),
        );
        cluster.run();
    }

    /// The `hostPath` of a claim's volume.
    fn host_path<'a>(cluster: &'a Simulation, claim: &str) -> &'a Value {
        let volume = cluster
            .list(Kind::PersistentVolume.resource())
            .into_iter()
            .find(|volume| volume["spec"]["claimRef"]["name"] == claim)
            .unwrap();
        &volume["spec"]["hostPath"]
    }

    #[test]
    fn a_bound_claim_reports_the_attributes_class_of_its_volume() {
        let mut cluster = Simulation::new();
        let shared = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "", "volumeAttributesClassName": "gold"});
        let mut volume = json!({"metadata": {"name": "disk"}, "spec": shared});
        volume["spec"]["capacity"] = json!({"storage": "1Gi"});
        let mut claim = json!({"metadata": {"name": "data"}, "spec": shared});
        claim["spec"]["resources"] = json!({"requests": {"storage": "1Gi"}});

        cluster.create(Kind::PersistentVolume, volume);
        cluster.create(Kind::PersistentVolumeClaim, claim);
        cluster.run();

        let claim = cluster.get(Kind::PersistentVolumeClaim, "data");
        assert_eq!(claim["status"]["currentVolumeAttributesClassName"], "gold");
    }

    #[test]
    fn the_directory_of_a_deleted_claim_stays_while_a_pod_uses_it() {
        let mut cluster = Simulation::new();
        cluster.set_node("n1", json!({}));
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        cluster.create(
            Kind::PersistentVolumeClaim,
            json!({"metadata": {"name": "data"}, "spec": spec}),
        );

        let mount = json!([{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]);
        let pod = json!({"nodeName": "n1", "containers": [{"name": "c", "image": "i"}], "volumes": mount});
        cluster.insert(POD, json!({"metadata": {"name": "db"}, "spec": pod}));
        cluster.run();
        assert_eq!(volume_phase(&cluster), "Bound");

        cluster.delete(Kind::PersistentVolumeClaim.resource(), "data");
        cluster.advance_clock(60);
        cluster.run();
        assert_eq!(volume_phase(&cluster), "Bound");

        cluster.exit_pod("db", 0);
        cluster.advance_clock(60);
        cluster.run();
        assert_eq!(volume_phase(&cluster), "Released");
    }

    #[test]
    fn a_new_volume_follows_the_storage_path_and_waits_for_an_agent_that_creates_it() {
        let mut cluster = Simulation::new();
        cluster.set_node("n1", json!({}));
        provision(&mut cluster, "old");

        let view = &mut cluster.controller.view;
        let key = ObjectKey::new("", "n1");
        let mut node = view.nodes.get(&key).unwrap().clone();
        node.creates_volumes = true;
        view.nodes.set(key, Some(node));
        view.storage_path = Some("/mnt/disk".to_string());
        let long = "n".repeat(253);
        provision(&mut cluster, &long);

        let old = host_path(&cluster, "old");
        let path = old["path"].as_str().unwrap();
        assert!(path.starts_with("/var/lib/svcnet-volumes/pvc-"), "{path}");
        assert_eq!(old["type"], "DirectoryOrCreate");

        let new = host_path(&cluster, &long);
        let path = new["path"].as_str().unwrap();
        assert_eq!(path.strip_prefix("/mnt/disk/").map(str::len), Some(255), "{path}");
        assert_eq!(new["type"], "Directory");
    }
}

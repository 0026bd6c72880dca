//! CSI volumes. The tests take the place of the kubelets and of the driver's sidecars.

use kube::Api;
use kube::api::{ApiResource, DeleteParams, DynamicObject, Patch, PatchParams, PostParams};
use kube::core::GroupVersionKind;
use serde_json::{Value, json};
use svcnet_model::read::attachment::VolumeId;

use super::Cluster;

const DRIVER: &str = "disk.example.com";
const ATTACHMENT: &str = "VolumeAttachment";
const ATTRIBUTES_CLASS: &str = "VolumeAttributesClass";
const CLAIM: &str = "PersistentVolumeClaim";
const CLASS: &str = "StorageClass";
const NODE: &str = "Node";
const POD: &str = "Pod";
const VOLUME: &str = "PersistentVolume";

/// A cluster with the nodes `n1` and `n2`, and the class `csi`.
struct Storage {
    cluster: Cluster,
}

fn resource(kind: &str) -> ApiResource {
    let group = match kind {
        ATTACHMENT | ATTRIBUTES_CLASS | CLASS => "storage.k8s.io",
        _ => "",
    };
    ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind))
}

fn claim_spec(class: &str) -> Value {
    json!({
        "storageClassName": class,
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    })
}

fn attachment_name(disk: &str, node: &str) -> String {
    VolumeId::new(DRIVER, disk).attachment_name(node)
}

fn unique_name(disk: &str) -> String {
    format!("kubernetes.io/csi/{DRIVER}^{disk}")
}

impl Storage {
    async fn start() -> Self {
        let storage = Self {
            cluster: Cluster::start().await,
        };

        // This class appears after the initial lists. The controller pauses the volumes that those contain.
        storage
            .wait_for(CLASS, "local-path", "/allowVolumeExpansion", json!(true))
            .await;

        for name in ["n1", "n2"] {
            let annotations = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
            storage
                .create(
                    NODE,
                    json!({"metadata": {"name": name, "annotations": annotations}}),
                )
                .await;
            let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
            storage.patch_status(NODE, name, ready).await;
        }

        let class = json!({
            "metadata": {"name": "csi"},
            "provisioner": DRIVER,
            "allowVolumeExpansion": true,
        });
        storage.create(CLASS, class).await;
        storage
    }

    fn api(&self, kind: &str) -> Api<DynamicObject> {
        match kind {
            CLAIM | POD => self.cluster.api("", kind),
            _ => Api::all_with(self.cluster.client.clone(), &resource(kind)),
        }
    }

    async fn create(&self, kind: &str, mut object: Value) {
        object["apiVersion"] = json!(resource(kind).api_version);
        object["kind"] = json!(kind);
        let object: DynamicObject = serde_json::from_value(object).unwrap();
        self.api(kind)
            .create(&PostParams::default(), &object)
            .await
            .unwrap();
    }

    /// Returns an object, or null if it does not exist.
    async fn get(&self, kind: &str, name: &str) -> Value {
        json!(self.api(kind).get_opt(name).await.unwrap())
    }

    async fn patch(&self, kind: &str, name: &str, patch: Value) {
        let patch = Patch::Merge(patch);
        self.api(kind)
            .patch(name, &PatchParams::default(), &patch)
            .await
            .unwrap();
    }

    async fn patch_status(&self, kind: &str, name: &str, status: Value) {
        let patch = Patch::Merge(json!({"status": status}));
        self.api(kind)
            .patch_status(name, &PatchParams::default(), &patch)
            .await
            .unwrap();
    }

    async fn delete(&self, kind: &str, name: &str) {
        let params = DeleteParams::default().grace_period(0);
        self.api(kind).delete(name, &params).await.unwrap();
    }

    /// Waits until a field has a value. Null stands for a missing field or object.
    async fn wait_for(&self, kind: &str, name: &str, field: &str, expected: Value) {
        let what = format!("{kind} {name} has {field}: {expected}");
        let check = async || *self.get(kind, name).await.pointer(field).unwrap_or(&Value::Null) == expected;
        self.cluster.wait_until(&what, check).await;
    }

    async fn wait_until_deleted(&self, kind: &str, name: &str) {
        self.wait_for(kind, name, "/metadata/name", Value::Null).await;
    }

    async fn wait_for_event(&self, object: &str, reason: &str, text: &str) {
        let check = async || {
            self.cluster.list("", "Event").await.iter().any(|event| {
                let message = event["message"].as_str().unwrap_or_default();
                event["involvedObject"]["name"] == object
                    && event["reason"] == reason
                    && message.contains(text)
            })
        };
        self.cluster.wait_until(reason, check).await;
    }

    async fn create_pod(&self, name: &str, node: &str, volumes: Value) {
        let spec = json!({
            "nodeName": node,
            "containers": [{"name": "c", "image": "i"}],
            "volumes": volumes,
        });
        self.create(POD, json!({"metadata": {"name": name}, "spec": spec}))
            .await;
    }

    async fn create_consumer(&self, name: &str, node: &str, claim: &str) {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
        self.create_pod(name, node, volumes).await;
    }

    /// Creates a claim, and acts as its provisioner. Claim, volume and handle have the same name.
    async fn provision(&self, name: &str) {
        self.create(
            CLAIM,
            json!({"metadata": {"name": name}, "spec": claim_spec("csi")}),
        )
        .await;
        let annotation = "/metadata/annotations/volume.kubernetes.io~1storage-provisioner";
        self.wait_for(CLAIM, name, annotation, json!(DRIVER)).await;

        let uid = self.get(CLAIM, name).await["metadata"]["uid"].take();
        let volume = json!({
            "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}},
            "spec": {
                "storageClassName": "csi",
                "accessModes": ["ReadWriteOnce"],
                "capacity": {"storage": "1Gi"},
                "persistentVolumeReclaimPolicy": "Delete",
                "csi": {"driver": DRIVER, "volumeHandle": name},
                "claimRef": {"namespace": "default", "name": name, "uid": uid},
            },
        });
        self.create(VOLUME, volume).await;
        self.wait_for(CLAIM, name, "/status/phase", json!("Bound")).await;
        self.wait_for(VOLUME, name, "/status/phase", json!("Bound")).await;
    }

    /// Acts as the attacher.
    async fn attach(&self, disk: &str, node: &str) {
        let name = attachment_name(disk, node);
        let spec = json!({
            "attacher": DRIVER,
            "nodeName": node,
            "source": {"persistentVolumeName": disk},
        });
        self.wait_for(ATTACHMENT, &name, "/spec", spec).await;

        let finalizer = json!({"metadata": {"finalizers": ["external-attacher/disk-example-com"]}});
        self.patch(ATTACHMENT, &name, finalizer).await;
        self.patch_status(ATTACHMENT, &name, json!({"attached": true}))
            .await;
    }

    /// Acts as the attacher. By then, the Node's status must no longer list the volume.
    async fn detach(&self, disk: &str, node: &str) {
        let name = attachment_name(disk, node);
        let is_requested =
            async || self.get(ATTACHMENT, &name).await["metadata"]["deletionTimestamp"].is_string();
        self.cluster
            .wait_until("the deletion of the attachment", is_requested)
            .await;

        assert_eq!(
            self.get(NODE, node).await["status"]["volumesAttached"],
            Value::Null
        );
        self.patch(ATTACHMENT, &name, json!({"metadata": {"finalizers": null}}))
            .await;
    }

    /// Attaches a volume, and acts as the kubelet.
    async fn mount(&self, disk: &str, node: &str) {
        self.patch_status(NODE, node, json!({"volumesInUse": [unique_name(disk)]}))
            .await;
        self.attach(disk, node).await;
        self.wait_for(
            NODE,
            node,
            "/status/volumesAttached/0/name",
            json!(unique_name(disk)),
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_follows_its_pod_after_the_kubelet_has_unmounted_it() {
    let storage = Storage::start().await;
    storage.provision("data").await;
    storage.create_consumer("old", "n1", "data").await;
    storage.mount("data", "n1").await;
    storage
        .wait_for_event("old", "SuccessfulAttachVolume", "succeeded")
        .await;

    storage.create_consumer("new", "n2", "data").await;
    storage
        .wait_for_event("new", "FailedAttachVolume", "already used by pod(s) old")
        .await;

    storage.delete(POD, "old").await;
    storage
        .wait_for_event("new", "FailedAttachVolume", "already exclusively attached")
        .await;

    let attachment = storage.get(ATTACHMENT, &attachment_name("data", "n1")).await;
    assert_eq!(attachment["status"]["attached"], true);
    assert_eq!(attachment["metadata"]["deletionTimestamp"], Value::Null);
    assert_eq!(
        storage.get(ATTACHMENT, &attachment_name("data", "n2")).await,
        Value::Null
    );

    storage
        .patch_status(NODE, "n1", json!({"volumesInUse": null}))
        .await;
    storage.detach("data", "n1").await;
    storage.mount("data", "n2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mounted_volume_leaves_a_node_that_is_out_of_service() {
    let storage = Storage::start().await;
    storage.provision("data").await;
    storage.create_consumer("old", "n1", "data").await;
    storage.mount("data", "n1").await;

    storage.delete(POD, "old").await;
    storage.create_consumer("new", "n2", "data").await;
    let taint = json!({"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"});
    storage
        .patch(NODE, "n1", json!({"spec": {"taints": [taint]}}))
        .await;

    storage.detach("data", "n1").await;
    storage.mount("data", "n2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_that_are_attached_together_are_all_published() {
    let storage = Storage::start().await;
    let disks: Vec<String> = (0..8).map(|number| format!("disk-{number}")).collect();
    for disk in &disks {
        storage.provision(disk).await;
        storage.create_consumer(disk, "n1", disk).await;
    }

    futures::future::join_all(disks.iter().map(|disk| storage.attach(disk, "n1"))).await;

    let has_all = async || {
        let node = storage.get(NODE, "n1").await;
        node["status"]["volumesAttached"].as_array().map(Vec::len) == Some(disks.len())
    };
    storage
        .cluster
        .wait_until("all volumes are published", has_all)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_its_volume_and_its_class_are_deleted_after_their_pod() {
    let storage = Storage::start().await;
    let class = json!({
        "metadata": {"name": "gold"},
        "driverName": DRIVER,
        "parameters": {"iops": "500"},
    });
    storage.create(ATTRIBUTES_CLASS, class).await;

    storage.provision("data").await;
    storage
        .patch(
            CLAIM,
            "data",
            json!({"spec": {"volumeAttributesClassName": "gold"}}),
        )
        .await;
    storage.create_consumer("db", "n1", "data").await;

    // Each watch is ordered, so the controller has seen these deletions once it has handled later objects.
    storage.delete(CLAIM, "data").await;
    storage.delete(VOLUME, "data").await;
    storage.provision("unused").await;
    storage.delete(ATTRIBUTES_CLASS, "gold").await;
    storage.delete(CLAIM, "unused").await;
    storage
        .wait_for(VOLUME, "unused", "/status/phase", json!("Released"))
        .await;

    let held = [(CLAIM, "data"), (VOLUME, "data"), (ATTRIBUTES_CLASS, "gold")];
    for (kind, name) in held {
        assert!(
            storage.get(kind, name).await["metadata"]["deletionTimestamp"].is_string(),
            "{kind}"
        );
    }

    storage.delete(POD, "db").await;
    for (kind, name) in held {
        storage.wait_until_deleted(kind, name).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ephemeral_claim_lives_as_long_as_its_pod_and_can_grow() {
    let storage = Storage::start().await;
    let template = json!({"volumeClaimTemplate": {"spec": claim_spec("local-path")}});
    storage
        .create_pod("web", "n1", json!([{"name": "tmp", "ephemeral": template}]))
        .await;
    storage
        .wait_for(CLAIM, "web-tmp", "/status/phase", json!("Bound"))
        .await;

    let larger = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    storage.patch(CLAIM, "web-tmp", larger).await;
    storage
        .wait_for(CLAIM, "web-tmp", "/status/capacity/storage", json!("2Gi"))
        .await;

    storage.delete(POD, "web").await;
    storage.wait_until_deleted(CLAIM, "web-tmp").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_csi_claim_waits_for_its_resizer() {
    let storage = Storage::start().await;
    storage.provision("data").await;
    storage
        .wait_for_event("data", "ExternalProvisioning", DRIVER)
        .await;

    let larger = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    storage.patch(CLAIM, "data", larger).await;
    storage
        .wait_for_event("data", "ExternalExpanding", "external controller")
        .await;

    assert_eq!(
        storage.get(CLAIM, "data").await["status"]["capacity"]["storage"],
        "1Gi"
    );
    assert_eq!(
        storage.get(VOLUME, "data").await["spec"]["capacity"]["storage"],
        "1Gi"
    );
}

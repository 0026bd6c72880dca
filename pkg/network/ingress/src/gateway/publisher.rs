//! Writes statuses and the GatewayClass.

use jiff::Timestamp;
use kube::Api;
use kube::api::{DynamicObject, Patch, PatchParams, PostParams};
use serde_json::json;

use super::status::Write;
use super::{CLASS, CONTROLLER};
use crate::view::gateway::CLASSES;

pub(crate) fn now() -> String {
    Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Patches a status. A conflict is not an error: the object has changed, which triggers a new status.
pub(crate) async fn write(client: &kube::Client, write: &Write) -> Result<(), kube::Error> {
    let resource = write.resource.into();
    let api: Api<DynamicObject> = if write.key.namespace.is_empty() {
        Api::all_with(client.clone(), &resource)
    } else {
        Api::namespaced_with(client.clone(), &write.key.namespace, &resource)
    };

    let patch = json!({"metadata": {"resourceVersion": write.version}, "status": write.status});
    let patched = api
        .patch_status(&write.key.name, &PatchParams::default(), &Patch::Merge(patch))
        .await;

    match patched {
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        patched => patched.map(|_| ()),
    }
}

/// Creates the GatewayClass if it does not exist.
pub(crate) async fn create_class(client: &kube::Client) -> Result<(), kube::Error> {
    let resource = CLASSES.into();
    let class = DynamicObject::new(CLASS, &resource).data(json!({"spec": {
        "controllerName": CONTROLLER,
        "description": "HTTP, gRPC, TLS, TCP and UDP routes on every node",
    }}));

    let api = Api::<DynamicObject>::all_with(client.clone(), &resource);
    match api.create(&PostParams::default(), &class).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        created => created.map(|_| ()),
    }
}

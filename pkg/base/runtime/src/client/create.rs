//! Creates objects from JSON.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use kube::api::PostParams;
use kube::core::Request;
use serde::Deserialize;
use serde_json::{Value, json};

/// Creates an object, and returns its metadata. `object` needs neither `apiVersion` nor `kind`, and may have
/// fields that `K` lacks.
pub async fn create<K: Resource<DynamicType = ()>>(
    client: &kube::Client,
    mut object: Value,
) -> Result<ObjectMeta, kube::Error> {
    object["apiVersion"] = json!(K::api_version(&()));
    object["kind"] = json!(K::kind(&()));
    let path = K::url_path(&(), object["metadata"]["namespace"].as_str());
    post(client, path, &object).await
}

/// This function is not generic, to keep the binary small.
async fn post(client: &kube::Client, path: String, object: &Value) -> Result<ObjectMeta, kube::Error> {
    #[derive(Deserialize)]
    struct Created {
        metadata: ObjectMeta,
    }

    let body = serde_json::to_vec(object).map_err(kube::Error::SerdeError)?;
    let request = Request::new(path)
        .create(&PostParams::default(), body)
        .map_err(kube::Error::BuildRequest)?;
    let created: Created = client.request(request).await?;
    Ok(created.metadata)
}

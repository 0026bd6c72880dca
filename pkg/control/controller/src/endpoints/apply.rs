//! Applies the writes for one Service.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Endpoints;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Api;
use kube::api::{DeleteParams, PostParams};
use svcnet_runtime::Change;
use svcnet_runtime::controller::Writer;

use super::Event;
use super::model::{ANNOTATION_TRIGGER_TIME, Labels};
use super::plan::{Operation, Plan};
use crate::requests::delete;
use crate::versioned_index::Version;

pub(super) async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
    let namespace = &plan.service.namespace;
    let service = &plan.service.name;
    let trigger = plan.trigger;
    let slices: Api<EndpointSlice> = Api::namespaced(writer.client.clone(), namespace);
    let endpoints: Api<Endpoints> = Api::namespaced(writer.client.clone(), namespace);
    let params = PostParams::default();

    for op in plan.ops {
        match op {
            Operation::WriteSlice {
                name,
                slice,
                replaces,
            } => {
                let object = slice.to_object(metadata(namespace, &name, trigger, replaces.as_ref()));
                let stored = match replaces {
                    None => slices.create(&params, &object).await?,
                    Some(_) => slices.replace(&name, &params, &object).await?,
                };
                writer.stored(Event::Slice, stored);
            }
            Operation::DeleteSlice { name, version } => {
                delete(&slices, &name, &version.uid, DeleteParams::default()).await?;

                let deleted = EndpointSlice {
                    metadata: metadata(namespace, &name, trigger, Some(&version)),
                    ..EndpointSlice::default()
                };

                writer
                    .stored
                    .push(Event::Slice(Change::Delete(Arc::new(deleted))));
            }
            Operation::WriteEndpoints {
                endpoints: content,
                replaces,
            } => {
                let object = content.to_object(metadata(namespace, service, trigger, replaces.as_ref()));
                let stored = match replaces {
                    None => endpoints.create(&params, &object).await?,
                    Some(_) => endpoints.replace(service, &params, &object).await?,
                };
                writer.stored(Event::Endpoints, stored);
            }
            Operation::DeleteEndpoints { version } => {
                delete(&endpoints, service, &version.uid, DeleteParams::default()).await?;

                let deleted = Endpoints {
                    metadata: metadata(namespace, service, trigger, Some(&version)),
                    subsets: None,
                };

                writer
                    .stored
                    .push(Event::Endpoints(Change::Delete(Arc::new(deleted))));
            }
        }
    }

    Ok(())
}

fn metadata(
    namespace: &str,
    name: &str,
    trigger: Option<Timestamp>,
    replaces: Option<&Version>,
) -> ObjectMeta {
    let mut annotations = Labels::new();
    if let Some(time) = trigger {
        annotations.insert(ANNOTATION_TRIGGER_TIME.to_string(), time.to_string());
    }

    ObjectMeta {
        name: Some(name.to_string()),
        namespace: Some(namespace.to_string()),
        annotations: Some(annotations),
        resource_version: replaces.map(|version| version.revision.clone()),
        uid: replaces.map(|version| version.uid.clone()),
        ..ObjectMeta::default()
    }
}

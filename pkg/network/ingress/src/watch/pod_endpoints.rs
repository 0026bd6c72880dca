//! The EndpointSlices of the few Services that TCP and UDP ports are forwarded to. A cluster may have 100,000
//! slices, so the others are not kept.

use std::collections::BTreeSet;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use kube::api::ListParams;
use svcnet_model::read::endpoint_slice;
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::LABEL_SERVICE_NAME;
use svcnet_runtime::lenient::Lenient as _;
use svcnet_runtime::{Change, Context, Index, Scope};
use tokio::sync::mpsc::Receiver;

pub(crate) struct PodEndpoints {
    pub(crate) slices: Index<EndpointSlice>,
    changes: Receiver<Change<EndpointSlice>>,
    services: BTreeSet<ObjectKey>,
}

impl PodEndpoints {
    pub(crate) fn subscribe(context: &Context) -> Self {
        Self {
            slices: Index::default(),
            changes: context.informers.subscribe(Scope::default()),
            services: BTreeSet::new(),
        }
    }

    /// Waits for a change, and returns whether it is relevant. Cancel-safe.
    pub(crate) async fn next(&mut self) -> bool {
        let Some(change) = self.changes.recv().await else {
            return std::future::pending().await;
        };

        let updates = self.slices.take(change, |slice| {
            let service = service_of(slice)?;
            if self.services.contains(&service) {
                Some(slice.clone())
            } else {
                None
            }
        });
        !updates.is_empty()
    }

    /// Tracks the slices of these Services. The slices of a newly added Service are listed once, because
    /// their earlier changes were dropped.
    pub(crate) async fn track(
        &mut self,
        client: &kube::Client,
        services: BTreeSet<ObjectKey>,
    ) -> Result<(), kube::Error> {
        for service in services.difference(&self.services) {
            let listed = Api::<EndpointSlice>::namespaced(client.clone(), &service.namespace);
            let labels = ListParams::default().labels(&format!("{LABEL_SERVICE_NAME}={}", service.name));
            for slice in listed.list_leniently(&labels).await? {
                self.slices.set(ObjectKey::of(&slice.metadata), Some(slice));
            }
        }

        let unneeded: Vec<ObjectKey> = self
            .slices
            .iter()
            .filter(|(_, slice)| service_of(slice).is_none_or(|service| !services.contains(&service)))
            .map(|(key, _)| key.clone())
            .collect();
        for key in unneeded {
            self.slices.set(key, None);
        }

        self.services = services;
        Ok(())
    }
}

fn service_of(slice: &EndpointSlice) -> Option<ObjectKey> {
    let namespace = slice.metadata.namespace.as_deref()?;
    let name = endpoint_slice::service(slice)?;
    Some(ObjectKey::new(namespace, name))
}

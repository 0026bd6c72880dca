//! Reads the objects for a report or an explanation from the API, once.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::Api;
use kube::api::{DynamicObject, ListParams};
use serde::de::DeserializeOwned;
use svcnet_model::types::ObjectKey;
use svcnet_names::ClaimOrder;
use svcnet_runtime::lenient::Lenient as _;

use crate::NAMESPACE;
use crate::inspect::report::Objects;
use crate::view::{self, gateway};

impl Objects {
    /// Reads the Ingresses, and the settings that apply to them.
    pub async fn read_ingresses(&mut self, client: &kube::Client) -> Result<(), kube::Error> {
        let all = ListParams::default();
        for class in Api::<IngressClass>::all(client.clone())
            .list_leniently(&all)
            .await?
        {
            self.add_class(&class);
        }
        self.has_all_classes = true;

        for config in Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE)
            .list_leniently(&all)
            .await?
        {
            self.add_config(&config);
        }

        for ingress in Api::<Ingress>::all(client.clone()).list_leniently(&all).await? {
            self.add_ingress(&ingress);
        }

        Ok(())
    }

    /// Reads what requests may be routed to: Services, Gateway API routes, and the referenced Secrets and
    /// ConfigMaps.
    pub async fn read_backends(&mut self, client: &kube::Client) -> Result<(), kube::Error> {
        let all = ListParams::default();
        for service in Api::<Service>::all(client.clone()).list_leniently(&all).await? {
            let key = ObjectKey::of(&service.metadata);
            self.view.services.set(key, Some(view::Service::of(&service)));
        }

        for slice in Api::<EndpointSlice>::all(client.clone())
            .list_leniently(&all)
            .await?
        {
            let key = ObjectKey::of(&slice.metadata);
            self.view.slices.set(key, view::Slice::of(&slice));
        }

        self.read_gateways(client).await?;
        if self.view.gateway.own_gateways().next().is_some() {
            self.order = Arc::new(ClaimOrder::read(client).await?);
        }

        let needed: BTreeSet<ObjectKey> = self.view.secrets_needed().collect();
        for key in needed {
            let secrets = Api::<Secret>::namespaced(client.clone(), &key.namespace);
            match get_referenced(&secrets, &key.name).await {
                Err(kube::Error::Api(status)) if status.code == 403 => self.forbidden_secrets.push(key),
                result => {
                    let secret = result?.as_ref().map(view::Secret::of);
                    self.view.secrets.set(key, secret);
                }
            }
        }

        let needed: Vec<ObjectKey> = self.view.config_maps_needed().collect();
        for key in needed {
            let maps = Api::<ConfigMap>::namespaced(client.clone(), &key.namespace);
            let map = get_referenced(&maps, &key.name).await?;
            let data = map.map(|map| map.data.unwrap_or_default());
            self.view.config_maps.set(key, Some(data));
        }

        Ok(())
    }

    /// Reads the kinds of the Gateway API that the API serves.
    async fn read_gateways(&mut self, client: &kube::Client) -> Result<(), kube::Error> {
        let all = ListParams::default();
        let view = &mut self.view.gateway;

        for namespace in Api::<Namespace>::all(client.clone()).list_leniently(&all).await? {
            let key = ObjectKey::of(&namespace.metadata);
            view.namespaces.set(key, Some(gateway::labels(&namespace)));
        }

        for resource in gateway::View::resources() {
            let objects = Api::<DynamicObject>::all_with(client.clone(), &resource.into());
            match objects.list_leniently(&all).await {
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                listed => {
                    let objects = listed?;
                    for object in &objects.items {
                        view.add(resource, object);
                    }
                }
            }
        }

        Ok(())
    }
}

/// A reference may contain a name that no object can have, such as `default/cert`.
async fn get_referenced<K>(api: &Api<K>, name: &str) -> Result<Option<K>, kube::Error>
where
    K: Clone + Debug + DeserializeOwned,
{
    match api.get_opt(name).await {
        Err(kube::Error::BuildRequest(_)) => Ok(None),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_impossible_name_is_a_missing_object() {
        let config = kube::Config::new("http://127.0.0.1:1".parse().unwrap());
        let secrets = Api::<Secret>::namespaced(config.try_into().unwrap(), "default");
        for name in ["default/cert", "50%"] {
            assert_eq!(get_referenced(&secrets, name).await.unwrap(), None, "{name}");
        }
    }
}

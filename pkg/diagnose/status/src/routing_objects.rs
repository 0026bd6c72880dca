//! The objects that route requests: Ingresses, and Gateways with their routes.

use std::sync::Arc;

use futures::future::join_all;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::Api;
use kube::api::{DynamicObject, ListParams};
use svcnet_agent_api::{Agents, AskError};
use svcnet_ingress::gateway_view::{GATEWAYS, RouteKind};
use svcnet_ingress::responses::RESPONSES;
pub(crate) use svcnet_ingress::responses::RecentResponses;
use svcnet_runtime::ResourceName;
use svcnet_runtime::lenient::Lenient as _;

#[derive(Debug, Default)]
#[non_exhaustive]
pub struct RoutingObjects {
    pub ingresses: Vec<Arc<Ingress>>,
    /// `None` if they are unknown.
    pub classes: Option<Vec<Arc<IngressClass>>>,
    /// `None` if they are unknown.
    pub gateways: Option<Vec<DynamicObject>>,
    pub routes: Vec<(RouteKind, DynamicObject)>,
    /// Why Ingresses or routes are missing here.
    pub unread: Option<String>,
}

impl RoutingObjects {
    pub(crate) async fn read(client: &kube::Client) -> Self {
        let all = ListParams::default();
        let ingresses = Api::<Ingress>::all(client.clone());
        let classes = Api::<IngressClass>::all(client.clone());
        let (ingresses, classes, gateways, routes) = tokio::join!(
            ingresses.list_leniently(&all),
            classes.list_leniently(&all),
            list(client, GATEWAYS),
            join_all(RouteKind::ALL.map(|kind| list(client, kind.resource()))),
        );

        let mut objects = Self {
            gateways: gateways.ok(),
            ..Self::default()
        };

        match ingresses {
            Ok(list) => objects.ingresses = list.items.into_iter().map(Arc::new).collect(),
            Err(error) => objects.note_failure("Ingresses", &error),
        }

        objects.classes = classes
            .ok()
            .map(|list| list.items.into_iter().map(Arc::new).collect());

        for (kind, routes) in RouteKind::ALL.into_iter().zip(routes) {
            match routes {
                Ok(routes) => objects
                    .routes
                    .extend(routes.into_iter().map(|route| (kind, route))),
                Err(error) => objects.note_failure(kind.resource().plural, &error),
            }
        }
        objects
    }

    pub fn has_routes(&self) -> bool {
        !self.ingresses.is_empty() || !self.routes.is_empty()
    }

    fn note_failure(&mut self, what: &str, error: &kube::Error) {
        let why = match error {
            kube::Error::Api(status) if status.code == 403 => format!("this user may not list {what}"),
            _ => format!("cannot list {what}: {}", svcnet_runtime::reason(error)),
        };
        self.unread.get_or_insert(why);
    }
}

/// Empty if the API does not serve the kind.
async fn list(client: &kube::Client, resource: ResourceName) -> Result<Vec<DynamicObject>, kube::Error> {
    let api = Api::<DynamicObject>::all_with(client.clone(), &resource.into());
    match api.list_leniently(&ListParams::default()).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(Vec::new()),
        listed => listed.map(|list| list.items),
    }
}

/// Queries the ingress of a node for its recent responses.
pub(crate) async fn recent_responses(agents: &Agents, node: &str) -> Result<RecentResponses, AskError> {
    agents.get(node, RESPONSES).await
}

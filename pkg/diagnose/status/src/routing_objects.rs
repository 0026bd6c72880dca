//! The objects that route requests: Ingresses, and Gateways with their routes.

use std::sync::Arc;

use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::api::DynamicObject;
use svcnet_agent_api::{Agents, QueryError};
use svcnet_ingress::gateway_view::{GATEWAYS, RouteKind};
use svcnet_ingress::responses::RESPONSES;
pub(crate) use svcnet_ingress::responses::RecentResponses;
use svcnet_runtime::ResourceName;
use svcnet_why::gather::kinds::{INGRESS_CLASSES, INGRESSES};
use svcnet_why::gather::loader::{Failure, Kind, Listings, Resource};
use svcnet_why::gather::request_reason;

const CREDENTIALS_REJECTED: &str = "the API server rejected the credentials, which were revoked or have \
    expired; copy the server's kubeconfig again, or create another there: svcnet token create -o kubeconfig";

#[derive(Debug, Default)]
#[non_exhaustive]
pub struct RoutingObjects {
    pub ingresses: Vec<Arc<Ingress>>,
    /// The IngressClasses, or `None` if they could not be listed.
    pub classes: Option<Vec<Arc<IngressClass>>>,
    /// The Gateways, or `None` if they could not be listed.
    pub gateways: Option<Vec<DynamicObject>>,
    pub routes: Vec<(RouteKind, DynamicObject)>,
    /// Why Ingresses or routes are missing here.
    pub unread: Option<String>,
}

impl RoutingObjects {
    /// The kinds that [`Self::take`] needs.
    pub fn resources() -> Vec<Resource> {
        let mut resources = vec![
            INGRESS_CLASSES.resource(),
            INGRESSES.resource(),
            gateway_kind(GATEWAYS).resource(),
        ];
        resources.extend(RouteKind::ALL.map(|kind| gateway_kind(kind.resource()).resource()));
        resources
    }

    pub(crate) async fn read(client: &kube::Client) -> Self {
        Self::take(&mut Listings::read(client, &Self::resources()).await)
    }

    pub fn take(listings: &mut Listings) -> Self {
        let mut objects = Self {
            classes: listings.take_shared(&INGRESS_CLASSES).ok(),
            gateways: take_if_served(listings, GATEWAYS).ok(),
            ..Self::default()
        };

        match listings.take_shared(&INGRESSES) {
            Ok(ingresses) => objects.ingresses = ingresses,
            Err(error) => objects.record_failure("Ingresses", &error),
        }

        for kind in RouteKind::ALL {
            match take_if_served(listings, kind.resource()) {
                Ok(routes) => objects
                    .routes
                    .extend(routes.into_iter().map(|route| (kind, route))),
                Err(error) => objects.record_failure(kind.resource().plural, &error),
            }
        }
        objects
    }

    pub fn has_routes(&self) -> bool {
        !self.ingresses.is_empty() || !self.routes.is_empty()
    }

    fn record_failure(&mut self, what: &str, error: &kube::Error) {
        let why = match Failure::of(error) {
            Failure::Unauthorized(_) => CREDENTIALS_REJECTED.to_string(),
            Failure::Refused(_) => format!("this user may not list {what}"),
            _ => format!("cannot list {what}: {}", request_reason(error)),
        };
        self.unread.get_or_insert(why);
    }
}

fn gateway_kind(name: ResourceName) -> Kind<DynamicObject> {
    Kind::optional(name)
}

/// Takes the objects of a kind. The list is empty if the API does not serve the kind.
fn take_if_served(listings: &mut Listings, name: ResourceName) -> Result<Vec<DynamicObject>, kube::Error> {
    match listings.take(&gateway_kind(name)) {
        Err(error) if Failure::of(&error) == Failure::NotServed => Ok(Vec::new()),
        listed => listed,
    }
}

/// Queries the ingress of a node for its recent responses.
pub(crate) async fn recent_responses(agents: &Agents, node: &str) -> Result<RecentResponses, QueryError> {
    agents.get(node, RESPONSES).await
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::StatusCode;
    use serde_json::json;

    use super::*;

    /// Why the objects are unread if the API server responds to every request with `code`.
    async fn unread(code: StatusCode) -> String {
        let body = json!({"status": "Failure", "code": code.as_u16()}).to_string();
        let server: Router = Router::new().fallback((code, body));

        let objects = RoutingObjects::read(&kube::Client::new(server, "default")).await;
        objects.unread.unwrap()
    }

    #[tokio::test]
    async fn rejected_credentials_differ_from_a_missing_permission() {
        let rejected = unread(StatusCode::UNAUTHORIZED).await;
        assert!(
            rejected.starts_with("the API server rejected the credentials"),
            "{rejected}"
        );

        assert!(
            rejected.ends_with("svcnet token create -o kubeconfig"),
            "{rejected}"
        );

        let forbidden = unread(StatusCode::FORBIDDEN).await;
        assert_eq!(forbidden, "this user may not list Ingresses");
    }
}

//! Determines whether the cluster has Ingresses, Gateways or routes, which the core build cannot check.

use futures::future::join_all;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, ListParams};
use svcnet_agent_api::{Agents, AskError};
use svcnet_model::gateway;
use svcnet_runtime::lenient::Lenient as _;

/// The group, kind and plural of each kind to look for. Routes take effect only through a Gateway, but one
/// whose Gateway is missing is a fault too.
const KINDS: [(&str, &str, &str); 7] = [
    ("networking.k8s.io", "Ingress", "ingresses"),
    (gateway::GROUP, "Gateway", "gateways"),
    (gateway::GROUP, "HTTPRoute", "httproutes"),
    (gateway::GROUP, "GRPCRoute", "grpcroutes"),
    (gateway::GROUP, "TLSRoute", "tlsroutes"),
    (gateway::GROUP, "TCPRoute", "tcproutes"),
    (gateway::GROUP, "UDPRoute", "udproutes"),
];

#[derive(Debug, Default)]
#[non_exhaustive]
pub struct RoutingObjects {
    /// Why Ingresses or routes were not checked; `None` if the cluster has none.
    pub unread: Option<String>,
}

impl RoutingObjects {
    pub(crate) async fn read(client: &kube::Client) -> Self {
        let found = join_all(KINDS.map(|kind| may_exist(client, kind))).await;
        if !found.contains(&true) {
            return Self::default();
        }

        let why = "the core build of svcnet cannot check Ingresses and routes";
        Self {
            unread: Some(why.to_string()),
        }
    }

    /// Whether there are routes to query the agents about. This build reads none.
    pub fn has_routes(&self) -> bool {
        false
    }
}

/// Returns false only if the API server confirms that no such object exists.
async fn may_exist(client: &kube::Client, (group, kind, plural): (&str, &str, &str)) -> bool {
    let resource = ApiResource {
        group: group.to_string(),
        version: "v1".to_string(),
        api_version: format!("{group}/v1"),
        kind: kind.to_string(),
        plural: plural.to_string(),
    };
    let api = Api::<DynamicObject>::all_with(client.clone(), &resource);

    match api.list_leniently(&ListParams::default().limit(1)).await {
        Ok(list) => !list.items.is_empty(),
        Err(kube::Error::Api(status)) => status.code != 404,
        Err(_) => true,
    }
}

/// The core build does not read the responses of an ingress.
pub(crate) type RecentResponses = ();

pub(crate) async fn recent_responses(_: &Agents, _: &str) -> Result<RecentResponses, AskError> {
    Ok(())
}

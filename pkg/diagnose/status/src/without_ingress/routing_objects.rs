//! Determines whether the cluster has Ingresses, Gateways or routes, which the core build cannot check.

use futures::future::join_all;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, ListParams};
use svcnet_agent_api::{Agents, QueryError};
use svcnet_model::gateway;
use svcnet_runtime::ResourceName;
use svcnet_runtime::lenient::Lenient as _;

/// The kinds to look for. Routes take effect only through a Gateway, but a route whose Gateway is missing is
/// a fault too.
const KINDS: [ResourceName; 7] = [
    resource("networking.k8s.io", "Ingress", "ingresses"),
    resource(gateway::GROUP, "Gateway", "gateways"),
    resource(gateway::GROUP, "HTTPRoute", "httproutes"),
    resource(gateway::GROUP, "GRPCRoute", "grpcroutes"),
    resource(gateway::GROUP, "TLSRoute", "tlsroutes"),
    resource(gateway::GROUP, "TCPRoute", "tcproutes"),
    resource(gateway::GROUP, "UDPRoute", "udproutes"),
];

const fn resource(group: &'static str, kind: &'static str, plural: &'static str) -> ResourceName {
    ResourceName {
        group,
        version: "v1",
        kind,
        plural,
    }
}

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
async fn may_exist(client: &kube::Client, name: ResourceName) -> bool {
    let resource: ApiResource = name.into();
    let api = Api::<DynamicObject>::all_with(client.clone(), &resource);

    match api.list_leniently(&ListParams::default().limit(1)).await {
        Ok(list) => !list.items.is_empty(),
        Err(kube::Error::Api(status)) => status.code != 404,
        Err(_) => true,
    }
}

/// The core build does not read the responses of an ingress.
pub(crate) type RecentResponses = ();

pub(crate) async fn recent_responses(_: &Agents, _: &str) -> Result<RecentResponses, QueryError> {
    Ok(())
}

//! The routes that NetworkPolicies block, for `svcnet policy audit`.

use std::collections::BTreeSet;

use svcnet_policy::audit::State;
use svcnet_policy::view::View;

use crate::abbreviated_list;
use crate::checks::policies::Policies;
use crate::checks::{ServiceIndex, routes};
use crate::cluster_view::ClusterView;

/// The routes of a cluster, with their endpoints.
pub struct RouteAudit(ClusterView);

impl RouteAudit {
    pub async fn read(client: &kube::Client) -> Result<Self, kube::Error> {
        ClusterView::read_as_node(client, true).await.map(Self)
    }

    pub fn cluster(&self) -> &svcnet_why::Cluster {
        &self.0.objects.cluster
    }

    /// Why some routes were not read.
    pub fn unread(&self) -> Option<&str> {
        self.0.routing.unread.as_deref()
    }

    /// Like [`Self::denied_in`], without ClusterNetworkPolicies.
    pub fn denied(&self, before: &View, after: &View) -> Vec<String> {
        self.denied_in(&State::of_view(before), &State::of_view(after))
    }

    /// One line for each route with endpoints to which the ingress may connect in `before`, but not in
    /// `after`.
    pub fn denied_in(&self, before: &State, after: &State) -> Vec<String> {
        let cluster = self.cluster();
        let before = Policies::new(before.view.clone(), before.tiers.clone(), &cluster.pods);
        let after = Policies::new(after.view.clone(), after.tiers.clone(), &cluster.pods);
        let backends = routes::backends(&self.0, &ServiceIndex::of(cluster));

        let mut lines = BTreeSet::new();
        for backend in backends.iter().filter(|backend| backend.is_proxied) {
            let endpoints = backend.endpoints.as_deref().unwrap_or_default();
            let denials: Vec<_> = endpoints
                .iter()
                .filter(|endpoint| before.denies_ingress(**endpoint).is_none())
                .filter_map(|endpoint| after.denies_ingress(*endpoint))
                .collect();
            let Some(first) = denials.first() else { continue };

            let route = &backend.route;
            let policies = abbreviated_list(&first.causes);
            lines.insert(format!(
                "{} ({} {}) -> {}:{}, {} of {} endpoints: {} of {policies}",
                backend.label,
                route.kind,
                route.name,
                backend.service,
                backend.port,
                denials.len(),
                endpoints.len(),
                first.direction
            ));
        }
        lines.into_iter().collect()
    }
}

#[cfg(test)]
impl From<ClusterView> for RouteAudit {
    fn from(view: ClusterView) -> Self {
        Self(view)
    }
}

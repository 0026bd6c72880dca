//! The input of `svcnet policy audit` in the core build, which cannot evaluate routes.

use svcnet_policy::audit::State;
use svcnet_policy::view::View;

use crate::cluster_view::ClusterView;

pub struct RouteAudit(ClusterView);

impl RouteAudit {
    pub async fn read(client: &kube::Client) -> Result<Self, kube::Error> {
        ClusterView::read_as_node(client, true).await.map(Self)
    }

    pub fn cluster(&self) -> &svcnet_why::Cluster {
        &self.0.objects.cluster
    }

    /// Why routes were not checked; `None` if the cluster has none.
    pub fn unread(&self) -> Option<&str> {
        self.0.routing.unread.as_deref()
    }

    /// Finds no denied route: [`Self::unread`] reports any that exist.
    pub fn denied(&self, _before: &View, _after: &View) -> Vec<String> {
        Vec::new()
    }

    /// Like [`Self::denied`].
    pub fn denied_in(&self, _before: &State, _after: &State) -> Vec<String> {
        Vec::new()
    }
}

//! The health of a cluster: the objects of its API, and what the agents of all nodes report.

use std::collections::BTreeMap;
use std::fmt;

use svcnet_agent_api::Agents;
use svcnet_why::Cluster;
use svcnet_why::gather::Objects;

use crate::cluster_findings::ClusterFindings;
use crate::cluster_view::ClusterView;
use crate::etcd::EtcdReader;
use crate::evidence::{AGENT_TIMEOUT, AgentResponses, Evidence, query_all};
use crate::finding::Finding;
use crate::inventory::Inventory;
use crate::node_report::Reports;
use crate::problems::Problem;
use crate::routing_objects::RoutingObjects;

pub struct Survey {
    pub agents: Reports,
    cluster: Cluster,
    findings: ClusterFindings,
}

/// Reads the API and queries every agent.
pub async fn survey(agents: &Agents) -> anyhow::Result<Survey> {
    let reader = EtcdReader::new(Some(agents.client().clone()), None);
    let (view, etcd) = tokio::join!(ClusterView::read(agents.client()), reader.read());

    let mut view = view?;
    view.datastore = etcd.findings(true);
    view.add(query_all(agents, view.agent_queries(), AGENT_TIMEOUT).await);
    Ok(Survey::from_view(view))
}

impl Survey {
    /// Builds a survey from input that the caller keeps up to date. It has the findings of [`survey`],
    /// except those of [`crate::EtcdStatus`].
    pub fn with_inventory(
        objects: Objects,
        routing: RoutingObjects,
        inventory: Inventory,
        reports: Reports,
        evidence: BTreeMap<String, Evidence>,
    ) -> Self {
        let mut view = ClusterView::new(objects, routing);
        view.inventory = inventory;
        view.add(AgentResponses { reports, evidence });
        Self::from_view(view)
    }

    /// Like [`Self::with_inventory`], without the findings that need an [`Inventory`].
    pub fn new(
        objects: Objects,
        routing: RoutingObjects,
        reports: Reports,
        evidence: BTreeMap<String, Evidence>,
    ) -> Self {
        Self::with_inventory(objects, routing, Inventory::default(), reports, evidence)
    }

    /// Like [`Self::new`], without the findings that need routes or [`Evidence`].
    #[cfg(feature = "ingress")]
    pub fn of<'a>(
        objects: Objects,
        gateways: impl Iterator<Item = &'a kube::api::DynamicObject>,
        reports: Reports,
    ) -> Self {
        let routing = RoutingObjects {
            gateways: Some(gateways.cloned().collect()),
            ..RoutingObjects::default()
        };
        Self::new(objects, routing, reports, BTreeMap::new())
    }

    fn from_view(view: ClusterView) -> Self {
        Self {
            findings: ClusterFindings::of(&view),
            agents: view.reports,
            cluster: view.objects.cluster,
        }
    }

    /// The objects of the API, as read.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// The findings, errors first.
    pub fn findings(&self) -> &[Finding] {
        &self.findings.findings
    }

    /// The states of the optional features that work.
    pub fn feature_states(&self) -> impl Iterator<Item = &str> {
        self.findings.features.iter().map(String::as_str)
    }

    /// The findings in their older form.
    pub fn problems(&self) -> Vec<Problem> {
        self.findings().iter().map(Problem::of).collect()
    }

    pub fn is_healthy(&self) -> bool {
        !self.findings().iter().any(Finding::is_error)
    }
}

/// The cluster's part of `svcnet status`.
impl fmt::Display for Survey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.findings.fmt(f)
    }
}

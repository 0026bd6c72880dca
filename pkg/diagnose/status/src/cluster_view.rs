//! The input of all checks: the objects of the API, and what the agents report.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use serde::Deserialize;
#[cfg(feature = "ingress")]
use svcnet_ingress::inspect::problems::{REQUESTS, ROUTES};
use svcnet_model::wellknown::component;
use svcnet_policy::tiers::Tiers;
use svcnet_runtime::feature::Feature;
use svcnet_runtime::{Status, reported};
use svcnet_why::gather::{self, Objects, Settings};

use crate::claim_directories;
use crate::evidence::{AgentQuery, AgentResponses, Evidence};
use crate::finding::Finding;
use crate::host_health::{HostHealth, Hosts};
use crate::inventory::{Inventory, InventoryReader};
use crate::node_report::{NodeReport, Reports};
use crate::routing_objects::RoutingObjects;

pub(crate) struct ClusterView {
    pub(crate) objects: Objects,
    pub(crate) routing: RoutingObjects,
    pub(crate) reports: Reports,
    /// The evidence by node.
    pub(crate) evidence: BTreeMap<String, Evidence>,
    /// Certificates that the ingress lacks.
    pub(crate) certificate_problems: Vec<String>,
    /// The cluster DNS addresses that agents serve directly.
    pub(crate) dns: Vec<IpAddr>,
    pub(crate) inventory: Inventory,
    /// The optional features of all nodes, without duplicates.
    pub(crate) features: Vec<Feature>,
    /// The findings about etcd, unless the caller reports them itself.
    pub(crate) datastore: Vec<Finding>,
}

/// The part of the DNS role's facts that the checks need.
#[derive(Deserialize)]
struct DnsFacts {
    addresses: Vec<IpAddr>,
}

/// The part of the ingress's facts that the checks need.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct IngressFacts {
    certificate_problems: Vec<String>,
}

impl ClusterView {
    pub(crate) async fn read(client: &kube::Client) -> Result<Self, kube::Error> {
        let reader = InventoryReader::new(client.clone());
        let (view, inventory) = tokio::join!(Self::read_as_node(client, true), reader.read());
        let view = view?;
        let inventory = inventory.with_tiers(view.inventory.tiers);
        Ok(Self { inventory, ..view })
    }

    /// Reads only what nodes may read. Under another Kubernetes, that includes routes only where the ingress
    /// runs.
    pub(crate) async fn read_as_node(client: &kube::Client, with_routes: bool) -> Result<Self, kube::Error> {
        let routing = async {
            if with_routes {
                RoutingObjects::read(client).await
            } else {
                RoutingObjects::default()
            }
        };

        let (objects, routing, policies) = tokio::join!(
            gather::objects(client, Settings::default()),
            routing,
            gather::cluster_policies(client)
        );
        let objects = objects?;
        let mut view = Self::new(objects, routing);
        view.inventory.tiers = Tiers::of(&policies.unwrap_or_default(), &view.objects.cluster.nodes);
        Ok(view)
    }

    pub(crate) fn new(objects: Objects, routing: RoutingObjects) -> Self {
        Self {
            objects,
            routing,
            reports: Reports::new(),
            evidence: BTreeMap::new(),
            certificate_problems: Vec::new(),
            dns: Vec::new(),
            inventory: Inventory::default(),
            features: Vec::new(),
            datastore: Vec::new(),
        }
    }

    pub(crate) fn agent_queries(&self) -> HashMap<String, AgentQuery> {
        AgentQuery::for_nodes(&self.objects.cluster, self.routing.has_routes())
    }

    /// Adds the responses of the agents.
    pub(crate) fn add(&mut self, responses: AgentResponses) {
        let AgentResponses { reports, evidence } = responses;
        for report in reports.values().flatten() {
            self.add_roles(&report.roles);
        }
        self.reports = reports;
        self.evidence = evidence;
    }

    /// Adds this host's roles, except those in its agent's report. That report is newer, and a problem whose
    /// cause has changed meanwhile would be listed twice.
    pub(crate) fn add_local_roles(&mut self, roles: &Status, node: Option<&str>) {
        let mut roles = roles.clone();
        if let Some(Ok(report)) = node.and_then(|node| self.reports.get(node)) {
            roles.retain(|name, _| !report.roles.contains_key(name));
        }
        self.add_roles(&roles);
    }

    /// Adds the cluster-wide facts of a node's roles. All nodes that run a role report the same ones.
    fn add_roles(&mut self, roles: &Status) {
        for feature in features(roles) {
            if !self.features.contains(&feature) {
                self.features.push(feature);
            }
        }

        if let Some(facts) = reported::<DnsFacts>(roles, component::DNS) {
            extend_unique(&mut self.dns, facts.addresses);
        }
        if let Some(facts) = reported::<IngressFacts>(roles, component::INGRESS) {
            extend_unique(&mut self.certificate_problems, facts.certificate_problems);
        }
    }

    pub(crate) fn received_reports(&self) -> impl Iterator<Item = (&String, &NodeReport)> {
        self.reports
            .iter()
            .filter_map(|(node, report)| report.as_ref().ok().map(|report| (node, report)))
    }

    pub(crate) fn health(&self, node: &str) -> Option<&HostHealth> {
        self.evidence.get(node)?.health.as_ref()?.as_ref().ok()
    }

    pub(crate) fn has_just_started(&self, node: &str) -> bool {
        let installation = self.health(node).and_then(|health| health.installation.as_ref());
        installation.is_some_and(|host| host.has_just_started)
    }

    pub(crate) fn hosts(&self) -> Hosts<'_> {
        let nodes = self.evidence.keys();
        nodes
            .filter_map(|node| Some((node.as_str(), self.health(node)?)))
            .collect()
    }

    /// Adds a command's own inspection, unless the agent, which has more privileges, has sent one.
    pub(crate) fn add_health(&mut self, node: &str, health: &HostHealth) {
        if self.health(node).is_none_or(|known| known.installation.is_none()) {
            self.evidence.entry(node.to_string()).or_default().health = Some(Ok(health.clone()));
        }
    }

    /// Whether a node was deleted, or its host has another name now.
    pub(crate) fn is_node_gone(&self, node: &str) -> bool {
        let cluster = &self.objects.cluster;
        if cluster.nodes.is_empty() || self.reports.get(node).is_some_and(Result::is_ok) {
            return false;
        }

        let mut former_names = self
            .received_reports()
            .flat_map(|(_, report)| claim_directories::facts(&report.roles).former_node_names);
        cluster.node(node).is_none() || former_names.any(|name| name == node)
    }
}

/// The features of a node, without those that the checks of routes handle.
pub(crate) fn features(roles: &Status) -> impl Iterator<Item = Feature> {
    let all = Feature::all(roles);
    #[cfg(feature = "ingress")]
    let all = all.filter(|(name, _)| ![ROUTES, REQUESTS].contains(name));
    all.map(|(_, feature)| feature)
}

fn extend_unique<T: PartialEq>(known: &mut Vec<T>, items: Vec<T>) {
    for item in items {
        if !known.contains(&item) {
            known.push(item);
        }
    }
}

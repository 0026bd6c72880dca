//! The objects of the API that matter for the health of a cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use svcnet_api::read::volume::Volume;
use svcnet_api::wellknown::DEFAULT_CLUSTER_DOMAIN;
use svcnet_join::tokens::joined_with_server_token;
use svcnet_runtime::Status;
use svcnet_why::gather::{self, Objects, Settings};

use crate::node_report::Reports;
use crate::problems::{self, Problem, ProblemKind};
use crate::{gateways, split_claims};

pub(crate) struct ClusterView {
    pub(crate) objects: Objects,
    /// Ingresses and Gateways whose certificate is missing or invalid.
    pub(crate) certificate_problems: Vec<String>,
    /// Addresses of the cluster DNS, that agents answer themselves.
    pub(crate) dns: Vec<IpAddr>,
    /// What the agents find wrong on their nodes, and notes on those that have not answered.
    pub(crate) agent_problems: Vec<Problem>,
    /// The node that is described before the cluster.
    pub(crate) shown_above: Option<String>,
    /// Nodes that joined with the server's own token; only administrators can list them.
    pub(crate) with_server_token: Vec<String>,
    pub(crate) volumes: Vec<Volume>,
    /// The directories of claims that agents report, with their nodes.
    pub(crate) claim_directories: Vec<(String, PathBuf)>,
}

impl ClusterView {
    pub(crate) async fn read(client: &kube::Client) -> Result<Self, kube::Error> {
        // These only matter for the path of a connection.
        let settings = Settings {
            proxy: svcnet_proxy::Config::default(),
            domain: DEFAULT_CLUSTER_DOMAIN.to_string(),
        };
        let (objects, certificate_problems, with_server_token, volumes) = tokio::join!(
            gather::objects(client, settings),
            gateways::certificate_problems(client),
            joined_with_server_token(client),
            split_claims::volumes(client),
        );
        Ok(Self {
            with_server_token,
            volumes,
            ..Self::new(objects?, certificate_problems)
        })
    }

    pub(crate) fn new(objects: Objects, certificate_problems: Vec<String>) -> Self {
        Self {
            objects,
            certificate_problems,
            dns: Vec::new(),
            agent_problems: Vec::new(),
            shown_above: None,
            with_server_token: Vec::new(),
            volumes: Vec::new(),
            claim_directories: Vec::new(),
        }
    }

    /// Adds what only agents know.
    pub(crate) fn add(&mut self, reports: &Reports) {
        self.claim_directories = split_claims::reported_directories(reports);
        let mut unasked: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for (node, report) in reports {
            match report {
                Ok(report) => {
                    self.add_roles(&report.roles);
                    self.agent_problems.extend(problems::of_agent(node, report));
                }
                // The table of nodes says enough.
                Err(_) if self.objects.cluster.node_down(node).is_some() => {}
                Err(error) => unasked.entry(error.to_string()).or_default().push(node),
            }
        }
        for (why, nodes) in unasked {
            let (object, whom) = match nodes[..] {
                [node] => (node, node.to_string()),
                _ => ("", crate::count(nodes.len(), "node")),
            };
            let text = format!("Note: {whom} not checked from the inside: {why}");
            self.agent_problems
                .push(Problem::new(ProblemKind::Node, object, text, false));
        }
    }

    /// Adds what all nodes that run a role report alike.
    pub(crate) fn add_roles(&mut self, roles: &Status) {
        add_new(&mut self.dns, roles, "dns", "addresses");
        add_new(
            &mut self.certificate_problems,
            roles,
            "ingress",
            "certificateProblems",
        );
    }
}

fn add_new<T: DeserializeOwned + PartialEq>(known: &mut Vec<T>, roles: &Status, role: &str, fact: &str) {
    let reported = roles
        .get(role)
        .and_then(|role| Vec::<T>::deserialize(&role.facts[fact]).ok());
    for item in reported.unwrap_or_default() {
        if !known.contains(&item) {
            known.push(item);
        }
    }
}

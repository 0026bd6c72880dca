//! The cluster's part of `svcnet status`: its nodes, and the findings by section, as text and as JSON.

use std::collections::BTreeSet;
use std::fmt;

use k8s_openapi::api::core::v1::Node;
use serde::Serialize;
use svcnet_model::read::node;
use svcnet_text::table;

use crate::catalogue::{FindingId, Section, Severity};
use crate::causes::Causes;
use crate::cluster_view::ClusterView;
use crate::finding::{Finding, write_line};
use crate::problems::Problem;
use crate::split_claims::{self, SplitClaim};
use crate::{checks, count, replaced_programs};

#[derive(Debug)]
pub(crate) struct ClusterFindings {
    pub(crate) findings: Vec<Finding>,
    nodes: Vec<NodeState>,
    services: usize,
    split_claims: Vec<SplitClaim>,
    /// The node that the text describes before the cluster.
    pub(crate) described_node: Option<String>,
    /// Which program provides which function on nodes with a kubelet.
    programs: String,
    /// The states of the optional features that work.
    pub(crate) features: BTreeSet<String>,
}

/// The fields of `svcnet status -o json` that list the findings by section.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Sections<'a> {
    nodes: &'a [NodeState],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    former_nodes: Vec<&'a str>,
    services: ServiceSections<'a>,
    load_balancer: LoadBalancerSections<'a>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    certificate_problems: Vec<&'a str>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    split_claims: &'a [SplitClaim],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    node_problems: Vec<Problem>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    features: &'a BTreeSet<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeState {
    name: String,
    ready: bool,
    state: String,
    address: String,
    pod_cidr: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ServiceSections<'a> {
    total: usize,
    problems: Vec<ServiceProblem<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    without_effect: Vec<&'a str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    undeclared_ports: Vec<&'a str>,
}

/// Why a Service does not work.
#[derive(Debug, Serialize)]
struct ServiceProblem<'a> {
    service: &'a str,
    reason: &'a str,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct LoadBalancerSections<'a> {
    notes: Vec<&'a str>,
    not_announced: Vec<&'a str>,
}

impl ClusterFindings {
    pub(crate) fn of(view: &ClusterView) -> Self {
        let cluster = &view.objects.cluster;
        let directories = split_claims::reported_directories(&view.reports);
        // The directory on a renamed node is the only one, and not a copy.
        let mut volumes = view.inventory.volumes.clone();
        volumes.retain(|volume| {
            volume
                .provisioned_on
                .as_ref()
                .is_some_and(|node| !view.is_node_gone(node))
        });
        let split_claims = split_claims::find(cluster, &volumes, &directories);
        Self {
            findings: checks::all(view, &split_claims),
            nodes: cluster.nodes.iter().map(NodeState::of).collect(),
            services: cluster.services.len(),
            split_claims,
            described_node: None,
            programs: replaced_programs::provider_table(&cluster.nodes, &cluster.pods),
            features: view
                .features
                .iter()
                .flat_map(|feature| feature.states.clone())
                .collect(),
        }
    }

    fn section(&self, section: Section) -> impl Iterator<Item = &Finding> {
        self.findings
            .iter()
            .filter(move |finding| finding.id.section() == section)
    }

    fn texts(&self, section: Section) -> Vec<&str> {
        self.section(section)
            .map(|finding| finding.text.as_str())
            .collect()
    }

    fn node_findings(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|finding| {
            matches!(
                finding.id.section(),
                Section::Node | Section::Host | Section::Cause
            )
        })
    }

    /// Whether the description of the host already contains a finding.
    fn is_in_host_section(&self, finding: &Finding) -> bool {
        finding.id.section() == Section::Host && finding.node.is_some() && finding.node == self.described_node
    }

    /// The first error of each Service.
    fn service_problems(&self) -> Vec<ServiceProblem<'_>> {
        let mut problems: Vec<_> = self
            .section(Section::Service)
            .filter(|finding| finding.is_error())
            .map(|finding| ServiceProblem {
                service: &finding.object.name,
                reason: finding.predicate(),
            })
            .collect();

        problems.sort_by_key(|problem| problem.service);
        problems.dedup_by_key(|problem| problem.service);
        problems
    }

    pub(crate) fn sections(&self) -> Sections<'_> {
        // `nodes` already reports readiness, and notes are not problems.
        let node_findings = self
            .node_findings()
            .filter(|finding| finding.id != FindingId::NodeNotReady && finding.severity != Severity::Note);
        Sections {
            nodes: &self.nodes,
            former_nodes: self.texts(Section::FormerNode),
            services: ServiceSections {
                total: self.services,
                problems: self.service_problems(),
                without_effect: self.texts(Section::WithoutEffect),
                undeclared_ports: self.texts(Section::UndeclaredPort),
            },
            load_balancer: LoadBalancerSections {
                notes: self.texts(Section::LoadBalancer),
                not_announced: self.texts(Section::NotAnnounced),
            },
            certificate_problems: self.texts(Section::Certificate),
            split_claims: &self.split_claims,
            node_problems: node_findings.map(Problem::of).collect(),
            features: &self.features,
        }
    }
}

impl fmt::Display for ClusterFindings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let causes = Causes::of(&self.findings);
        write!(f, "{causes}")?;
        self.write(f, &causes)
    }
}

impl ClusterFindings {
    /// Writes the sections, without the findings that the caller has written as `causes`.
    pub(crate) fn write(&self, f: &mut fmt::Formatter<'_>, causes: &Causes<'_>) -> fmt::Result {
        let remaining = |section| self.section(section).filter(|finding| !causes.contains(finding));
        write_lines(f, remaining(Section::Datastore))?;

        let mut rows = vec![["NODE", "STATE", "ADDRESS", "PODS"].map(str::to_string)];
        for node in &self.nodes {
            rows.push([&node.name, &node.state, &node.address, &node.pod_cidr].map(String::clone));
        }
        write!(f, "\n{}", table(&rows))?;

        let node_findings = self
            .node_findings()
            .filter(|finding| finding.id.section() != Section::Cause && !causes.contains(finding))
            .filter(|finding| !self.is_in_host_section(finding))
            .chain(self.section(Section::FormerNode))
            .chain(self.section(Section::ServerToken));
        write_lines(f, node_findings)?;
        f.write_str(&self.programs)?;

        let services = count(self.services, "Service");
        let problems = self.service_problems().len();
        writeln!(f, "\n{services}, {problems} with a problem")?;
        write_lines(f, remaining(Section::Service))?;

        if !self.features.is_empty() || remaining(Section::Feature).next().is_some() {
            writeln!(f, "\nOptional features:")?;
            for state in &self.features {
                writeln!(f, "  {}", state.replace(char::is_control, " "))?;
            }
            write_lines(f, remaining(Section::Feature))?;
        }

        for (section, title) in [
            (Section::Extension, "Webhooks, policies and APIServices:"),
            (Section::Deletion, "Deletions that do not finish:"),
            (
                Section::Port,
                "Waiting for a port (see `svcnet ports` on the node):",
            ),
            (Section::Route, "Ingresses, Gateways and routes:"),
            (Section::Role, "Ignored, refused or unreachable:"),
            (Section::LoadBalancer, "LoadBalancer addresses:"),
            (Section::NotAnnounced, "Not announced, as configured:"),
            (Section::Storage, "Volumes of storage drivers:"),
            (Section::Claim, "Volume claims with data on several nodes:"),
            (Section::Volume, "Volumes that do not match their directories:"),
            (Section::Certificate, "Certificates that are missing or invalid:"),
            (Section::UndeclaredPort, "Ports that no container declares:"),
            (Section::WithoutEffect, "Settings with no effect:"),
        ] {
            if remaining(section).next().is_some() {
                writeln!(f, "\n{title}")?;
                write_lines(f, remaining(section))?;
            }
        }
        Ok(())
    }
}

pub(crate) fn write_lines<'a>(
    f: &mut fmt::Formatter<'_>,
    mut findings: impl Iterator<Item = &'a Finding>,
) -> fmt::Result {
    findings.try_for_each(|finding| write_line(f, "  ", finding, &finding.text))
}

impl NodeState {
    fn of(node: &Node) -> Self {
        Self {
            name: node.metadata.name.clone().unwrap_or_default(),
            ready: node::is_ready(node),
            state: checks::node_state(node),
            address: or_dash(node::internal_ips(node).next()),
            pod_cidr: or_dash(node::pod_cidrs(node).first()),
        }
    }
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_string(), |value| value.to_string())
}

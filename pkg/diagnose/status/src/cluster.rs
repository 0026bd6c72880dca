//! The status of the cluster together with one node: this host, or the node that the user specifies.

mod text;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use svcnet_agent_api::{Agents, QueryError, query_local};
use svcnet_model::wellknown::{DEFAULT_DATA_DIR, component};
use svcnet_netlink::Rtnl;
use svcnet_proxy::inspect::Facts;
use svcnet_readiness::conntrack::Usage;
use svcnet_runtime::{connect, reported};
use svcnet_why::Cluster;
use svcnet_why::gather::{block_on, blocking_rule, node_of_this_host, run_requests};

use crate::api_failure::{ApiFailure, access_remedy, api_error_text};
use crate::catalogue::FindingId;
use crate::causes;
use crate::checks::{conntrack, hosts, paths};
use crate::cluster_findings::ClusterFindings;
use crate::cluster_view::ClusterView;
use crate::etcd::{EtcdReader, EtcdStatus, Headline};
use crate::evidence::{AGENT_TIMEOUT, query_all};
use crate::finding::{Finding, Remedy};
use crate::host::findings::report_findings;
use crate::host::{HostStatus, StatusSource};
use crate::host_health::{LocalHost, NODE_KUBECONFIG};
use crate::host_inspection::{HOST, HostInspection, HostQuery};
use crate::node_report::{NodeReport, REPORT, ReportQuery};

const DATA_DIR_PREFIX: &str = "Data directory: ";
/// The name of a host whose node is unknown.
const THIS_HOST: &str = "this host";

#[derive(Debug)]
pub struct ClusterStatus {
    displayed_host: HostSection,
    /// `None` if the displayed node runs no proxy.
    pub(crate) proxy: Option<ProxyStatus>,
    /// A full or missing disk, and pods without their network.
    pub(crate) missing_resources: Vec<String>,
    pub(crate) cluster: anyhow::Result<ClusterFindings>,
    /// The findings of the cluster and of the displayed host.
    findings: Vec<Finding>,
    /// Whether this host has joined a cluster with a token.
    has_joined: bool,
    etcd: EtcdStatus,
    /// Whether the text starts with the [`Headline`], because the caller has not received it.
    includes_headline: bool,
    /// Whether the agent of any node has just started.
    has_new_agent: bool,
}

/// The host that is described before the cluster.
#[derive(Debug)]
enum HostSection {
    ThisHost,
    Node(Box<HostStatus>),
    /// This host is not a node.
    Omitted,
}

#[derive(Debug)]
pub(crate) struct ProxyStatus {
    pub(crate) facts: Facts,
    /// The number of operations by which the kernel differs from the proxy's desired state.
    pub(crate) missing_operations: anyhow::Result<usize>,
    refused_clients: Option<String>,
}

impl ClusterStatus {
    /// Reads the cluster through the kubeconfig that belongs to this host's data directory.
    pub fn read(host: &HostStatus, kubeconfig: impl FnOnce(&Path) -> PathBuf) -> Self {
        Self::read_with_node(host, None, kubeconfig)
    }

    /// Like [`Self::read`], with the details of `node` instead of this host's.
    pub(crate) fn read_with_node(
        host: &HostStatus,
        node: Option<&str>,
        kubeconfig: impl FnOnce(&Path) -> PathBuf,
    ) -> Self {
        Self {
            includes_headline: true,
            ..Self::read_with_headline(host, node, Path::new(DEFAULT_DATA_DIR), kubeconfig, |_| {})
        }
    }

    /// Like [`Self::read`], with the details of `node`, for a caller that prints while the cluster is being
    /// read. As soon as etcd's state is known, `on_headline` gets the text that must precede all other
    /// output, which is empty unless the quorum is lost or this server is excluded. `data_dir` applies unless
    /// `host` reports its own.
    pub fn read_with_headline(
        host: &HostStatus,
        node: Option<&str>,
        data_dir: &Path,
        kubeconfig: impl FnOnce(&Path) -> PathBuf,
        on_headline: impl FnOnce(&str),
    ) -> Self {
        Self::read_with_host(
            host,
            &LocalHost::default(),
            node,
            data_dir,
            kubeconfig,
            on_headline,
        )
    }

    /// Like [`Self::read_with_headline`], with what the caller has found on this host.
    pub fn read_with_host(
        host: &HostStatus,
        inspected: &LocalHost,
        node: Option<&str>,
        data_dir: &Path,
        kubeconfig: impl FnOnce(&Path) -> PathBuf,
        on_headline: impl FnOnce(&str),
    ) -> Self {
        if inspected.is_data_dir_hung() {
            let error = anyhow!("not queried, because the data directory does not respond");
            let mut status = Self::new(HostSection::ThisHost, Err(error));
            status.group_findings(inspected, THIS_HOST, None);
            return status;
        }

        let local = reported::<Facts>(&host.roles, component::PROXY);
        let data_dir = local.as_ref().map_or(data_dir, |facts| &facts.data_dir);
        let local_node = local.as_ref().map(|facts| facts.node.as_str());

        let has_joined = svcnet_join::joined(data_dir).is_some();

        let kubeconfig = kubeconfig(data_dir);
        let mut etcd = EtcdStatus::default();
        let mut view = block_on(read(host, local_node, &kubeconfig, data_dir, |status| {
            on_headline(&Headline(&status).to_string());
            etcd = status;
        }));

        let mut name = node
            .or(local_node)
            .or(inspected.node.as_deref())
            .map(str::to_string);
        let mut response = None;
        let mut agent_failure = None;
        if let Ok(view) = &mut view {
            view.add_local_roles(&host.roles, local_node);
            if let Some(local_node) = local_node
                && view.objects.cluster.node_down(local_node).is_some()
            {
                agent_failure = agent_connection_failure(local_node, data_dir);
            }
            if name.is_none() {
                name = node_of_this_host(&view.objects.cluster.nodes).map(str::to_string);
            }
            response = name.as_ref().and_then(|name| view.reports.get(name).cloned());
            if let Some(health) = &inspected.health {
                view.add_health(name.as_deref().unwrap_or(THIS_HOST), health);
            }
        } else if name.is_none() {
            // Without its data directory and the Nodes, a server learns its name only from etcd's report.
            let own = Rtnl::open().and_then(|mut rtnl| rtnl.addresses(None));
            name = etcd.member_at(own.iter().flatten().map(|address| address.net.addr()));
        }

        let displayed_host = match (&name, &response) {
            _ if view.is_err() && node.is_some() => HostSection::Omitted,
            (Some(name), _) if node.is_some() => HostSection::of_node(name, response.as_ref()),
            _ if view.is_err() || host.has_answered() => HostSection::ThisHost,
            // The node's agent uses another port, as it does in a Pod.
            (Some(name), Some(Ok(_))) => HostSection::of_node(name, response.as_ref()),
            (None, _) if !has_joined => HostSection::Omitted,
            _ => HostSection::ThisHost,
        };

        let has_new_agent = view
            .as_ref()
            .is_ok_and(|view| view.reports.keys().any(|node| view.has_just_started(node)));
        let (cluster, objects) = match view {
            Ok(view) => {
                let mut cluster = ClusterFindings::of(&view);
                cluster.findings.extend(agent_failure);
                (Ok(cluster), Some(view.objects.cluster))
            }
            Err(error) => (Err(error), None),
        };
        let mut status = Self {
            has_joined,
            has_new_agent,
            etcd,
            ..Self::new(displayed_host, cluster)
        };

        if status.host(host).is_some_and(HostStatus::has_answered)
            && let Ok(cluster) = &mut status.cluster
        {
            cluster.described_node = name.clone();
        }

        let name = name.as_deref().unwrap_or(THIS_HOST);
        // The cluster's findings say whether a failed query means that the agent is down.
        let has_query_failed =
            matches!(status.displayed_host, HostSection::Node(_)) && matches!(response, Some(Err(_)));
        if !has_query_failed {
            let has_report = matches!(response, Some(Ok(_)));
            status.add_host(host, name, has_report);
        }

        if response.is_none()
            && matches!(status.displayed_host, HostSection::ThisHost)
            && let StatusSource::Local(address) = &host.source
            && let Some(local_node) = local_node
        {
            response = status.query_directly(local_node, *address);
        }

        if let Err(error) = &status.cluster
            && ApiFailure::of(error) == ApiFailure::NoResponse
            && let Some(rule) = blocking_rule(&kubeconfig, data_dir)
        {
            let finding = Finding::of_node(FindingId::ApiPathBlocked, name, &rule.reason.text);
            status.findings.push(finding.maybe_remedy(Remedy::of(&rule)));
        }

        // The service may not run yet, because it is ordered after the mount.
        if node.is_none()
            && local_node.is_none()
            && let Err(error) = svcnet_check::data_dir::require_present(data_dir)
        {
            status.findings.push(Finding::of_node(
                FindingId::DataDirectoryMissing,
                name,
                error.to_string(),
            ));
            status.missing_resources.push(format!("{DATA_DIR_PREFIX}{error}"));
        }

        status
            .findings
            .extend(status.etcd.findings(status.cluster.is_ok()));
        status.group_findings(inspected, name, objects.as_ref());

        if let Some(displayed_host) = status.host(host)
            && let Some(facts) = reported(&displayed_host.roles, component::PROXY)
            && let Some(response) = &response
        {
            status.proxy = Some(ProxyStatus::of(facts, response));
        }

        if let Some(Ok(report)) = response {
            status.missing_resources.extend(report.missing_resources);
        }
        status
    }

    fn new(displayed_host: HostSection, cluster: anyhow::Result<ClusterFindings>) -> Self {
        let findings = match &cluster {
            Ok(cluster) => cluster.findings.clone(),
            Err(error) => {
                let finding = ApiFailure::of(error).finding(api_error_text(error));
                vec![finding.maybe_remedy(access_remedy(error))]
            }
        };
        Self {
            displayed_host,
            proxy: None,
            missing_resources: Vec::new(),
            cluster,
            findings,
            has_joined: false,
            etcd: EtcdStatus::default(),
            includes_headline: false,
            has_new_agent: false,
        }
    }

    /// `objects` is `None` without the API. Otherwise, the cluster's findings already include this host's.
    fn group_findings(&mut self, inspected: &LocalHost, name: &str, objects: Option<&Cluster>) {
        if objects.is_none()
            && let Some(health) = &inspected.health
        {
            hosts::add_without_api(&mut self.findings, name, health);
        }
        if let Some(host) = inspected.installation() {
            let hung_etcd = hosts::hung_etcd(&self.findings, name, host);
            self.findings.extend(hung_etcd);
        }

        // With a full table, the agent cannot be queried. An installed host has been inspected already.
        if matches!(self.displayed_host, HostSection::ThisHost)
            && let Some(new) = Usage::read().and_then(|table| conntrack::check(name, table))
        {
            self.findings
                .retain(|known| known.id != new.id || known.object != new.object);
            self.findings.push(new);
        }

        let is_server = inspected.installation().is_some_and(|host| host.is_server);
        causes::group(
            &mut self.findings,
            objects.unwrap_or(&Cluster::default()),
            is_server.then_some(name),
        );
    }

    /// Adds the findings of the host that is shown, unless its report has already contributed them. A process
    /// that is not the node's agent, such as a clone that waits, has no report.
    fn add_host(&mut self, local_host: &HostStatus, name: &str, has_report: bool) {
        if has_report && !self.is_healthy() {
            return;
        }
        let Some(displayed_host) = self.host(local_host) else {
            return;
        };

        let mut found = displayed_host.findings(name);
        found.retain(|new| {
            !self
                .findings
                .iter()
                .any(|known| known.id == new.id && known.object == new.object)
        });
        self.findings.extend(found);
    }

    /// Queries this host's agent without the API server. Only that agent can find out why the host is
    /// isolated.
    fn query_directly(&mut self, node: &str, address: SocketAddr) -> Option<Result<NodeReport, QueryError>> {
        let report_query = ReportQuery::default();
        let host_query = HostQuery::default();
        let requests = async {
            let both = futures::future::join(
                query_local::<NodeReport>(node, address, REPORT, &report_query),
                query_local::<HostInspection>(node, address, HOST, &host_query),
            );
            Ok(tokio::time::timeout(AGENT_TIMEOUT, both).await?)
        };
        let (report, inspection) = block_on(requests).ok()?;

        if let Ok(report) = &report {
            self.findings.extend(report_findings(node, report));
        }

        let obstacles: Vec<Finding> = inspection
            .unwrap_or_default()
            .obstacles
            .iter()
            .map(|obstacle| paths::obstacle_finding(&Cluster::default(), node, obstacle))
            .collect();

        if obstacles.iter().any(Finding::is_error) {
            self.findings
                .retain(|finding| finding.id != FindingId::NodePathBroken);
        }
        self.findings.extend(obstacles);
        Some(report)
    }

    /// The findings, errors first.
    pub fn findings(&self) -> &[Finding] {
        &self.findings
    }

    /// The host to describe before the cluster, given this host's status. `None` on a machine that is not a
    /// node.
    pub fn host<'a>(&'a self, local_host: &'a HostStatus) -> Option<&'a HostStatus> {
        match &self.displayed_host {
            HostSection::ThisHost => Some(local_host),
            HostSection::Node(node) => Some(node),
            HostSection::Omitted => None,
        }
    }

    /// Whether failed pings may predate the start of an agent, or missing routes the assignment of its pod
    /// CIDR. Agents update both within seconds, so a caller that reports only once should read the status again.
    pub fn may_be_outdated(&self) -> bool {
        let is_transient = |finding: &Finding| match finding.id {
            FindingId::NodePathBroken => true,
            // An agent that still waited for its pod CIDR would be the cause.
            FindingId::OverlayRouteMissing => {
                finding.caused_by.is_none() && finding.cause.contains("its Node has no pod CIDR")
            }
            _ => false,
        };
        self.has_new_agent && self.findings.iter().any(is_transient)
    }

    pub fn is_healthy(&self) -> bool {
        !self.findings.iter().any(Finding::is_error)
    }
}

/// Connects as this host's agent does, which may use another address and other credentials than the command.
fn agent_connection_failure(node: &str, data_dir: &Path) -> Option<Finding> {
    let kubeconfig = data_dir.join(NODE_KUBECONFIG);
    let request = async {
        // Only root may read the file.
        let Ok(client) = connect::client(&kubeconfig).await else {
            return Ok(());
        };
        run_requests(&kubeconfig, client.apiserver_version())
            .await
            .map(drop)
    };

    // Any response proves that the path works.
    let error = block_on(request)
        .err()
        .filter(|error| ApiFailure::of(error) != ApiFailure::ErrorResponse)?;
    let cause = format!("its agent's connection fails: {}", api_error_text(&error));
    Some(
        Finding::of_node(FindingId::ApiPathBlocked, node, cause)
            .remedy("check the agent's --server, and the path to it"),
    )
}

/// Reads the state of etcd and of the cluster concurrently. The former is known even if the latter fails.
async fn read(
    host: &HostStatus,
    local_node: Option<&str>,
    kubeconfig: &Path,
    data_dir: &Path,
    on_etcd: impl FnOnce(EtcdStatus),
) -> anyhow::Result<ClusterView> {
    let client = connect::client(kubeconfig).await;
    let reader = EtcdReader::new(client.as_ref().ok().cloned(), Some(data_dir.to_path_buf()));

    let etcd = async { on_etcd(reader.read().await) };
    let cluster = async {
        let client = client?;
        read_cluster(host, local_node, kubeconfig, client).await
    };
    let ((), view) = tokio::join!(etcd, cluster);
    view
}

/// Reads the API and queries all agents. `local_node` is the node of this host's agent, which is queried
/// directly.
async fn read_cluster(
    host: &HostStatus,
    local_node: Option<&str>,
    kubeconfig: &Path,
    client: kube::Client,
) -> anyhow::Result<ClusterView> {
    let mut agents = Agents::new(client);
    if let Some(node) = local_node
        && let StatusSource::Local(address) = &host.source
    {
        agents = agents.with_local(node, *address);
    }

    let mut view = run_requests(kubeconfig, ClusterView::read(agents.client())).await?;
    view.add(query_all(&agents, view.agent_queries(), AGENT_TIMEOUT).await);
    Ok(view)
}

impl HostSection {
    fn of_node(node: &str, response: Option<&Result<NodeReport, QueryError>>) -> Self {
        let roles = match response {
            Some(Ok(report)) => Ok(report.roles.clone()),
            Some(Err(error)) => Err(error.clone().into()),
            None => Err(anyhow!("node not found (--node)")),
        };
        Self::Node(Box::new(HostStatus::of_node(node, roles)))
    }
}

impl ProxyStatus {
    fn of(facts: Facts, response: &Result<NodeReport, QueryError>) -> Self {
        match response {
            Ok(report) => Self {
                facts,
                missing_operations: match &report.missing_operations {
                    Some(operations) => operations.clone().map_err(anyhow::Error::msg),
                    None => Err(anyhow!("no proxy runs")),
                },
                refused_clients: report.refused_clients.clone(),
            },
            Err(error) => Self {
                facts,
                missing_operations: Err(error.clone().into()),
                refused_clients: None,
            },
        }
    }
}

#[cfg(test)]
mod tests;

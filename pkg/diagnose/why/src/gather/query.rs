//! A `svcnet why` query, with any kind of source and target.

use std::net::IpAddr;
use std::sync::Arc;

use svcnet_agent_api::Agents;
use svcnet_api::wellknown::DEFAULT_CLUSTER_DOMAIN;
use svcnet_netlink::netns::NetNs;
use svcnet_proxy::Protocol;

use super::inquiry::Inquiry;
use super::{ObservationSources, Settings, cluster};
use crate::SourceArg;
use crate::args::{Destination, Host, PortArg, TargetArg};
use crate::cluster::Cluster;
use crate::report::Report;
use crate::trace::{TraceResult, plan};

#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Query {
    pub source: SourceArg,
    pub target: Destination,
    /// Whether to open a real connection too.
    pub probe: bool,
    /// For a URL: the node or address that the client connects to, instead of the ingress's address.
    pub via: Option<String>,
    /// The host of the source, if it is outside the cluster and this process can enter it.
    pub client: Option<Arc<ClientHost>>,
}

/// An external client whose network namespace is on this machine, such as a lab's client.
#[derive(Debug)]
pub struct ClientHost {
    pub name: String,
    /// The host's addresses. The list is never empty.
    pub addresses: Vec<IpAddr>,
    pub netns: NetNs,
}

impl Query {
    pub fn new(source: SourceArg, target: Destination) -> Self {
        Self {
            source,
            target,
            probe: false,
            via: None,
            client: None,
        }
    }

    /// Makes the host the source, with its address of the target's family.
    pub fn start_at(&mut self, client: ClientHost) {
        let is_ipv6 = match (&self.target, &self.via) {
            (_, Some(via)) => via.contains(':'),
            (Destination::Connection(target), _) => matches!(target.host, Host::Address(IpAddr::V6(_))),
            (Destination::Url(url), _) => url.contains("://["),
        };
        let address = client
            .addresses
            .iter()
            .min_by_key(|address| address.is_ipv6() != is_ipv6);
        self.source = address.copied().map_or(SourceArg::Outside, SourceArg::Address);
        self.client = Some(Arc::new(client));
    }
}

/// Reads the API, and runs a query given in command-line syntax.
pub async fn report(agents: &Agents, source: &str, target: &str, probe: bool) -> anyhow::Result<Report> {
    let query = Query {
        probe,
        ..Query::new(source.parse()?, target.parse()?)
    };
    let cluster = cluster(agents.client(), default_settings()).await?;
    ObservationSources { agents, here: None }
        .report(cluster, &query)
        .await
}

pub(super) fn default_settings() -> Settings {
    Settings {
        proxy: svcnet_proxy::Config::default(),
        domain: DEFAULT_CLUSTER_DOMAIN.to_string(),
    }
}

impl ObservationSources<'_> {
    /// Runs the query. The settings in `cluster` are used only if no agent reports its own.
    pub async fn report(self, mut cluster: Cluster, query: &Query) -> anyhow::Result<Report> {
        let inquiry = Inquiry::new(self, &cluster, query.client.clone());
        let url = match &query.target {
            Destination::Url(url) => Some(url.clone()),
            Destination::Connection(target) => inquiry.as_url(&cluster, &query.source, target).await,
        };
        let mut report = match (url, &query.target) {
            (None, Destination::Connection(target)) => {
                anyhow::ensure!(
                    query.via.is_none(),
                    "--via applies to URLs and hosts of Ingresses, and {target} is neither"
                );
                inquiry
                    .connection(&mut cluster, &query.source, target, query.probe)
                    .await
                    .report
            }
            (url, _) => inquiry.url(&mut cluster, query, &url.unwrap_or_default()).await?,
        };
        if let Some(client) = &query.client {
            report.from = format!("{} ({}), outside the cluster", client.name, query.source);
        }
        Ok(report)
    }
}

/// Returns the target as `HOST[:PORT]` if the cluster does not know its name, so that it may be the host of a
/// URL.
pub(super) fn unknown_host(cluster: &Cluster, source: &SourceArg, target: &TargetArg) -> Option<String> {
    let Host::Named {
        namespace: None,
        name,
    } = &target.host
    else {
        return None;
    };
    let draft = plan(cluster, source, target);
    let is_unknown = match &draft.trace.end {
        TraceResult::Stop(reason) => matches!(reason.kind, "UnknownName" | "NotInZone"),
        TraceResult::Leads(_) => draft.facts.service.is_none(),
        TraceResult::Path(_) => false,
    };
    match (&target.port, target.protocol) {
        (None, None) if is_unknown => Some(name.clone()),
        (Some(PortArg::Number(port)), None | Some(Protocol::Tcp)) if is_unknown => {
            Some(format!("{name}:{port}"))
        }
        _ => None,
    }
}

/// The TCP connection to the host and port of a URL.
pub(super) fn target(host: &str, port: u16) -> TargetArg {
    let named = || Host::Named {
        namespace: None,
        name: host.to_string(),
    };
    TargetArg {
        host: host.parse().map_or_else(|_| named(), Host::Address),
        port: Some(PortArg::Number(port)),
        protocol: Some(Protocol::Tcp),
    }
}

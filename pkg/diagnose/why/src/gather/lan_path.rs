//! Checks that the client's query for a LAN name reaches the nodes. The nodes may resolve the name among
//! themselves even if the path from the client is broken.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt as _;
use svcnet_model::read::service;
use svcnet_model::wellknown::NAMESPACE_SYSTEM;
use svcnet_proxy::Protocol;
use svcnet_runtime::task::spawn_blocking;

use super::collector::Collector;
use super::dns;
use super::lan_query::{LanQuery, MDNS_PORT};
use super::lookup::Lookup;
use crate::args::{Host, PortArg, SourceArg, TargetArg};
use crate::check::{Check, Stage};
use crate::cluster::{Cluster, name_of, namespace_of};
use crate::reason::{Reason, ReasonKind, reason};
use crate::report::{Report, Verdict};
use crate::trace::{Plan, domain_allowance};

/// The Service in `kube-system` to which routers forward the LAN zone.
const ZONE_SERVICE: &str = "lan-dns";
/// The annotations of a Service that list its LAN names, separated by commas. Only the first one that it has
/// counts.
const NAME_ANNOTATIONS: [&str; 3] = [
    "svcnet.io/hostname",
    "external-dns.alpha.kubernetes.io/hostname",
    "external-dns.kubernetes.io/hostname",
];

impl Collector<'_> {
    /// Adds the steps of a lookup to the report of the planned connection.
    pub(super) async fn add_lookup(
        &self,
        cluster: &mut Cluster,
        source: &SourceArg,
        plan: &Plan,
        lookup: Lookup,
        report: &mut Report,
    ) {
        let obstacle = match &lookup {
            Lookup::Found {
                lan_query: Some(query),
                address,
                ..
            } if query.is_multicast() => {
                self.check_multicast_path(cluster, source, plan, query, *address)
                    .await
            }
            Lookup::Found {
                lan_query: Some(_), ..
            } => self.check_zone_path(cluster, source).await,
            Lookup::Unpublished(query, _) if query.is_multicast() && !report.has_fault() => {
                // The name may lack a holder, and a firewall may admit only the multicast group.
                let fault = self.responder_fault(cluster, source, plan).await;
                fault.map(|fault| Lookup::Unchecked(fault.with_subject("mDNS queries may fail:")))
            }
            _ => None,
        };

        if let Lookup::Found { name, .. } = &lookup
            && report.checks.iter().all(|check| check.stage != Stage::Policy)
            && let Some(text) = domain_allowance(cluster, plan, name)
        {
            let checks = &mut report.checks;
            let request = checks.iter().position(|check| check.stage == Stage::Request);
            checks.insert(
                request.unwrap_or(checks.len()),
                Check::ok(Stage::Policy, text).inferred(),
            );
        }

        // Each step is inserted before the earlier ones.
        if let Some(obstacle) = obstacle {
            obstacle.add_to(report);
        }
        lookup.add_to(report);
    }

    /// Checks the path to the DNS server of the LAN zone. The client's resolver is unknown, so the path is
    /// simulated from the client, and a fault is only suspected.
    async fn check_zone_path(&self, cluster: &mut Cluster, source: &SourceArg) -> Option<Lookup> {
        // Without an address, resolvers can only query the nodes directly.
        let zone = cluster.service(NAMESPACE_SYSTEM, ZONE_SERVICE)?;
        service::load_balancer_ips(zone).next()?;

        let target = udp_target(host_of(zone), dns::PORT);
        let report = self
            .assess_connection(cluster, source, &target, false)
            .await
            .report;

        let cause = report.cause()?.clone();
        let subject = format!("queries to the Service {NAMESPACE_SYSTEM}/{ZONE_SERVICE}");

        match report.verdict() {
            Verdict::Works => None,
            // The ranges may admit the resolver, but not its clients.
            _ if report.has_fault() && !cause.is(ReasonKind::SourceRange) => Some(Lookup::Missing(
                cause.with_subject(&format!("{subject} fail:")).mark_suspected(),
            )),
            _ => Some(Lookup::Unchecked(
                cause.with_subject(&format!("{subject} may fail:")),
            )),
        }
    }

    /// Sends the query from the client, if this process can enter it. It uses the family of `address`,
    /// because a response in the other one does not help a client that queries in only one.
    async fn check_multicast_path(
        &self,
        cluster: &mut Cluster,
        source: &SourceArg,
        plan: &Plan,
        query: &LanQuery,
        address: IpAddr,
    ) -> Option<Lookup> {
        let client = self.client.clone()?;
        let client_query = query.clone();
        let sending =
            spawn_blocking(move || client.netns.run(|| client_query.send_multicast(Some(address)))?);
        let sent: anyhow::Result<BTreeSet<IpAddr>> = sending.await.unwrap_or_else(|error| Err(error.into()));

        let name = &query.name;
        match sent {
            Ok(addresses) if !addresses.is_empty() => return None,
            Ok(_) => {}
            Err(error) => {
                let text = format!("the client did not query mDNS for {name}: {error:#}");
                return Some(Lookup::Unchecked(Reason::not_checked(text)));
            }
        }

        if let Some(fault) = self.responder_fault(cluster, source, plan).await {
            return Some(Lookup::Missing(
                fault.with_subject("mDNS queries fail:").mark_suspected(),
            ));
        }

        let reason = reason!(
            NameNotResolved,
            { name },
            "the nodes resolve {name}, but the client's mDNS query gets no response"
        );
        let hint = "the client must be on the nodes' link, and UDP port 5353 must be open on the nodes";
        Some(Lookup::Missing(reason.hint(hint).mark_suspected()))
    }

    /// Finds what drops a datagram to the mDNS port of the node that receives the connection. That node also
    /// responds for the name. Multicast is not simulated, so this only explains a query that has failed.
    async fn responder_fault(
        &self,
        cluster: &mut Cluster,
        source: &SourceArg,
        plan: &Plan,
    ) -> Option<Reason> {
        let attempt = plan.facts.attempt.as_ref()?;
        let name = attempt.node.clone()?;
        let host = Host::Named {
            namespace: None,
            name,
        };
        let target = udp_target(host, MDNS_PORT);
        let report = self
            .assess_connection(cluster, source, &target, false)
            .await
            .report;

        if !report.has_fault() {
            return None;
        }

        report.cause().cloned()
    }
}

/// The LoadBalancer Service that requests a name, if only one does.
pub(super) fn requesting_service(cluster: &Cluster, query: &LanQuery) -> Option<Host> {
    let mut services = cluster
        .services
        .iter()
        .filter(|candidate| requests_name(candidate, &query.name));
    let first = services.next()?;
    if services.next().is_some() {
        return None;
    }
    Some(host_of(first))
}

fn requests_name(candidate: &Service, lan_name: &str) -> bool {
    if !service::is_load_balancer(candidate) {
        return false;
    }

    let Some(names) = NAME_ANNOTATIONS
        .iter()
        .find_map(|annotation| candidate.annotations().get(*annotation))
    else {
        return false;
    };

    names
        .split(',')
        .any(|name| name.trim().trim_end_matches('.').eq_ignore_ascii_case(lan_name))
}

fn host_of(candidate: &Service) -> Host {
    Host::Named {
        namespace: Some(namespace_of(&candidate.metadata).to_string()),
        name: name_of(&candidate.metadata).to_string(),
    }
}

fn udp_target(host: Host, port: u16) -> TargetArg {
    TargetArg {
        host,
        port: Some(PortArg::Number(port)),
        protocol: Some(Protocol::Udp),
    }
}

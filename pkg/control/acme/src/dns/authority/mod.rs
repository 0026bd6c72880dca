//! Finds the name servers that the CA will query for a record, and waits until they have it.
//!
//! With split-horizon DNS, the host's resolver has its own version of the zone. It would also cache the
//! record's absence. So it is only asked for the servers of the top-level domain, and the referrals are
//! followed from there. Under a private top-level domain, they start at the highest zone that it knows.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use svcnet_runtime::resolv_conf::ResolvConf;
use svcnet_runtime::resolve;
use tokio::time::{Instant, sleep, sleep_until};

use super::record::{name_text, parse_name};
use super::transport::{self, PORT, question};
use crate::plan::{Cause, Error};

const CNAMES_MAX: usize = 8;
const REFERRALS_MAX: usize = 12;
const SERVERS_MAX: usize = 13;
/// These two bound the time that a network which drops queries takes to report that.
const SERVERS_TRIED_MAX: usize = 4;
const ADDRESSES_MAX: usize = 4;
/// A server that does not respond delays each name by seconds, and an order may have 100 names.
const CONCURRENT_NAMES_MAX: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A label that only a wildcard matches.
const PROBE_LABEL: &str = "_svcnet-wildcard-probe";

/// The servers that are queried for records.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum NameServers {
    Authoritative,
    Listed(Vec<SocketAddr>),
    /// No server can be reached, so CNAMEs are not followed, and each wait lasts until its deadline.
    None,
}

/// The name of a TXT record, and the servers that must have it.
pub(crate) struct Location {
    pub(crate) name: String,
    owner: Name,
    zone: Option<Zone>,
}

struct Zone {
    apex: Name,
    servers: Vec<Server>,
    /// Whether the servers may be resolvers, whose answers are not authoritative.
    is_recursive: bool,
}

struct Server {
    name: String,
    /// It is empty if the name has to be resolved.
    addresses: Vec<SocketAddr>,
}

/// Which servers have a value.
#[derive(Default)]
struct Survey {
    having: usize,
    lacking: Vec<String>,
    /// Why other servers gave no answer.
    errors: Vec<String>,
}

impl Location {
    /// The location of each domain's challenge, in the same order.
    pub(crate) async fn of_challenges(domains: &[&str], source: &NameServers) -> Result<Vec<Self>, Error> {
        let mut searches = Vec::new();
        for domain in domains {
            searches.push(Self::of_challenge(domain, source));
        }
        stream::iter(searches)
            .buffered(CONCURRENT_NAMES_MAX)
            .try_collect()
            .await
    }

    /// The location of a domain's challenge, after following CNAMEs.
    async fn of_challenge(domain: &str, source: &NameServers) -> Result<Self, Error> {
        let name = format!("_acme-challenge.{domain}");
        Self::follow(&name, source).await.map_err(|error| {
            let reason = format!("cannot find the name servers of {name}: {error:#}");
            Error::new(Cause::DnsPropagation, reason)
        })
    }

    pub(crate) async fn of_record(name: &str, source: &NameServers) -> anyhow::Result<Self> {
        let owner = parse_name(name)?;
        let zone = match source {
            NameServers::Authoritative => {
                let resolvers = Zone::of_resolvers(&host_resolvers());
                Some(Zone::containing(&owner, &resolvers).await?)
            }
            NameServers::Listed(addresses) => Some(Zone::of_listed(&owner, addresses).await?),
            NameServers::None => None,
        };

        Ok(Self {
            name: name.to_string(),
            owner,
            zone,
        })
    }

    async fn follow(name: &str, source: &NameServers) -> anyhow::Result<Self> {
        let mut name = name.to_string();
        for _ in 0..=CNAMES_MAX {
            let location = Self::of_record(&name, source).await?;
            let Some(zone) = &location.zone else {
                return Ok(location);
            };
            let Some(target) = zone.cname(&location.owner).await? else {
                return Ok(location);
            };

            // A CNAME from a wildcard, such as one to a dynamic DNS name, is no delegation of the challenge.
            // The new record takes precedence over it.
            let sibling = location.owner.base_name().prepend_label(PROBE_LABEL.as_bytes())?;
            if zone.cname(&sibling).await.ok().flatten().as_ref() == Some(&target) {
                return Ok(location);
            }
            name = name_text(&target)?;
        }
        bail!("it has a loop, or more than {CNAMES_MAX} CNAMEs")
    }

    /// Waits until each location has its value.
    pub(crate) async fn wait_for_all(values: &[(Self, String)], deadline: Instant) -> Result<(), Error> {
        let mut waits = Vec::new();
        for (location, value) in values {
            waits.push(location.wait_for(value, deadline));
        }
        stream::iter(waits)
            .buffered(CONCURRENT_NAMES_MAX)
            .try_collect()
            .await
    }

    /// Waits until all servers that respond have the value. The CA also skips those that do not.
    async fn wait_for(&self, value: &str, deadline: Instant) -> Result<(), Error> {
        let Some(zone) = &self.zone else {
            sleep_until(deadline).await;
            return Ok(());
        };

        loop {
            let survey = zone.survey(&self.owner, value).await;
            if survey.having > 0 && survey.lacking.is_empty() {
                return Ok(());
            }

            if Instant::now() >= deadline {
                let detail = if survey.lacking.is_empty() {
                    format!("cannot be checked: {}", survey.errors.join("; "))
                } else {
                    format!("did not appear on {}", survey.lacking.join(", "))
                };
                let reason = format!("the TXT record {} {detail}", self.name);
                return Err(Error::new(Cause::DnsPropagation, reason));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether a server responds, and none has the value.
    pub(crate) async fn lacks(&self, value: &str) -> bool {
        let Some(zone) = &self.zone else {
            return false;
        };

        let survey = zone.survey(&self.owner, value).await;
        survey.having == 0 && !survey.lacking.is_empty()
    }
}

impl Zone {
    fn of_resolvers(addresses: &[SocketAddr]) -> Self {
        let servers = addresses.iter().take(SERVERS_MAX).map(|address| Server {
            name: address.to_string(),
            addresses: vec![*address],
        });

        Self {
            apex: Name::root(),
            servers: servers.collect(),
            is_recursive: true,
        }
    }

    /// Reads the servers of a zone from a response, with their glue. Returns `None` if it has none.
    fn from_response(apex: &Name, response: &Message) -> Option<Self> {
        let mut servers = Vec::new();
        for record in response.answers.iter().chain(&response.authorities) {
            if let RData::NS(server) = &record.data
                && record.name == *apex
                && servers.len() < SERVERS_MAX
            {
                servers.push(Server {
                    name: server.0.to_ascii(),
                    addresses: glue(&server.0, response),
                });
            }
        }

        if servers.is_empty() {
            return None;
        }
        Some(Self {
            apex: apex.clone(),
            servers,
            is_recursive: false,
        })
    }

    /// Listed servers are queried for the record only if they have the zone. A resolver would cache that the
    /// name does not exist, so it only replaces the host's.
    async fn of_listed(name: &Name, addresses: &[SocketAddr]) -> anyhow::Result<Self> {
        let listed = Self::of_resolvers(addresses);
        match listed.ask(&name.base_name(), RecordType::SOA).await {
            Ok(response) if response.metadata.recursion_available && !response.metadata.authoritative => {
                Self::containing(name, &listed).await
            }
            _ => Ok(listed),
        }
    }

    async fn containing(name: &Name, resolvers: &Self) -> anyhow::Result<Self> {
        let mut zone = Self::highest(name, resolvers).await?;
        for _ in 0..REFERRALS_MAX {
            let response = zone.ask(name, RecordType::SOA).await?;
            if let Some(child) = zone.referral(name, &response) {
                zone = child;
                continue;
            }

            // A server that has both a zone and its child answers without a referral.
            if let Some(apex) = apex(name, &response)
                && zone.is_above(&apex)
            {
                let response = zone.ask(&apex, RecordType::NS).await?;
                return Ok(Self::from_response(&apex, &response).unwrap_or(zone));
            }
            return Ok(zone);
        }
        bail!("it has more than {REFERRALS_MAX} referrals")
    }

    /// The highest zone above the name whose servers the resolvers know.
    async fn highest(name: &Name, resolvers: &Self) -> anyhow::Result<Self> {
        let mut error = anyhow!("it knows no NS record above that name");
        for labels in 1..=usize::from(name.num_labels()) {
            let mut apex = name.trim_to(labels);
            let mut response = resolvers.ask(&apex, RecordType::NS).await;

            // Some stub resolvers refuse names with one label.
            if labels == 1 && response.is_err() {
                apex = Name::root();
                response = resolvers.ask(&apex, RecordType::NS).await;
            }

            match response {
                Ok(response) => {
                    if let Some(zone) = Self::from_response(&apex, &response) {
                        return Ok(zone);
                    }
                }
                Err(failure) => error = failure,
            }
        }
        Err(error.context("the resolver (from nameservers, or else /etc/resolv.conf)"))
    }

    fn is_above(&self, name: &Name) -> bool {
        self.apex != *name && self.apex.zone_of(name)
    }

    /// The zone to which a response refers, if that is closer to the name.
    fn referral(&self, name: &Name, response: &Message) -> Option<Self> {
        if self.is_recursive || response.metadata.authoritative {
            return None;
        }

        let delegation = response.authorities.iter().find(|record| {
            matches!(record.data, RData::NS(_)) && self.is_above(&record.name) && record.name.zone_of(name)
        })?;
        Self::from_response(&delegation.name, response)
    }

    async fn cname(&self, name: &Name) -> anyhow::Result<Option<Name>> {
        let response = self.ask(name, RecordType::CNAME).await?;
        Ok(cname(name, &response))
    }

    /// Returns the first usable response of a server.
    async fn ask(&self, name: &Name, kind: RecordType) -> anyhow::Result<Message> {
        let mut error = anyhow!("there is no server");
        for server in self.servers.iter().take(SERVERS_TRIED_MAX) {
            match self.ask_server(server, name, kind).await {
                Ok(response) => return Ok(response),
                Err(failure) => error = failure,
            }
        }
        Err(error)
    }

    async fn ask_server(&self, server: &Server, name: &Name, kind: RecordType) -> anyhow::Result<Message> {
        let mut request = question(name, kind);
        request.metadata.recursion_desired = self.is_recursive;
        let response = server
            .query(&request)
            .await
            .with_context(|| server.name.clone())?;

        let code = response.metadata.response_code;
        ensure!(
            matches!(code, ResponseCode::NoError | ResponseCode::NXDomain),
            "{}: {code}",
            server.name
        );
        ensure!(
            self.is_recursive || response.metadata.authoritative || self.referral(name, &response).is_some(),
            "{}: the response is not authoritative, so a router may be redirecting DNS queries",
            server.name
        );
        Ok(response)
    }

    async fn survey(&self, name: &Name, value: &str) -> Survey {
        let mut queries = Vec::new();
        for server in &self.servers {
            queries.push(self.ask_server(server, name, RecordType::TXT));
        }
        let responses = join_all(queries).await;

        let mut survey = Survey::default();
        for (server, response) in self.servers.iter().zip(responses) {
            match response {
                Ok(response) if has_value(name, value, &response) => survey.having += 1,
                Ok(_) => survey.lacking.push(server.name.trim_end_matches('.').to_string()),
                Err(error) => survey.errors.push(format!("{error:#}")),
            }
        }

        // Servers rotate their NS records, and a repeated failure must have the same text.
        survey.lacking.sort();
        survey.errors.sort();
        survey
    }
}

impl Server {
    /// Tries each address, because the host may lack one address family.
    async fn query(&self, request: &Message) -> anyhow::Result<Message> {
        let mut addresses = self.addresses.clone();
        if addresses.is_empty() {
            for address in resolve::lookup(&self.name).await? {
                addresses.push(SocketAddr::new(address.ip(), PORT));
            }
        }

        let (ipv4, ipv6): (Vec<SocketAddr>, Vec<SocketAddr>) =
            addresses.into_iter().partition(SocketAddr::is_ipv4);
        let ipv4 = ipv4.into_iter().take(ADDRESSES_MAX / 2);
        let ipv6 = ipv6.into_iter().take(ADDRESSES_MAX / 2);

        let mut first_error = None;
        for address in ipv4.chain(ipv6) {
            match transport::query(address, request).await {
                Ok(response) => return Ok(response),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| anyhow!("it has no address")))
    }
}

/// Without a name server in resolv.conf, the local one is used (resolv.conf(5)).
fn host_resolvers() -> Vec<SocketAddr> {
    let config = ResolvConf::read(Path::new("/etc/resolv.conf")).unwrap_or_default();
    let mut addresses: Vec<SocketAddr> = config
        .servers
        .iter()
        .filter_map(|server| server.socket(interface_index))
        .collect();

    if addresses.is_empty() {
        addresses.push(SocketAddr::from((Ipv4Addr::LOCALHOST, PORT)));
    }
    addresses
}

fn interface_index(name: &str) -> Option<u32> {
    let text = std::fs::read_to_string(format!("/sys/class/net/{name}/ifindex")).ok()?;
    text.trim().parse().ok()
}

fn glue(server: &Name, response: &Message) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for record in response
        .additionals
        .iter()
        .filter(|record| record.name == *server)
    {
        let address = match &record.data {
            RData::A(address) => IpAddr::V4(address.0),
            RData::AAAA(address) => IpAddr::V6(address.0),
            _ => continue,
        };
        addresses.push(SocketAddr::new(address, PORT));
    }
    addresses
}

fn cname(name: &Name, response: &Message) -> Option<Name> {
    response.answers.iter().find_map(|record| match &record.data {
        RData::CNAME(target) if record.name == *name => Some(target.0.clone()),
        _ => None,
    })
}

/// The zone of a name, from the response to an SOA query. After a CNAME, the SOA record is the target's.
pub(super) fn apex(name: &Name, response: &Message) -> Option<Name> {
    if cname(name, response).is_some() {
        return None;
    }

    let mut records = response.answers.iter().chain(&response.authorities);
    let soa = records.find(|record| matches!(record.data, RData::SOA(_)) && record.name.zone_of(name))?;
    Some(soa.name.clone())
}

fn has_value(name: &Name, value: &str, response: &Message) -> bool {
    response.answers.iter().any(|record| match &record.data {
        RData::TXT(text) => record.name == *name && text.txt_data.concat() == value.as_bytes(),
        _ => false,
    })
}

#[cfg(test)]
mod tests;

//! Answers questions from the zone.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use svcnet_model::types::Protocol;

use super::facts::{Key, Kind};
use super::find::{Missing, Node};
use super::reverse::AddressName;
use super::{ServiceEntry, Zone, to_ipv6_octets};
use crate::name::Name;
use crate::wire::{Answer, Data, Owner, Rcode, Record, RecordType};

/// Version of the Kubernetes DNS specification.
const SCHEMA: &str = "1.1.0";
/// A longer chain of ExternalName Services counts as a loop.
const ALIASES_MAX: usize = 8;

/// A question of class IN.
#[derive(Debug, Clone, Copy)]
pub struct Question<'a> {
    /// The name in wire format and lower case, with the root label.
    pub name: &'a [u8],
    pub record_type: RecordType,
    /// Selects which of several addresses comes first. Should vary between queries.
    pub rotation: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Ours {
        answer: Answer,
        reason: Reason,
        /// The target of an ExternalName Service outside the zone. Its records belong after these.
        chase: Option<Name>,
    },
    /// The name is not in the zone.
    Elsewhere,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    Found,
    /// The name has no records of this type.
    NoSuchType,
    Missing(Missing),
    /// The name may exist: the zone is incomplete.
    NotSynced,
    /// ExternalName Services form a loop.
    AliasLoop,
}

/// The target of an SRV record.
struct SrvTarget {
    name: Name,
    port: u16,
    addresses: Vec<IpAddr>,
}

impl Zone {
    pub fn answer(&self, question: Question<'_>) -> Verdict {
        if question.record_type == RecordType::PTR
            && let Some(verdict) = self.answer_reverse(question.name)
        {
            return verdict;
        }

        let Some(mut found) = self.find(question.name) else {
            return Verdict::Elsewhere;
        };

        let mut answer = Answer::empty(Rcode::NoError, true);
        let mut owner = Owner::Question;
        let mut aliases = 0;
        while let Ok(Node::Alias(target)) = found {
            answer
                .records
                .push(self.record(owner, Data::Cname(target.clone())));
            if question.record_type == RecordType::CNAME {
                return authoritative(answer, Reason::Found);
            }

            aliases += 1;
            if aliases > ALIASES_MAX {
                return authoritative(Answer::empty(Rcode::ServFail, false), Reason::AliasLoop);
            }

            match self.find(target.wire()) {
                Some(next) => found = next,
                None => {
                    return Verdict::Ours {
                        answer,
                        reason: Reason::Found,
                        chase: Some(target.clone()),
                    };
                }
            }
            owner = Owner::Name(target.clone());
        }

        match found {
            Ok(node) => self.answer_node(&node, question, owner, answer),
            Err(Missing::NotInSchema) => self.negative(answer, Rcode::NxDomain, Missing::NotInSchema.into()),
            Err(_) if !self.synced => self.not_synced(),
            Err(missing) => self.negative(answer, Rcode::NxDomain, missing.into()),
        }
    }

    fn answer_node(
        &self,
        node: &Node<'_>,
        question: Question<'_>,
        owner: Owner,
        mut answer: Answer,
    ) -> Verdict {
        let queried = question.record_type;
        let before = answer.records.len();

        match node {
            Node::Apex => self.answer_apex(queried, &owner, &mut answer),
            Node::Version if matches_type(queried, RecordType::TXT) => {
                answer.records.push(self.record(owner, Data::Txt(SCHEMA)));
            }
            Node::Server => {
                let servers = self.settings.servers.iter().copied();
                self.push_addresses(servers, queried, &owner, &mut answer.records);
            }
            Node::Addresses(addresses) => {
                self.push_addresses(addresses.iter().copied(), queried, &owner, &mut answer.records);
            }
            Node::Service(entry) if queried == RecordType::SRV => {
                self.answer_srv(entry, None, &owner, &mut answer);
            }
            Node::Service(entry) => {
                self.push_rotated(
                    &entry.v4,
                    RecordType::A,
                    Data::A,
                    question,
                    &owner,
                    &mut answer.records,
                );
                self.push_rotated(
                    &entry.v6,
                    RecordType::AAAA,
                    Data::Aaaa,
                    question,
                    &owner,
                    &mut answer.records,
                );
            }
            Node::Port(entry, name, protocol) if matches_type(queried, RecordType::SRV) => {
                self.answer_srv(entry, Some((name, *protocol)), &owner, &mut answer);
            }
            Node::Version | Node::EmptyNonTerminal | Node::Alias(_) | Node::Port(..) => {}
        }

        if answer.records.len() > before {
            return authoritative(answer, Reason::Found);
        }

        let is_static_name = matches!(
            node,
            Node::Apex | Node::Version | Node::Server | Node::EmptyNonTerminal
        );
        if !self.synced && !is_static_name {
            return self.not_synced();
        }
        self.negative(answer, Rcode::NoError, Reason::NoSuchType)
    }

    fn answer_apex(&self, queried: RecordType, owner: &Owner, answer: &mut Answer) {
        if matches_type(queried, RecordType::SOA) {
            answer
                .records
                .push(self.record(owner.clone(), Data::Soa(self.soa.clone())));
        }
        if matches_type(queried, RecordType::NS) {
            let server = &self.soa.server;
            answer
                .records
                .push(self.record(owner.clone(), Data::Ns(server.clone())));
            let servers = self.settings.servers.iter().copied();
            let owner = Owner::Name(server.clone());
            self.push_addresses(servers, RecordType::ANY, &owner, &mut answer.additional);
        }
    }

    /// One SRV record per host and port, or per host for a named port, and the addresses of the hosts.
    fn answer_srv(
        &self,
        entry: &ServiceEntry,
        port: Option<(&str, Protocol)>,
        owner: &Owner,
        answer: &mut Answer,
    ) {
        let targets = if matches!(entry.facts.kind, Kind::Headless) {
            self.endpoint_targets(entry, port)
        } else {
            self.service_targets(entry, port)
        };

        let weight = (100 / targets.len().max(1)).max(1) as u16;
        let mut added = HashSet::new();
        for SrvTarget {
            name: target,
            port,
            addresses,
        } in targets
        {
            let data = Data::Srv {
                weight,
                port,
                target: target.clone(),
            };
            answer.records.push(self.record(owner.clone(), data));

            let owner = Owner::Name(target.clone());
            for address in addresses {
                if added.insert((target.clone(), address)) {
                    answer
                        .additional
                        .push(self.record(owner.clone(), address_data(address)));
                }
            }
        }
    }

    /// The SRV targets of a headless Service, without duplicates and in the order of the slices.
    fn endpoint_targets(&self, entry: &ServiceEntry, queried: Option<(&str, Protocol)>) -> Vec<SrvTarget> {
        let mut targets: Vec<SrvTarget> = Vec::new();
        let mut indexes = HashMap::new();

        for (endpoint, ports) in entry.published() {
            for port in ports.iter().filter(|port| is_selected(port, queried)) {
                let name = self.endpoint_name(&entry.key, endpoint.address, endpoint.hostname.as_deref());
                let index = *indexes
                    .entry((name.clone(), port.number))
                    .or_insert(targets.len());
                match targets.get_mut(index) {
                    Some(target) if target.addresses.contains(&endpoint.address) => {}
                    Some(target) => target.addresses.push(endpoint.address),
                    None => targets.push(SrvTarget {
                        name,
                        port: port.number,
                        addresses: vec![endpoint.address],
                    }),
                }
            }
        }

        targets
    }

    /// The SRV targets of a Service with a ClusterIP: the Service itself, once for each port.
    fn service_targets(&self, entry: &ServiceEntry, queried: Option<(&str, Protocol)>) -> Vec<SrvTarget> {
        let name = self.service_name(&entry.key);
        entry
            .facts
            .ports
            .iter()
            .filter(|port| is_selected(port, queried))
            .map(|port| SrvTarget {
                name: name.clone(),
                port: port.number,
                addresses: entry.addresses().collect(),
            })
            .collect()
    }

    /// PTR records of a Service's address or of an endpoint.
    fn answer_reverse(&self, name: &[u8]) -> Option<Verdict> {
        let address = Self::reverse_address(name)?;
        let Some(entry) = self.addresses.get(&to_ipv6_octets(address)) else {
            if self.synced {
                return None;
            }
            return Some(self.not_synced());
        };

        let mut answer = Answer::empty(Rcode::NoError, true);
        for name in entry.preferred_names() {
            let name = match name {
                AddressName::Service(key) => self.service_name(key),
                AddressName::Hostname(key, hostname) => self.endpoint_name(key, address, Some(hostname)),
                AddressName::Address(key) => self.endpoint_name(key, address, None),
            };
            answer.records.push(self.record(Owner::Question, Data::Ptr(name)));
        }
        Some(authoritative(answer, Reason::Found))
    }

    fn push_rotated<T: Copy>(
        &self,
        addresses: &[T],
        record_type: RecordType,
        data: fn(T) -> Data,
        question: Question<'_>,
        owner: &Owner,
        records: &mut Vec<Record>,
    ) {
        if addresses.is_empty() || !matches_type(question.record_type, record_type) {
            return;
        }

        let (tail, head) = addresses.split_at(question.rotation as usize % addresses.len());
        records.reserve_exact(addresses.len());
        records.extend(
            head.iter()
                .chain(tail)
                .map(|&address| self.record(owner.clone(), data(address))),
        );
    }

    fn push_addresses(
        &self,
        addresses: impl Iterator<Item = IpAddr>,
        queried: RecordType,
        owner: &Owner,
        records: &mut Vec<Record>,
    ) {
        for data in addresses.map(address_data) {
            if matches_type(queried, data.record_type()) {
                records.push(self.record(owner.clone(), data));
            }
        }
    }

    fn record(&self, owner: Owner, data: Data) -> Record {
        Record {
            owner,
            ttl: self.settings.ttl,
            data,
        }
    }

    fn service_name(&self, service: &Key) -> Name {
        Name::from_lower_wire([service.wire(), b"\x03svc", self.apex().wire()].concat())
    }

    /// `HOSTNAME.SERVICE…`, or `10-244-1-7.SERVICE…` for an endpoint without a hostname.
    fn endpoint_name(&self, service: &Key, address: IpAddr, hostname: Option<&str>) -> Name {
        let dashed;
        let label = match hostname {
            Some(hostname) => hostname,
            None => {
                dashed = address.to_string().replace(['.', ':'], "-");
                dashed.as_str()
            }
        };

        let length = [label.len() as u8];
        Name::from_lower_wire(
            [
                &length,
                label.as_bytes(),
                service.wire(),
                b"\x03svc",
                self.apex().wire(),
            ]
            .concat(),
        )
    }

    /// A negative answer. Its SOA record limits how long clients cache it.
    fn negative(&self, mut answer: Answer, rcode: Rcode, reason: Reason) -> Verdict {
        answer.rcode = rcode;
        let owner = Owner::Name(self.apex().clone());
        answer
            .authority
            .push(self.record(owner, Data::Soa(self.soa.clone())));
        authoritative(answer, reason)
    }

    fn not_synced(&self) -> Verdict {
        authoritative(Answer::empty(Rcode::ServFail, false), Reason::NotSynced)
    }
}

impl From<Missing> for Reason {
    fn from(missing: Missing) -> Self {
        Self::Missing(missing)
    }
}

fn authoritative(answer: Answer, reason: Reason) -> Verdict {
    Verdict::Ours {
        answer,
        reason,
        chase: None,
    }
}

/// Whether records of this type answer a question for `queried`. ANY returns all records of the name itself
/// (RFC 8482, 4.1).
fn matches_type(queried: RecordType, record_type: RecordType) -> bool {
    queried == record_type || queried == RecordType::ANY
}

/// Whether a port has the queried name and protocol. A query without them selects all ports.
fn is_selected(port: &super::Port, queried: Option<(&str, Protocol)>) -> bool {
    queried.is_none_or(|(name, protocol)| port.protocol == protocol && *port.name == *name)
}

fn address_data(address: IpAddr) -> Data {
    match address {
        IpAddr::V4(ip) => Data::A(ip),
        IpAddr::V6(ip) => Data::Aaaa(ip),
    }
}

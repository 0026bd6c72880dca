//! What both servers need: conversions between the view and DNS records, and the report of duplicate names.

use std::net::IpAddr;

use hickory_proto::rr::{Name, RData, Record};
use svcnet_runtime::feature::{Problem, ProblemId};

use crate::view::Entry;

/// The limit on the problems of one kind in a report.
pub(crate) const PROBLEMS_MAX: usize = 20;

/// A name as the view has it.
pub(crate) fn key(name: &Name) -> String {
    name.to_lowercase().to_ascii().trim_end_matches('.').to_string()
}

pub(crate) fn name(key: &str) -> Name {
    Name::from_ascii(format!("{key}.")).unwrap_or_else(|_| Name::root())
}

pub(crate) fn address_record(name: &Name, ttl: u32, address: IpAddr) -> Record {
    Record::from_rdata(name.clone(), ttl, RData::from(address))
}

/// The names that two objects request for different addresses.
pub(crate) fn duplicates<'a>(entries: impl Iterator<Item = (&'a String, &'a Entry)>) -> Vec<Problem> {
    let problems = entries.filter_map(|(host, entry)| {
        let ((kind, name), (owner_kind, owner)) = (entry.rival.as_ref()?, &entry.owner);
        let cause = format!(
            "{kind} {name}: the name {host} resolves to the addresses of the older {owner_kind} {owner}"
        );
        Some(Problem::new(
            ProblemId::LanNameConflict,
            (kind, name),
            cause,
            "give one of them another name",
        ))
    });
    problems.take(PROBLEMS_MAX).collect()
}

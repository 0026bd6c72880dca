//! Conversions between the view and DNS records, and the report of refused names. The mDNS responder and the
//! zone server both use them.

use std::net::IpAddr;

use hickory_proto::rr::{Name, RData, Record};
use svcnet_runtime::feature::Problem;

use crate::view::{NameService, Names};

/// The limit on the problems of one kind in a report.
pub(crate) const PROBLEMS_MAX: usize = 20;

/// Converts a name to its key in the view: lowercase, and without a trailing dot.
pub(crate) fn key(name: &Name) -> String {
    name.to_lowercase().to_ascii().trim_end_matches('.').to_string()
}

pub(crate) fn name(key: &str) -> Name {
    Name::from_ascii(format!("{key}.")).unwrap_or_else(|_| Name::root())
}

pub(crate) fn address_record(name: &Name, ttl: u32, address: IpAddr) -> Record {
    Record::from_rdata(name.clone(), ttl, RData::from(address))
}

/// The problems of the objects that do not get a name.
pub(crate) fn refusals(names: &Names, service: NameService) -> Vec<Problem> {
    names
        .refused
        .iter()
        .filter(|refused| refused.service == service)
        .take(PROBLEMS_MAX)
        .map(|refused| refused.problem.clone())
        .collect()
}

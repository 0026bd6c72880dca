//! Detects expired certificates. The ingress still serves them, as ingress-nginx does, and clients reject
//! them.

use jiff::Timestamp;
use svcnet_sort::CompactSort as _;

use crate::routing::certificate::Certificate;
use crate::routing::table::Table;

/// Returns the cause and the remedy if the certificate has expired.
pub(crate) fn expired(certificate: &Certificate, now: Timestamp) -> Option<String> {
    let end = Timestamp::from_second(certificate.expires).ok()?;
    if end >= now {
        return None;
    }

    let names = certificate.names.join(", ");
    Some(format!(
        "the certificate for {names} expired at {end}, so clients reject the connection: renew it in its \
         Secret"
    ))
}

/// Applies [`expired`] to all certificates in use, and sorts the result.
pub(crate) fn all_expired(table: &Table, now: Timestamp) -> Vec<String> {
    let mut all: Vec<String> = table
        .certificates
        .values()
        .filter_map(|certificate| expired(certificate, now))
        .collect();
    all.compact_sort();
    all.dedup();
    all
}

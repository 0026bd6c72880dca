//! Detects expired certificates. The ingress still serves them, as ingress-nginx does, and clients reject
//! them.

use jiff::Timestamp;

use crate::routing::certificate::Certificate;
use crate::routing::table::Table;

/// Returns the cause and the remedy if the certificate has expired.
pub(crate) fn expiry_problem(certificate: &Certificate, now: Timestamp) -> Option<String> {
    let not_after = Timestamp::from_second(certificate.expires).ok()?;
    if not_after >= now {
        return None;
    }

    let names = certificate.names.join(", ");
    Some(format!(
        "the certificate for {names} expired at {not_after}, so clients reject the connection: renew it in \
         its Secret"
    ))
}

/// Applies [`expiry_problem`] to all certificates in use, and sorts the result.
pub(crate) fn expiry_problems(table: &Table, now: Timestamp) -> Vec<String> {
    let mut problems: Vec<String> = table
        .certificates
        .values()
        .filter_map(|certificate| expiry_problem(certificate, now))
        .collect();
    problems.sort();
    problems.dedup();
    problems
}

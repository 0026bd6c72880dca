//! MetalLB's BGP configuration: BGPPeer, BGPAdvertisement and Community.
//!
//! The API server validates objects with the same functions that agents use to read them. With a third-party
//! API server, only the agents validate them.

mod advertisement;
mod community;
mod peer;

pub use advertisement::{Advertisement, Attributes};
pub use community::{Community, CommunityRef, aliases};
pub use peer::{AS_TRANS, Password, Peer, RemoteAsn};

use crate::field::FieldError;
use crate::fields::Field;

/// The version of BGPPeer. The other kinds have [`VERSION`](super::VERSION).
pub const PEER_VERSION: &str = "v1beta2";
/// Annotation of a BGPPeer. With the value `true`, each node also advertises its pod CIDRs to it.
pub const ANNOTATION_POD_NETWORK: &str = "svcnet.io/advertise-pod-network";

/// Reads an optional integer, and records an error if it is out of range.
fn read_number<T: TryFrom<i64>>(
    field: &Field<'_>,
    min: i64,
    max: i64,
    errors: &mut Vec<FieldError>,
) -> Option<T> {
    if field.value.is_null() {
        return None;
    }

    let valid = field
        .value
        .as_i64()
        .filter(|number| (min..=max).contains(number))
        .and_then(|number| T::try_from(number).ok());
    if valid.is_none() {
        errors.push(field.invalid(format!("must be from {min} to {max}")));
    }
    valid
}

/// Parses an optional string. If `parse` rejects it, records the error "must be `expected`".
fn parse_optional<T>(
    field: &Field<'_>,
    parse: impl Fn(&str) -> Option<T>,
    expected: &str,
    errors: &mut Vec<FieldError>,
) -> Option<T> {
    if field.text().is_empty() {
        return None;
    }

    let valid = parse(field.text());
    if valid.is_none() {
        errors.push(field.invalid(format!("must be {expected}")));
    }
    valid
}

#[cfg(test)]
mod tests;

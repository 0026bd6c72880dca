//! A [`Version`] without allocations, for indexes of all pods: 32 bytes instead of 128.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use svcnet_model::meta::canonical_revision;

use crate::versioned_index::{StoredVersion, Version};

const UUID_LENGTH: usize = 36;
const UUID_HYPHENS: [usize; 4] = [8, 13, 18, 23];

/// Each version has exactly one representation, so the derived equality matches that of [`Version`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PackedVersion {
    /// A UUID in lower case, and a number without sign or leading zeros.
    Canonical {
        uid: [u8; 16],
        revision: u64,
    },
    Other(Box<Version>),
}

impl PackedVersion {
    pub(crate) fn unpack(&self) -> Version {
        match self {
            Self::Canonical { uid, revision } => Version {
                uid: format_uuid(*uid),
                revision: revision.to_string(),
            },
            Self::Other(version) => Version::clone(version),
        }
    }
}

impl StoredVersion for PackedVersion {
    fn from_metadata(meta: &ObjectMeta) -> Self {
        let uid = meta.uid.as_deref().and_then(parse_uuid);
        let revision = meta.resource_version.as_deref().and_then(canonical_revision);
        match (uid, revision) {
            (Some(uid), Some(revision)) => Self::Canonical { uid, revision },
            _ => Self::Other(Box::new(Version::of(meta))),
        }
    }

    fn is_same_object(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Canonical { uid: mine, .. }, Self::Canonical { uid: others, .. }) => mine == others,
            (Self::Other(mine), Self::Other(others)) => mine.is_same_object(others),
            _ => self.unpack().is_same_object(&other.unpack()),
        }
    }

    fn is_after(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Canonical { revision: mine, .. }, Self::Canonical { revision: others, .. }) => {
                mine > others
            }
            (Self::Other(mine), Self::Other(others)) => mine.is_newer_than(others),
            _ => self.unpack().is_newer_than(&other.unpack()),
        }
    }
}

fn parse_uuid(text: &str) -> Option<[u8; 16]> {
    if text.len() != UUID_LENGTH {
        return None;
    }

    let mut number = 0_u128;
    for (position, byte) in text.bytes().enumerate() {
        let digit = match (byte, UUID_HYPHENS.contains(&position)) {
            (b'-', true) => continue,
            (b'0'..=b'9', false) => byte - b'0',
            (b'a'..=b'f', false) => byte - b'a' + 10,
            _ => return None,
        };
        number = (number << 4) | u128::from(digit);
    }
    Some(number.to_be_bytes())
}

fn format_uuid(bytes: [u8; 16]) -> String {
    let mut text = format!("{:032x}", u128::from_be_bytes(bytes));
    for position in UUID_HYPHENS {
        text.insert(position, '-');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: &str = "00a1b2c3-d4e5-4f67-89ab-cdef01234567";

    fn both_forms(uid: &str, revision: &str) -> (Version, PackedVersion) {
        let meta = ObjectMeta {
            uid: Some(uid.to_string()),
            resource_version: Some(revision.to_string()),
            ..ObjectMeta::default()
        };
        (Version::of(&meta), PackedVersion::from_metadata(&meta))
    }

    #[test]
    fn a_usual_version_needs_no_allocation() {
        let (_, packed) = both_forms(UUID, "7");
        assert!(matches!(packed, PackedVersion::Canonical { .. }));
    }

    #[test]
    fn every_version_is_restored_and_compares_as_before() {
        let uids = [
            UUID,
            "ffffffff-ffff-ffff-ffff-ffffffffffff",
            "00A1B2C3-D4E5-4F67-89AB-CDEF01234567",
            "00a1b2c3d-4e5-4f67-89ab-cdef01234567",
            "00a1b2c3-d4e5-4f67-89ab-cdef012345é",
            "uid",
            "",
        ];
        let mut all = Vec::new();
        for uid in uids {
            for revision in ["", "0", "7", "07", "+7", "-7", "10", "x", "18446744073709551616"] {
                all.push(both_forms(uid, revision));
            }
        }

        for (plain, packed) in &all {
            assert_eq!(packed.unpack(), *plain);
            for (other, other_packed) in &all {
                assert_eq!(packed == other_packed, plain == other);
                assert_eq!(packed.is_same_object(other_packed), plain.uid == other.uid);
                assert_eq!(packed.is_after(other_packed), plain.is_newer_than(other));
            }
        }
    }
}

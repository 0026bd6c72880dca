//! Hashes in names, in the form that Kubernetes gives them: `nginx-7f456874f4`.

use svcnet_fnv::{BASIS_32, fnv1_32, fnv1a_32};

/// The characters of `SafeEncodeString` (apimachinery, util/rand): none of them forms a word.
const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

/// Hashes a string for use in a name. `collisions` counts other objects that had the same name.
pub(crate) fn name_hash(text: &str, collisions: Option<i32>) -> String {
    let mut hash = fnv1a_32(BASIS_32, text.as_bytes());
    if let Some(collisions) = collisions {
        hash = fnv1a_32(hash, &i64::from(collisions).to_le_bytes());
    }
    encode(hash)
}

/// The hash in the name of a ControllerRevision, as in Kubernetes (`HashControllerRevision`): it covers the
/// data and the collision count in decimal.
pub(crate) fn revision_hash(data: &str, collisions: i32) -> String {
    let hash = fnv1_32(BASIS_32, data.as_bytes());
    encode(fnv1_32(hash, collisions.to_string().as_bytes()))
}

fn encode(hash: u32) -> String {
    hash.to_string()
        .bytes()
        .map(|digit| char::from(ALPHABET[usize::from(digit) % ALPHABET.len()]))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_have_the_form_of_kubernetes() {
        let hash = name_hash("{}", None);
        assert!(hash.len() <= 10, "{hash}");
        assert!(hash.bytes().all(|c| ALPHABET.contains(&c)), "{hash}");
        assert_ne!(hash, name_hash("{}", Some(1)));
    }

    /// The hashes are in the names and labels of stored objects.
    #[test]
    fn hashes_are_fixed() {
        assert_eq!(name_hash("{}", None), "5859f96865");
        assert_eq!(name_hash("{}", Some(1)), "648d6bd896");
        assert_eq!(revision_hash("{}", 1), "cccc864bb");
    }
}

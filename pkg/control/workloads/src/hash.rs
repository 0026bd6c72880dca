//! Hashes in names, in the form that Kubernetes gives them: `nginx-7f456874f4`.

/// The characters of `SafeEncodeString` (apimachinery, util/rand): none of them forms a word.
const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

/// Hashes a string for use in a name. `collisions` counts other objects that had the same name.
pub(crate) fn name_hash(text: &str, collisions: Option<i32>) -> String {
    let mut hash = fnv1a(0x811c_9dc5, text.as_bytes());
    if let Some(collisions) = collisions {
        hash = fnv1a(hash, &i64::from(collisions).to_le_bytes());
    }
    encode(hash)
}

/// The hash in the name of a ControllerRevision, as in Kubernetes (`HashControllerRevision`): it covers the
/// data and the collision count in decimal.
pub(crate) fn revision_hash(data: &str, collisions: i32) -> String {
    let hash = fnv1(0x811c_9dc5, data.as_bytes());
    encode(fnv1(hash, collisions.to_string().as_bytes()))
}

fn encode(hash: u32) -> String {
    hash.to_string()
        .bytes()
        .map(|digit| char::from(ALPHABET[usize::from(digit) % ALPHABET.len()]))
        .collect()
}

const PRIME: u32 = 0x0100_0193;

fn fnv1a(start: u32, bytes: &[u8]) -> u32 {
    bytes
        .iter()
        .fold(start, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(PRIME))
}

/// Go's `fnv.New32`, which multiplies first.
fn fnv1(start: u32, bytes: &[u8]) -> u32 {
    bytes
        .iter()
        .fold(start, |hash, byte| hash.wrapping_mul(PRIME) ^ u32::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_have_the_form_of_kubernetes() {
        let hash = name_hash("{}", None);
        assert!(
            hash.len() <= 10 && hash.bytes().all(|c| ALPHABET.contains(&c)),
            "{hash}"
        );
        assert_ne!(hash, name_hash("{}", Some(1)));
        // The test vectors of FNV for "a".
        assert_eq!(fnv1a(0x811c_9dc5, b"a"), 0xe40c_292c);
        assert_eq!(fnv1(0x811c_9dc5, b"a"), 0x050c_5d7e);
    }
}

//! The Fowler-Noll-Vo hashes. Unlike those of the standard library, their values are the same on every node
//! and in every build, so they may be stored or be part of a name. They do not resist crafted collisions.
//!
//! Each function continues a hash, which starts as the offset basis of its width.

pub const BASIS_32: u32 = 0x811c_9dc5;
pub const BASIS_64: u64 = 0xcbf2_9ce4_8422_2325;

const PRIME_32: u32 = 0x0100_0193;
const PRIME_64: u64 = 0x0100_0000_01b3;

/// FNV-1, which multiplies first, like Go's `fnv.New32`.
#[inline]
pub fn fnv1_32(mut hash: u32, bytes: &[u8]) -> u32 {
    for byte in bytes {
        hash = hash.wrapping_mul(PRIME_32) ^ u32::from(*byte);
    }
    hash
}

#[inline]
pub fn fnv1a_32(mut hash: u32, bytes: &[u8]) -> u32 {
    for byte in bytes {
        hash = (hash ^ u32::from(*byte)).wrapping_mul(PRIME_32);
    }
    hash
}

#[inline]
pub fn fnv1a_64(mut hash: u64, bytes: &[u8]) -> u64 {
    for byte in bytes {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(PRIME_64);
    }
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_match_the_test_vectors() {
        assert_eq!(fnv1_32(BASIS_32, b"a"), 0x050c_5d7e);
        assert_eq!(fnv1a_32(BASIS_32, b"a"), 0xe40c_292c);
        assert_eq!(fnv1a_32(BASIS_32, b"foobar"), 0xbf9c_f968);
        assert_eq!(fnv1a_64(BASIS_64, b"a"), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(fnv1a_64(BASIS_64, b"foobar"), 0x8594_4171_f739_67e8);
    }
}

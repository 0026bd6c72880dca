//! The formats of password hashes: those of htpasswd, crypt(5) and LDAP, as in nginx.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use ring::digest::{Digest, SHA1_FOR_LEGACY_USE_ONLY, digest};
use ring::hmac;
use sha_crypt::{Params, sha256_crypt, sha512_crypt};

use super::des;

/// The digits of the Base64 variant of crypt(5).
pub(super) const ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
/// The cost of SHA-crypt is quadratic in the length of the password, which the client chooses.
const SHA_CRYPT_PASSWORD_BYTES_MAX: usize = 4096;

// The order in which each format encodes the bytes of its digest.
const MD5_ORDER: [usize; 16] = [0, 6, 12, 1, 7, 13, 2, 8, 14, 3, 9, 15, 4, 10, 5, 11];
const SHA1_ORDER: [usize; 21] = [
    0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 0,
];
const SHA256_ORDER: [usize; 32] = [
    0, 10, 20, 21, 1, 11, 12, 22, 2, 3, 13, 23, 24, 4, 14, 15, 25, 5, 6, 16, 26, 27, 7, 17, 18, 28, 8, 9, 19,
    29, 31, 30,
];
const SHA512_ORDER: [usize; 64] = [
    0, 21, 42, 22, 43, 1, 44, 2, 23, 3, 24, 45, 25, 46, 4, 47, 5, 26, 6, 27, 48, 28, 49, 7, 50, 8, 29, 9, 30,
    51, 31, 52, 10, 53, 11, 32, 12, 33, 54, 34, 55, 13, 56, 14, 35, 15, 36, 57, 37, 58, 16, 59, 17, 38, 18,
    39, 60, 40, 61, 19, 62, 20, 41, 63,
];

/// Verifies a password. A malformed or unknown hash matches none.
pub(super) fn verify(password: &str, hash: &str) -> bool {
    if let Some(plain) = hash.strip_prefix("{PLAIN}") {
        constant_time_eq(password.as_bytes(), plain.as_bytes())
    } else if let Some(encoded) = hash.strip_prefix("{SHA}") {
        STANDARD
            .decode(encoded)
            .is_ok_and(|hash| constant_time_eq(sha1(password, b"").as_ref(), &hash))
    } else if let Some(encoded) = hash.strip_prefix("{SSHA}") {
        let hash = STANDARD.decode(encoded).ok();
        hash.as_deref()
            .and_then(|hash| hash.split_at_checked(20))
            .is_some_and(|(hash, salt)| constant_time_eq(sha1(password, salt).as_ref(), hash))
    } else if matches!(hash.get(..4), Some("$2a$" | "$2b$" | "$2y$")) {
        bcrypt::verify(password, hash).unwrap_or(false)
    } else {
        crypt(password, hash).is_some_and(|computed| constant_time_eq(computed.as_bytes(), hash.as_bytes()))
    }
}

/// Hashes a password with the method, cost and salt of `hash`.
fn crypt(password: &str, hash: &str) -> Option<String> {
    let Some(fields) = hash.strip_prefix('$') else {
        return des::crypt(password.as_bytes(), hash);
    };

    match fields.split_once('$')? {
        ("apr1", rest) => Some(md5_crypt(password, "$apr1$", rest)),
        ("1", rest) => Some(md5_crypt(password, "$1$", rest)),
        ("5", rest) => sha2_crypt(password, "$5$", rest, sha256_crypt, &SHA256_ORDER),
        ("6", rest) => sha2_crypt(password, "$6$", rest, sha512_crypt, &SHA512_ORDER),
        ("sha1", rest) => sha1_crypt(password, rest),
        _ => None,
    }
}

fn sha1(password: &str, salt: &[u8]) -> Digest {
    digest(&SHA1_FOR_LEGACY_USE_ONLY, &[password.as_bytes(), salt].concat())
}

/// Compares in constant time.
fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).fold(0, |difference, (a, b)| difference | (a ^ b)) == 0
}

/// SHA-crypt. The library's own parser rejects valid salts, such as the empty one.
fn sha2_crypt<const N: usize>(
    password: &str,
    magic: &str,
    rest: &str,
    method: fn(&[u8], &[u8], Params) -> [u8; N],
    order: &[usize; N],
) -> Option<String> {
    if password.len() > SHA_CRYPT_PASSWORD_BYTES_MAX {
        return None;
    }

    let (settings, _) = rest.rsplit_once('$')?;
    let (params, salt) = match settings.strip_prefix("rounds=") {
        Some(rest) => {
            let (rounds, salt) = rest.split_once('$')?;
            (Params::new(rounds.parse().ok()?).ok()?, salt)
        }
        // The format defines this default, whatever the library recommends.
        None => (Params::new(5000).ok()?, settings),
    };

    let hash = method(password.as_bytes(), salt.as_bytes(), params);
    Some(format!("{magic}{settings}${}", encode(&hash, order)))
}

/// NetBSD's iterated HMAC-SHA1.
fn sha1_crypt(password: &str, rest: &str) -> Option<String> {
    let mut fields = rest.split('$');
    let rounds: u32 = fields.next()?.parse().ok().filter(|rounds| *rounds > 0)?;
    let salt = fields.next()?;

    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, password.as_bytes());
    let mut hash = hmac::sign(&key, format!("{salt}$sha1${rounds}").as_bytes());
    for _ in 1..rounds {
        hash = hmac::sign(&key, hash.as_ref());
    }
    Some(format!(
        "$sha1${rounds}${salt}${}",
        encode(hash.as_ref(), &SHA1_ORDER)
    ))
}

/// MD5-crypt, which htpasswd uses with a different magic string. `rest` holds the salt and the hash.
fn md5_crypt(password: &str, magic: &str, rest: &str) -> String {
    let salt = rest.split('$').next().unwrap_or_default();
    let salt = salt.get(..8).unwrap_or(salt);
    let password = password.as_bytes();
    let magic_and_salt = format!("{magic}{salt}");

    let alternate = Md5::new()
        .chain_update(password)
        .chain_update(salt)
        .chain_update(password)
        .finalize();
    let mut first = Md5::new().chain_update(password).chain_update(&magic_and_salt);
    for chunk in (0..password.len()).step_by(16) {
        first.update(&alternate[..(password.len() - chunk).min(16)]);
    }

    let mut length = password.len();
    while length > 0 {
        // All implementations reproduce this bug of the original: it hashes a zero byte or the first byte.
        first.update(if length & 1 == 1 { &[0] } else { &password[..1] });
        length >>= 1;
    }

    let mut hash = first.finalize();
    for round in 0..1000 {
        let mut next = Md5::new();
        next.update(if round & 1 == 1 { password } else { &hash[..] });
        if round % 3 != 0 {
            next.update(salt);
        }
        if round % 7 != 0 {
            next.update(password);
        }
        next.update(if round & 1 == 1 { &hash[..] } else { password });
        hash = next.finalize();
    }

    format!("{magic_and_salt}${}", encode(&hash, &MD5_ORDER))
}

/// Encodes groups of three bytes, each with its least significant digit first.
fn encode(hash: &[u8], order: &[usize]) -> String {
    let mut text = String::new();
    for group in order.chunks(3) {
        let bits = group
            .iter()
            .fold(0, |bits, &index| (bits << 8) | usize::from(hash[index]));
        text.extend((0..=group.len()).map(|digit| char::from(ALPHABET[(bits >> (6 * digit)) & 63])));
    }
    text
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Pairs of a hash and its password.
    fn vectors() -> impl Iterator<Item = (&'static str, &'static str)> {
        let lines = include_str!("vectors.txt")
            .lines()
            .filter(|line| !line.starts_with('#'));
        lines.map(|line| line.split_once(':').unwrap())
    }

    #[test]
    fn the_hashes_of_other_programs_are_verified() {
        for (hash, password) in vectors() {
            assert!(verify(password, hash), "{hash}");
            assert!(!verify(&format!("!{password}"), hash), "{hash}");
            assert_eq!(verify("", hash), password.is_empty(), "{hash}");
        }
    }

    #[test]
    fn a_damaged_hash_matches_nothing() {
        let samples: BTreeMap<_, _> = vectors().map(|vector| (&vector.0[..3], vector)).collect();
        for (hash, password) in samples.into_values() {
            assert!(!verify(password, &format!("{hash}.")), "{hash}");

            for length in (0..hash.len()).filter(|length| *length < 24 || *length == hash.len() - 1) {
                let (start, end) = (&hash[..length], &hash[length + 1..]);
                for damaged in [start, &format!("{start}\u{80}{end}")] {
                    assert!(!verify(password, damaged), "{damaged}");
                }
            }
        }
    }

    #[test]
    fn a_cost_out_of_range_is_refused() {
        for hash in [
            "$5$rounds=999$a$",
            "$6$rounds=1000000000$a$",
            "$sha1$0$a$",
            "_....abcd...........",
        ] {
            assert_eq!(crypt("secret", hash), None, "{hash}");
        }
        for prefix in ["$2y$03$", "$2y$32$", "$2x$05$"] {
            let hash = format!("{prefix}abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a");
            assert!(!verify("secret", &hash), "{hash}");
        }
        assert_eq!(
            crypt(&"a".repeat(SHA_CRYPT_PASSWORD_BYTES_MAX + 1), "$6$a$"),
            None
        );
    }
}

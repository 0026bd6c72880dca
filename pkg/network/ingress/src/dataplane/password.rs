//! Basic authentication.

use std::collections::HashSet;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderMap;
use md5::{Digest as _, Md5};
use ring::digest::{Digest, SHA1_FOR_LEGACY_USE_ONLY, digest};
use ring::hmac;
use svcnet_sync::Mutex;
use tokio::sync::Semaphore;

use crate::routing::request::credentials;
use crate::routing::secret::Users;

/// Maximum number of concurrent hash computations. Password hashing is slow by design and could exhaust the
/// CPU.
const CONCURRENT_HASHES_MAX: usize = 2;
/// The maximum number of cached passwords.
const VERIFIED_MAX: usize = 1000;

/// Verifies passwords, and caches valid ones.
#[derive(Debug)]
pub(super) struct Passwords {
    key: hmac::Key,
    hashing: Arc<Semaphore>,
    verified: Mutex<HashSet<Vec<u8>>>,
}

impl Passwords {
    pub(super) fn new() -> Self {
        let key: [u8; 32] = rand::random();
        Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, &key),
            hashing: Arc::new(Semaphore::new(CONCURRENT_HASHES_MAX)),
            verified: Mutex::default(),
        }
    }

    /// Whether the request has a valid user name and password.
    pub(super) async fn verify(&self, headers: &HeaderMap, users: &Users) -> bool {
        let Some((user, password)) = credentials(headers) else {
            return false;
        };
        let Some(hash) = users.get(&user).cloned() else {
            return false;
        };

        // The key includes the hash, so that a changed password is verified again.
        let cache_key = hmac::sign(&self.key, format!("{hash}\0{password}").as_bytes())
            .as_ref()
            .to_vec();
        if self.verified.lock().contains(&cache_key) {
            return true;
        }

        let Ok(permit) = self.hashing.clone().acquire_owned().await else {
            return false;
        };
        // The hash continues if its request is cancelled, so it owns the permit.
        let hashing = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            verify_hash(&password, &hash)
        });
        let is_valid = hashing.await.unwrap_or(false);

        if is_valid {
            let mut verified = self.verified.lock();
            if verified.len() >= VERIFIED_MAX {
                verified.clear();
            }
            verified.insert(cache_key);
        }

        is_valid
    }
}

/// Verifies a password. Supports the same hash formats as nginx: htpasswd, crypt(5) and LDAP.
fn verify_hash(password: &str, hash: &str) -> bool {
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
    } else if let Some(rest) = hash.strip_prefix("$apr1$") {
        constant_time_eq(md5_crypt(password, "$apr1$", rest).as_bytes(), hash.as_bytes())
    } else if let Some(rest) = hash.strip_prefix("$1$") {
        constant_time_eq(md5_crypt(password, "$1$", rest).as_bytes(), hash.as_bytes())
    } else {
        pwhash::unix::verify(password, hash)
    }
}

fn sha1(password: &str, salt: &[u8]) -> Digest {
    digest(&SHA1_FOR_LEGACY_USE_ONLY, &[password.as_bytes(), salt].concat())
}

/// Compares in constant time.
fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).fold(0, |difference, (a, b)| difference | (a ^ b)) == 0
}

/// MD5-crypt, which htpasswd uses with a different magic string. `rest` holds the salt and the hash.
fn md5_crypt(password: &str, magic: &str, rest: &str) -> String {
    let salt = rest.split('$').next().unwrap_or_default();
    let salt = salt.get(..8).unwrap_or(salt);
    let password = password.as_bytes();
    let magic_and_salt = format!("{magic}{salt}");

    let alternate = Md5::new().chain(password).chain(salt).chain(password).finalize();
    let mut first = Md5::new().chain(password).chain(&magic_and_salt);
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

    let mut text = format!("{magic_and_salt}$");
    for (a, b, c) in [(0, 6, 12), (1, 7, 13), (2, 8, 14), (3, 9, 15), (4, 10, 5)] {
        let bits = (u32::from(hash[a]) << 16) | (u32::from(hash[b]) << 8) | u32::from(hash[c]);
        push_crypt_base64(&mut text, bits, 4);
    }
    push_crypt_base64(&mut text, u32::from(hash[11]), 2);
    text
}

/// Appends digits in the base64 variant of crypt(3), the least significant first.
fn push_crypt_base64(text: &mut String, mut bits: u32, digits: usize) {
    const ALPHABET: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

    for _ in 0..digits {
        text.push(char::from(ALPHABET[(bits & 63) as usize]));
        bits >>= 6;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Written by htpasswd, slappasswd and mkpasswd.
    const HASHES: [&str; 9] = [
        "$apr1$abcdefgh$h9FWgUz3n9YxylKLlR5SQ/",
        "$1$abcdefgh$cHJi5PXp/ki/ktXzqlk6I1",
        "$5$abcdefgh$gruCpC7VkOTspMQTTSAR8mtlO9Upms.fwqE5y16JVM.",
        "$6$abcdefgh$ltjgWl6579NluT/Vi1nwEvcil.G5Nbc4NiXZaNGStk8PSwGfQv72N2CKPPrVACtLtip/cZ/1GM/O6IND4WQhG.",
        "abNANd1rDfiNc",
        "$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a",
        "{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=",
        "{SSHA}gVK8WC9YyFT1gMsQHTGCgT3sSv5zYWx0",
        "{PLAIN}secret",
    ];

    #[test]
    fn every_format_of_nginx_is_verified() {
        for hash in HASHES {
            assert!(verify_hash("secret", hash), "{hash}");
            assert!(!verify_hash("Secret", hash), "{hash}");
            assert!(!verify_hash("", hash), "{hash}");
        }

        assert!(!verify_hash("secret", ""));
        assert!(!verify_hash("secret", "{SSHA}AAAA"));
        assert!(!verify_hash("secret", "$apr1$"));
    }

    #[test]
    fn a_cancelled_request_holds_its_permit_until_the_hash_is_done() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(1)
            .build()
            .unwrap();

        runtime.block_on(async {
            // Hashes queue behind this task.
            let (release, released) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || released.recv());

            let passwords = Passwords::new();
            let users = Users::from([("u".to_string(), HASHES[0].to_string())]);
            let authorization = format!("Basic {}", STANDARD.encode("u:wrong"));
            let headers =
                HeaderMap::from_iter([(http::header::AUTHORIZATION, authorization.parse().unwrap())]);

            for _ in 0..CONCURRENT_HASHES_MAX {
                assert_eq!(
                    futures::FutureExt::now_or_never(passwords.verify(&headers, &users)),
                    None
                );
            }
            assert_eq!(passwords.hashing.available_permits(), 0);

            drop(release);
            assert!(!passwords.verify(&headers, &users).await);
        });
    }

    #[tokio::test]
    async fn users_are_verified_once() {
        let passwords = Passwords::new();
        let users = Users::from([("u".to_string(), HASHES[0].to_string())]);
        let mut headers = HeaderMap::new();
        assert!(!passwords.verify(&headers, &users).await);

        let authorization = format!("Basic {}", STANDARD.encode("u:secret"));
        headers.insert(http::header::AUTHORIZATION, authorization.parse().unwrap());
        for _ in 0..2 {
            assert!(passwords.verify(&headers, &users).await);
        }
        assert_eq!(passwords.verified.lock().len(), 1);

        let changed = Users::from([("u".to_string(), HASHES[1].replace('a', "b"))]);
        assert!(!passwords.verify(&headers, &changed).await);
    }
}

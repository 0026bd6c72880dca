//! Basic authentication.

mod des;
mod formats;

use std::collections::HashSet;
use std::sync::Arc;

use http::HeaderMap;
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
            formats::verify(&password, &hash)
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

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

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
            assert!(formats::verify("secret", hash), "{hash}");
            assert!(!formats::verify("Secret", hash), "{hash}");
            assert!(!formats::verify("", hash), "{hash}");
        }

        assert!(!formats::verify("secret", ""));
        assert!(!formats::verify("secret", "{SSHA}AAAA"));
        assert!(!formats::verify("secret", "$apr1$"));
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

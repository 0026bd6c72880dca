//! A value encrypted with a passphrase: `\0p1`, a random salt (16 bytes) and nonce (12 bytes), then the
//! ciphertext and tag of AES-256-GCM. The key is derived by PBKDF2 with HMAC-SHA-256 (RFC 8018), which slows
//! down guessing of a weak passphrase.

use std::num::NonZeroU32;

use ring::pbkdf2;
use ring::rand::{SecureRandom as _, SystemRandom};

use crate::aead::{self, Cipher, KEY_LEN};

const MAGIC: &[u8] = b"\0p1";
const SALT_LEN: usize = 16;
/// OWASP's recommendation for this function (2023). A generated token has 128 random bits and would not need
/// it.
const ROUNDS: NonZeroU32 = NonZeroU32::new(600_000).unwrap();

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PassphraseError {
    /// Authentication failed: the passphrase or the name differs from the one passed to [`seal`], or the
    /// value was modified. These causes cannot be distinguished.
    #[error("wrong passphrase")]
    Other,
    /// The value lacks the prefix `\0p1`, or is too short to contain a salt and a nonce. [`seal`] returns
    /// this for a plaintext that exceeds the size limit of AES-GCM.
    #[error("not encrypted with a passphrase by svcnet")]
    Foreign,
    #[error("the random number generator failed")]
    Random,
}

/// Encrypts a value. `name` is authenticated but not stored, and must be passed to [`open`] too.
pub fn seal(passphrase: &str, name: &str, plain: &[u8]) -> Result<Vec<u8>, PassphraseError> {
    let mut salt = [0; SALT_LEN];
    SystemRandom::new()
        .fill(&mut salt)
        .map_err(|_| PassphraseError::Random)?;

    let sealed = derive_cipher(passphrase, &salt)
        .seal(name.as_bytes(), plain)
        .map_err(passphrase_error)?;
    Ok([MAGIC, &salt, &sealed].concat())
}

/// Decrypts a value of [`seal`].
pub fn open(passphrase: &str, name: &str, sealed: &[u8]) -> Result<Vec<u8>, PassphraseError> {
    let rest = sealed.strip_prefix(MAGIC).ok_or(PassphraseError::Foreign)?;
    let (salt, rest) = rest.split_at_checked(SALT_LEN).ok_or(PassphraseError::Foreign)?;
    derive_cipher(passphrase, salt)
        .open(name.as_bytes(), rest)
        .map_err(passphrase_error)
}

fn passphrase_error(error: aead::Error) -> PassphraseError {
    match error {
        aead::Error::Authentication => PassphraseError::Other,
        aead::Error::Truncated | aead::Error::TooLarge => PassphraseError::Foreign,
        aead::Error::Random => PassphraseError::Random,
    }
}

fn derive_cipher(passphrase: &str, salt: &[u8]) -> Cipher {
    let mut bytes = [0; KEY_LEN];
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        ROUNDS,
        salt,
        passphrase.as_bytes(),
        &mut bytes,
    );
    Cipher::new(&bytes)
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    /// The ciphertext was computed with OpenSSL, independently of this code.
    #[test]
    fn the_stored_format_is_stable() {
        let sealed = STANDARD
            .decode("AHAxEBESExQVFhcYGRobHB0eHwABAgMEBQYHCAkKC3K5bxzR9QOVig1FH67SCssN80uiaI4=")
            .unwrap();
        assert_eq!(open("server:abc", "keys", &sealed).unwrap(), b"the CA");
    }

    #[test]
    fn data_opens_only_with_its_passphrase_and_name() {
        let sealed = seal("server:abc", "keys", b"the CA").unwrap();
        assert_eq!(open("server:abc", "keys", &sealed).unwrap(), b"the CA");
        assert_eq!(open("server:abd", "keys", &sealed), Err(PassphraseError::Other));
        assert_eq!(open("server:abc", "other", &sealed), Err(PassphraseError::Other));
        assert_eq!(open("server:abc", "keys", b"{}"), Err(PassphraseError::Foreign));
        assert!(!sealed.windows(6).any(|w| w == b"the CA"));
    }
}

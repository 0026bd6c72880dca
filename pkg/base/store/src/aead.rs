//! Authenticated encryption of stored data, with AES-256-GCM.
//!
//! A sealed value is a random nonce (12 bytes), the ciphertext and the tag (16 bytes). This layout is part of
//! every stored format: each of them only adds its own header.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};

/// The length of a key, in bytes.
pub const KEY_LEN: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the random number generator failed")]
    Random,
    #[error("the value is too large to encrypt")]
    TooLarge,
    #[error("the encrypted value is truncated")]
    Truncated,
    /// The key or the associated data is wrong, or the value was modified.
    #[error("the encrypted value failed authentication")]
    Authentication,
}

#[derive(Debug)]
pub struct Cipher(LessSafeKey);

impl Cipher {
    #[expect(clippy::expect_used, reason = "the type guarantees the length")]
    pub fn new(key: &[u8; KEY_LEN]) -> Self {
        let key = UnboundKey::new(&AES_256_GCM, key).expect("invariant: an AES-256 key has 32 bytes");
        Self(LessSafeKey::new(key))
    }

    /// Encrypts `plaintext`. The associated data is authenticated but not stored: [`open`](Self::open) must
    /// be given the same.
    pub fn seal(&self, associated_data: &[u8], plaintext: &[u8]) -> Result<Vec<u8>, Error> {
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).map_err(|_| Error::Random)?;

        let mut ciphertext = plaintext.to_vec();
        let aad = Aad::from(associated_data);
        self.0
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), aad, &mut ciphertext)
            .map_err(|_| Error::TooLarge)?;
        Ok([nonce.as_slice(), &ciphertext].concat())
    }

    /// Authenticates and decrypts the result of [`seal`](Self::seal).
    pub fn open(&self, associated_data: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Error> {
        let (nonce, ciphertext) = sealed.split_first_chunk().ok_or(Error::Truncated)?;
        let nonce = Nonce::assume_unique_for_key(*nonce);

        let mut buffer = ciphertext.to_vec();
        let length = self
            .0
            .open_in_place(nonce, Aad::from(associated_data), &mut buffer)
            .map_err(|_| Error::Authentication)?
            .len();
        buffer.truncate(length);
        Ok(buffer)
    }
}

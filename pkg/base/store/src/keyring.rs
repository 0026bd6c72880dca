//! Keys for encryption on the disk.
//!
//! `key_file` describes their file.
//!
//! # The values
//! `\0` `s` `1`, the key's fingerprint (4 bytes), a random nonce (12 bytes), and the ciphertext and tag of
//! AES-256-GCM. The key and revision of a value are authenticated with it, so that values cannot be swapped.
//! Unencrypted objects are JSON, which never begins with these bytes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use ring::digest::{SHA256, digest};
use svcnet_files::PRIVATE;
use svcnet_sync::RwLock;

use crate::aead::{self, Cipher, KEY_LEN};
use crate::key_file::{KeyFile, KeyringError};

const MAGIC: &[u8] = b"\0s1";
const ID_LEN: usize = 4;
const HEAD_LEN: usize = MAGIC.len() + ID_LEN;

#[derive(Debug, thiserror::Error)]
#[error("cannot encrypt a value: {0}")]
pub(crate) struct EncryptError(aead::Error);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DecryptError {
    /// The fingerprint of a key that is not in the ring.
    Unknown(String),
    /// The value was changed, or moved to another key.
    Broken,
}

struct Key {
    id: [u8; ID_LEN],
    cipher: Cipher,
}

/// A non-empty list of encryption keys. The first key encrypts.
pub struct Keyring {
    path: PathBuf,
    keys: RwLock<Vec<Key>>,
    /// Whether the file was just created.
    is_new: bool,
}

impl std::fmt::Debug for Keyring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keyring")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl Keyring {
    /// Reads the keys of a file (mode 0600). Creates the file with a new key if it does not exist.
    pub fn open_or_create(path: &Path) -> Result<Self, KeyringError> {
        let (text, is_new) = match svcnet_text::read(path) {
            Ok(text) => (text, false),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => (create_key_file(path)?, true),
            Err(error) => return Err(KeyringError::io(path, error)),
        };

        let metadata = fs::metadata(path).map_err(|error| KeyringError::io(path, error))?;
        let mode = metadata.permissions().mode() & 0o777;
        if mode & 0o077 != 0 {
            return Err(KeyringError::Open {
                path: path.to_path_buf(),
                mode,
            });
        }

        let keyring = Self::parse(path, &text)?;
        Ok(Self { is_new, ..keyring })
    }

    /// Reads a key file, if it exists.
    pub fn read_file(path: &Path) -> Result<Option<KeyFile>, KeyringError> {
        let text =
            svcnet_files::if_found(svcnet_text::read(path)).map_err(|error| KeyringError::io(path, error))?;
        text.map(|text| KeyFile::parse(path, &text)).transpose()
    }

    fn parse(path: &Path, text: &str) -> Result<Self, KeyringError> {
        let file = KeyFile::parse(path, text)?;
        Ok(Self {
            path: path.to_path_buf(),
            keys: RwLock::new(file.keys().map(Key::new).collect()),
            is_new: false,
        })
    }

    /// Appends a copy of each key but the first to the file, as a retired key. Older snapshots then stay
    /// readable when the user deletes the key's line.
    pub fn keep_old_keys(&self) -> Result<(), KeyringError> {
        let path = &self.path;
        let text = svcnet_text::read(path).map_err(|error| KeyringError::io(path, error))?;
        let missing = KeyFile::parse(path, &text)?.missing_retired_text();
        if missing.is_empty() {
            return Ok(());
        }

        let text = format!("{}\n{missing}", text.trim_end());
        svcnet_files::rewrite(path, text.as_bytes(), None).map_err(|error| KeyringError::io(path, error))
    }

    pub(crate) fn replace(&self, file: &KeyFile) {
        *self.keys.write() = file.keys().map(Key::new).collect();
    }

    pub(crate) fn is_new(&self) -> bool {
        self.is_new
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Encrypts a value with the first key.
    pub(crate) fn seal(&self, associated_data: &[u8], plain: &[u8]) -> Result<Vec<u8>, EncryptError> {
        let keys = self.keys.read();
        let Key { id, cipher } = &keys[0];
        let sealed = cipher.seal(associated_data, plain).map_err(EncryptError)?;
        Ok([MAGIC, id, &sealed].concat())
    }

    pub(crate) fn unseal(&self, associated_data: &[u8], sealed: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let id = fingerprint(sealed).ok_or(DecryptError::Broken)?;
        let keys = self.keys.read();
        let Some(key) = keys.iter().find(|key| key.id == id) else {
            return Err(DecryptError::Unknown(hex(id)));
        };
        key.cipher
            .open(associated_data, &sealed[HEAD_LEN..])
            .map_err(|_| DecryptError::Broken)
    }

    pub(crate) fn is_current(&self, value: &[u8]) -> bool {
        fingerprint(value) == Some(&self.keys.read()[0].id)
    }

    pub(crate) fn has_key_of(&self, value: &[u8]) -> bool {
        fingerprint(value).is_some_and(|id| self.keys.read().iter().any(|key| key.id == id))
    }
}

impl Key {
    fn new(bytes: &[u8; KEY_LEN]) -> Self {
        let hash = digest(&SHA256, bytes);
        Self {
            id: std::array::from_fn(|index| hash.as_ref()[index]),
            cipher: Cipher::new(bytes),
        }
    }
}

pub(crate) fn is_sealed(value: &[u8]) -> bool {
    value.starts_with(MAGIC)
}

/// The error for an encrypted value when there are no keys.
pub(crate) fn unknown_key(value: &[u8]) -> DecryptError {
    fingerprint(value).map_or(DecryptError::Broken, |id| DecryptError::Unknown(hex(id)))
}

fn fingerprint(value: &[u8]) -> Option<&[u8]> {
    value.strip_prefix(MAGIC)?.get(..ID_LEN)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

fn create_key_file(path: &Path) -> Result<String, KeyringError> {
    let text = KeyFile::generate()?.text();
    svcnet_files::replace(path, text.as_bytes(), PRIVATE).map_err(|error| KeyringError::io(path, error))?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    fn keyring(text: &str) -> Result<Keyring, KeyringError> {
        Keyring::parse(Path::new("keys"), text)
    }

    fn line(byte: u8) -> String {
        format!("k{byte} {}\n", STANDARD.encode([byte; KEY_LEN]))
    }

    #[test]
    fn keys_saved_by_any_editor_are_read() {
        use std::os::unix::fs::OpenOptionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("encryption.key");
        let text = format!("\u{feff}# keys\r\n{}\r\n", line(7));
        let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();

        let mut options = fs::OpenOptions::new();
        let mut file = options.write(true).create(true).mode(0o600).open(&path).unwrap();
        std::io::Write::write_all(&mut file, &bytes).unwrap();
        assert!(!Keyring::open_or_create(&path).unwrap().is_new);
    }

    #[test]
    fn values_decrypt_only_under_their_own_key() {
        let keys = keyring(&line(1)).unwrap();
        let sealed = keys.seal(b"secrets/default/a", b"{\"x\":1}").unwrap();
        assert!(is_sealed(&sealed));
        assert!(!sealed.windows(5).any(|w| w == b"\"x\":1"));

        assert_eq!(keys.unseal(b"secrets/default/a", &sealed).unwrap(), b"{\"x\":1}");
        assert_eq!(
            keys.unseal(b"secrets/default/b", &sealed),
            Err(DecryptError::Broken)
        );

        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert!(keys.unseal(b"secrets/default/a", &changed).is_err(), "byte {at}");
        }
        assert_eq!(
            keys.unseal(b"secrets/default/a", &sealed[..10]),
            Err(DecryptError::Broken)
        );
        assert_ne!(sealed, keys.seal(b"secrets/default/a", b"{\"x\":1}").unwrap());
    }

    /// The ciphertext was computed with OpenSSL, independently of this code.
    #[test]
    fn the_stored_format_is_stable() {
        let sealed = STANDARD
            .decode("AHMxcs1uhAABAgMEBQYHCAkKC8/D7VIgpDFH3YN8420+TYLfq7z/")
            .unwrap();
        let keys = keyring(&line(1)).unwrap();
        assert_eq!(keys.unseal(b"secrets/default/a", &sealed).unwrap(), b"text");
    }

    #[test]
    fn the_first_key_encrypts_and_all_decrypt() {
        let old = keyring(&line(1)).unwrap();
        let both = keyring(&(line(2) + &line(1))).unwrap();
        let sealed = old.seal(b"p", b"text").unwrap();
        assert_eq!(both.unseal(b"p", &sealed).unwrap(), b"text");
        assert!(old.is_current(&sealed));
        assert!(!both.is_current(&sealed));

        let new = both.seal(b"p", b"text").unwrap();
        assert!(matches!(old.unseal(b"p", &new), Err(DecryptError::Unknown(_))));
    }

    #[test]
    fn errors_name_the_line_of_the_key_file() {
        assert!(matches!(keyring("# nothing\n"), Err(KeyringError::Empty { .. })));

        let short = format!("# a\n{}k QUJD\n", line(1));
        assert!(matches!(keyring(&short), Err(KeyringError::Line { line: 3, .. })));
        assert!(matches!(keyring("k"), Err(KeyringError::Line { line: 1, .. })));
    }

    #[test]
    fn the_key_file_is_created_once_and_must_be_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data/encryption.key");
        let keys = Keyring::open_or_create(&path).unwrap();
        let sealed = keys.seal(b"p", b"text").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

        let reopened = Keyring::open_or_create(&path).unwrap();
        assert_eq!(reopened.unseal(b"p", &sealed).unwrap(), b"text");

        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let error = Keyring::open_or_create(&path).unwrap_err();
        assert!(error.to_string().contains("mode 0640"), "{error}");
    }
}

//! Private keys and their files.

use std::fmt;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use boringtun::x25519;
use svcnet_model::wireguard::PublicKey;
use svcnet_netlink::wireguard::Change;

/// A Curve25519 private key. It prints as its public key.
#[derive(Clone, PartialEq, Eq)]
pub struct PrivateKey {
    secret: [u8; 32],
    public: PublicKey,
}

impl PrivateKey {
    pub fn generate() -> Self {
        let mut secret: [u8; 32] = rand::random();
        // Clamped as by `wg genkey` (RFC 7748, section 5).
        secret[0] &= 248;
        secret[31] = (secret[31] & 127) | 64;
        Self::new(secret)
    }

    fn new(secret: [u8; 32]) -> Self {
        let public = x25519::PublicKey::from(&x25519::StaticSecret::from(secret));
        Self {
            secret,
            public: PublicKey(public.to_bytes()),
        }
    }

    /// Reads a file in the format of `wg genkey`, or creates it.
    pub fn read_or_create(path: &Path) -> anyhow::Result<Self> {
        let text = match std::fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let key = Self::generate();
                key.save(path)?;
                return Ok(key);
            }
            text => text.with_context(|| format!("read {}", path.display()))?,
        };

        let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text);
        let secret = STANDARD
            .decode(text.trim_ascii())
            .ok()
            .and_then(|bytes| bytes.try_into().ok());
        secret.map(Self::new).with_context(|| {
            format!(
                "{} does not contain a WireGuard key: delete it to generate a new one",
                path.display()
            )
        })
    }

    pub fn save(&self, path: &Path) -> anyhow::Result<()> {
        let line = self.reveal() + "\n";
        svcnet_files::replace(path, line.as_bytes(), svcnet_files::PRIVATE)
            .with_context(|| format!("write {}", path.display()))
    }

    pub fn public(&self) -> PublicKey {
        self.public
    }

    /// The secret, in base64.
    pub fn reveal(&self) -> String {
        STANDARD.encode(self.secret)
    }

    /// The change that gives a device this key.
    pub fn change(&self) -> Change {
        Change::PrivateKey(self.secret)
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "private key of {}", self.public)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_key_is_created_once_and_only_its_owner_reads_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("wireguard/node.key");

        let key = PrivateKey::read_or_create(&path).unwrap();
        assert_eq!(PrivateKey::read_or_create(&path).unwrap(), key);
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!format!("{key:?}").contains(&key.reveal()));

        std::fs::write(&path, "half").unwrap();
        let error = PrivateKey::read_or_create(&path).unwrap_err().to_string();
        assert!(error.ends_with("does not contain a WireGuard key: delete it to generate a new one"));
    }
}

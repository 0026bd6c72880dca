//! SHA-256 checksums, and the files in which projects publish them.

use std::fmt;
use std::io::{self, Read};

use digest_io::IoWrapper;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// A SHA-256 hash in lower-case hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Checksum(String);

/// The identity of a file's content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fingerprint {
    pub(crate) sha256: Checksum,
    pub(crate) size: u64,
}

impl Checksum {
    pub(crate) fn of(bytes: impl AsRef<[u8]>) -> Self {
        Self::finish(Sha256::new_with_prefix(bytes))
    }

    pub(crate) fn finish(hasher: Sha256) -> Self {
        Self(hex::encode(hasher.finalize()))
    }

    /// Finds the checksum of the file `name` in a checksum file. Kubernetes publishes a bare hash, containerd
    /// the output of `sha256sum`, and runc that output inside a PGP message.
    pub(crate) fn from_list(list: &[u8], name: &str) -> Option<Self> {
        let list = svcnet_text::decode(list).ok()?;
        if let Ok(bare) = Self::try_from(list.trim().to_string()) {
            return Some(bare);
        }

        for line in list.lines() {
            let Some((hash, path)) = line.trim().split_once(char::is_whitespace) else {
                continue;
            };
            // An asterisk marks the binary mode of `sha256sum`.
            let path = path.trim_start().trim_start_matches('*');
            if path.rsplit('/').next() == Some(name) {
                return Self::try_from(hash.to_string()).ok();
            }
        }
        None
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Checksum {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.len() != 64 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err("a SHA-256 hash has 64 hexadecimal digits");
        }
        Ok(Self(text.to_ascii_lowercase()))
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Fingerprint {
    pub(crate) fn read(mut content: impl Read) -> io::Result<Self> {
        let mut hasher = IoWrapper(Sha256::new());
        let size = io::copy(&mut content, &mut hasher)?;
        let sha256 = Checksum::finish(hasher.0);
        Ok(Self { sha256, size })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_formats_of_all_projects_are_read() {
        let hash = Checksum::of("runc");
        let other = Checksum::of("other");
        let signed = format!(
            "-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA512\n\n\
             {other}  runc.amd64.asc\n{hash}  runc.amd64\n\
             -----BEGIN PGP SIGNATURE-----\n\nabcd\n-----END PGP SIGNATURE-----\n"
        );

        for list in [
            hash.to_string(),
            format!("\u{feff}{}\r\n", hash.as_str().to_uppercase()),
            format!("{hash}  runc.amd64\n"),
            format!("{hash} *./out/runc.amd64\r\n"),
            signed,
        ] {
            let found = Checksum::from_list(list.as_bytes(), "runc.amd64");
            assert_eq!(found.as_ref(), Some(&hash), "{list}");
        }

        for list in [
            String::new(),
            "<html>Please log in</html>".to_string(),
            format!("{hash}  runc.arm64\n"),
            format!("{}  runc.amd64\n", &hash.as_str()[1..]),
        ] {
            assert_eq!(Checksum::from_list(list.as_bytes(), "runc.amd64"), None, "{list}");
        }
    }
}

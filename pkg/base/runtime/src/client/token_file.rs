//! A bearer token in a file that is replaced when the token is renewed, as for service accounts.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use http::HeaderValue;
use svcnet_sync::Mutex;

use crate::client::kubeconfig::{Error, check_token};

/// How often the file is read again, as in client-go (transport/token_source.go).
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct TokenFile {
    path: PathBuf,
    cached: Mutex<CachedToken>,
}

struct CachedToken {
    header: HeaderValue,
    read_at: Instant,
}

impl TokenFile {
    pub(crate) fn open(path: PathBuf) -> Result<Self, Error> {
        let header = read(&path)?;
        Ok(Self {
            path,
            cached: Mutex::new(CachedToken {
                header,
                read_at: Instant::now(),
            }),
        })
    }

    /// Returns the value of `Authorization`. If the file cannot be read, the last token is used.
    pub(crate) fn header(&self) -> HeaderValue {
        let mut cached = self.cached.lock();
        if cached.read_at.elapsed() >= RELOAD_INTERVAL {
            cached.read_at = Instant::now();
            match read(&self.path) {
                Ok(header) => cached.header = header,
                Err(error) => {
                    let reason = crate::reason(&error);
                    tracing::warn!(path = %self.path.display(), reason, "cannot read the renewed token");
                }
            }
        }

        cached.header.clone()
    }
}

fn read(path: &Path) -> Result<HeaderValue, Error> {
    const FIELD: &str = "tokenFile";
    let text = svcnet_text::read(path).map_err(|source| Error::Named {
        field: FIELD,
        path: path.to_path_buf(),
        source,
    })?;

    let token = text.trim();
    if token.is_empty() {
        let why = "refers to an empty file";
        return Err(Error::Field { field: FIELD, why });
    }

    check_token(FIELD, token)?;
    let mut header =
        HeaderValue::from_bytes(format!("Bearer {token}").as_bytes()).map_err(|_| Error::Field {
            field: FIELD,
            why: "is not a token",
        })?;
    header.set_sensitive(true);
    Ok(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_ends_are_not_part_of_the_token() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in ["abc.def", "abc.def\n", "\u{feff} abc.def\r\n\r\n"] {
            std::fs::write(file.path(), text).unwrap();
            assert_eq!(
                TokenFile::open(file.path().to_path_buf()).unwrap().header(),
                "Bearer abc.def"
            );
        }
        std::fs::write(file.path(), "abc\ndef\n").unwrap();
        assert!(TokenFile::open(file.path().to_path_buf()).is_err());
    }
}

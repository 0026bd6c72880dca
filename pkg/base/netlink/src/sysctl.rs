//! Kernel parameters in `/proc/sys`. Those in `net/` belong to the namespace of the calling thread.
//!
//! Names are written with slashes (`net/ipv4/conf/svcnet.1/rp_filter`), because link names contain dots.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("read sysctl {name}: {source}")]
    Read { name: String, source: io::Error },
    #[error("set sysctl {name} to {value}: {source}")]
    Write {
        name: String,
        value: String,
        source: io::Error,
    },
}

impl Error {
    /// Whether the parameter does not exist: the kernel lacks the feature, or the link is gone.
    pub fn is_gone(&self) -> bool {
        let (Self::Read { source, .. } | Self::Write { source, .. }) = self;
        source.kind() == io::ErrorKind::NotFound
    }
}

fn path(name: &str) -> PathBuf {
    Path::new("/proc/sys").join(name)
}

/// The value without the trailing newline.
pub fn read(name: &str) -> Result<String, Error> {
    let text = fs::read_to_string(path(name)).map_err(|source| Error::Read {
        name: name.to_string(),
        source,
    })?;
    Ok(text.trim_end().to_string())
}

/// Whether the parameter is read-only here: the initial namespace sets some for all.
pub fn is_read_only(name: &str) -> bool {
    fs::metadata(path(name)).is_ok_and(|meta| meta.permissions().readonly())
}

/// Sets a parameter, and returns its previous value if it changed.
pub fn set(name: &str, value: &str) -> Result<Option<String>, Error> {
    let previous = read(name)?;
    if previous == value {
        return Ok(None);
    }

    fs::write(path(name), value).map_err(|source| Error::Write {
        name: name.to_string(),
        value: value.to_string(),
        source,
    })?;
    Ok(Some(previous))
}

//! Deprecated items of earlier releases.

#![allow(deprecated)]

use std::path::{Path, PathBuf};

#[deprecated = "renamed to `temporary_path`"]
pub fn draft(path: &Path) -> PathBuf {
    crate::temporary_path(path)
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::draft as _;
}

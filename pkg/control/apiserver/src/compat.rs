//! Deprecated items of earlier releases.

#![allow(deprecated)]

#[deprecated = "replaced by `anyhow::Error`"]
pub type AuditError = anyhow::Error;

#[deprecated = "replaced by `anyhow::Error`"]
pub type ClusterError = anyhow::Error;

#[deprecated = "replaced by `anyhow::Error`"]
pub type PkiError = anyhow::Error;

#[deprecated = "replaced by `anyhow::Error`"]
pub type RestoreError = anyhow::Error;

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{AuditError as _, ClusterError as _, PkiError as _, RestoreError as _};
}

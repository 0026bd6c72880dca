//! Deprecated items of earlier releases.

#![allow(deprecated)]

use std::time::Duration;

use crate::Page;

#[deprecated = "replaced by `anyhow::Error`"]
pub type AuditError = anyhow::Error;

#[deprecated = "replaced by `anyhow::Error`"]
pub type ClusterError = anyhow::Error;

#[deprecated = "replaced by `anyhow::Error`"]
pub type PkiError = anyhow::Error;

#[deprecated = "replaced by `anyhow::Error`"]
pub type RestoreError = anyhow::Error;

#[deprecated = "renamed to `DEFAULT_CERTIFICATE_LIFETIME`"]
pub const CERTIFICATES_LAST: Duration = crate::DEFAULT_CERTIFICATE_LIFETIME;

impl crate::ApiServer {
    #[deprecated = "renamed to `with_dashboard`"]
    #[must_use]
    pub fn with_page(self, page: impl Page) -> Self {
        self.with_dashboard(page)
    }
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{
        AuditError as _, CERTIFICATES_LAST as _, ClusterError as _, PkiError as _, RestoreError as _,
    };
}

//! Deprecated items of earlier releases.

#![allow(deprecated)]

use std::path::{Path, PathBuf};

use crate::HostStatus;

/// The former name of [`crate::AgentQuery`].
pub use crate::AgentQuery as Inquiry;

/// The former name of [`crate::ReportQuery`].
pub use crate::ReportQuery as ReportQuestion;

impl crate::ClusterStatus {
    #[deprecated = "use `read_with_headline`"]
    pub fn read_beside(
        host: &HostStatus,
        node: Option<&str>,
        kubeconfig: impl FnOnce(&Path) -> PathBuf,
    ) -> Self {
        Self::read_with_node(host, node, kubeconfig)
    }
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{Inquiry as _, ReportQuestion as _};
}

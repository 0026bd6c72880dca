//! Deprecated items of earlier releases. Each `pub(crate)` module is re-exported by the module it is named
//! after.

#![allow(deprecated)]

use svcnet_runtime::{Component, HostId};

#[deprecated = "replaced by `anyhow::Error`"]
pub type Error = anyhow::Error;

#[deprecated = "renamed to `wait_for_other_host`"]
pub async fn until_vacant(client: kube::Client, node: &str, host: HostId, start: &Component) {
    crate::wait_for_other_host(client, node, host, start).await;
}

/// The former name of [`crate::RolesAnnotation`].
pub use crate::RolesAnnotation as RolesNote;

impl crate::RolesAnnotation {
    #[deprecated = "renamed to `keep_existing`"]
    #[must_use]
    pub fn unless_noted(self) -> Self {
        self.keep_existing()
    }
}

pub(crate) mod host_address {
    use std::net::IpAddr;

    use svcnet_runtime::Component;

    #[deprecated = "renamed to `wait_for_addresses`"]
    pub async fn has_addresses(start: &Component, addresses: &[IpAddr]) {
        crate::host_address::wait_for_addresses(start, addresses).await;
    }
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{Error as _, RolesNote as _, host_address::has_addresses as _, until_vacant as _};
}

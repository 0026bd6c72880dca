//! Deprecated items of earlier releases.

#![allow(deprecated)]

use svcnet_runtime::{Component, HostId};

#[deprecated = "replaced by `anyhow::Error`"]
pub type Error = anyhow::Error;

#[deprecated = "renamed to `wait_for_other_host`"]
pub async fn until_vacant(client: kube::Client, node: &str, host: HostId, start: &Component) {
    crate::wait_for_other_host(client, node, host, start).await;
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{Error as _, until_vacant as _};
}

//! Deprecated items of earlier releases.

#![allow(deprecated)]

#[deprecated = "replaced by `anyhow::Error`"]
pub type Error = anyhow::Error;

#[deprecated = "moved to the root of the crate"]
pub mod notes {
    use k8s_openapi::api::core::v1::{ConfigMap, Node, Service};
    use svcnet_model::metallb::IPAddressPool;

    pub use crate::PoolWarning as Note;

    #[deprecated = "replaced by `object_warnings`"]
    pub fn notes<'a>(
        pools: &[IPAddressPool],
        config_map: Option<&ConfigMap>,
        nodes: &[Node],
        services: impl IntoIterator<Item = &'a Service>,
    ) -> Vec<Note> {
        let warnings = crate::object_warnings(pools, config_map, nodes, services);
        warnings.into_iter().map(|object| object.warning).collect()
    }
}

pub use self::notes::notes;

/// The former name of [`crate::PoolWarning`].
pub use crate::PoolWarning as Note;

/// The former name of [`crate::SelectionNotSupported`].
pub use crate::SelectionNotSupported as OwnServer;

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{Error as _, Note as _, OwnServer as _, notes::Note as _, notes::notes as _};
}

//! Deprecated items of earlier releases. Each `pub(crate)` module is re-exported by the module it is named
//! after.

#![allow(deprecated)]

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;

use crate::metallb::NamespaceEffect;
use crate::metallb::layer2::{Advertisement, Announcing, Labels, Unadvertised};

impl Advertisement {
    #[deprecated = "renamed to `selects_node`"]
    pub fn takes(&self, node: &Labels) -> bool {
        self.selects_node(node)
    }
}

impl Announcing {
    #[deprecated = "renamed to `first_unadvertised`"]
    pub fn omits(&self, service: &Service) -> Option<(IpAddr, Unadvertised)> {
        self.first_unadvertised(service)
    }
}

impl crate::metallb::Rank {
    #[deprecated = "renamed to `namespace_effect`"]
    pub fn standing(&self) -> NamespaceEffect {
        self.namespace_effect()
    }
}

impl crate::flannel::Announcement {
    #[deprecated = "renamed to `is_managed_by_flannel`"]
    pub fn is_of_flannel(&self, node: &str) -> bool {
        self.is_managed_by_flannel(node)
    }
}

pub(crate) mod flannel {
    #[deprecated = "renamed to `FlannelEndpoint`"]
    pub type End = crate::flannel::FlannelEndpoint;
}

pub(crate) mod metallb {
    #[deprecated = "renamed to `NamespaceEffect`"]
    pub type Standing = crate::metallb::NamespaceEffect;

    /// The former name of [`crate::metallb::ReservedRanges`].
    pub use crate::metallb::ReservedRanges as Neighbours;
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{flannel::End as _, metallb::Neighbours as _, metallb::Standing as _};
}

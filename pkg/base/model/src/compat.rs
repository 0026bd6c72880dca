//! Deprecated items of earlier releases. Each `pub(crate)` module is re-exported by the module it is named
//! after.

#![allow(deprecated)]

use crate::metallb::NamespaceEffect;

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

//! Deprecated items of earlier releases. Each `pub(crate)` module is re-exported by the module it is named
//! after.

#![allow(deprecated)]

pub(crate) mod flannel {
    #[deprecated = "renamed to `FlannelEndpoint`"]
    pub type End = crate::flannel::FlannelEndpoint;
}

pub(crate) mod metallb {
    #[deprecated = "renamed to `NamespaceEffect`"]
    pub type Standing = crate::metallb::NamespaceEffect;
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{flannel::End as _, metallb::Standing as _};
}

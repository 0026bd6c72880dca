//! Deprecated items of earlier releases.

#![allow(deprecated)]

#[deprecated = "replaced by `anyhow::Error`"]
pub type Error = anyhow::Error;

#[deprecated = "moved to the root of the crate"]
pub mod notes {
    pub use crate::loadbalancer::{Note, notes};
}

/// The former name of [`crate::SelectionNotSupported`].
pub use crate::SelectionNotSupported as OwnServer;

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{Error as _, OwnServer as _, notes::Note as _, notes::notes as _};
}

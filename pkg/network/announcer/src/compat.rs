//! Deprecated items of earlier releases. Each `pub(crate)` module is re-exported by the module it is named
//! after.

#![allow(deprecated)]

#[deprecated = "replaced by `anyhow::Error`"]
pub type Error = anyhow::Error;

pub(crate) mod inspect {
    /// The former name of [`crate::inspect::Query`].
    pub use crate::inspect::Query as Question;
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{Error as _, inspect::Question as _};
}

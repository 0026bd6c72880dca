//! Deprecated items of earlier releases.

#![allow(deprecated)]

#[deprecated = "renamed to `ProbeTarget`"]
pub type Subject = crate::ProbeTarget;

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::Subject as _;
}

//! Deprecated items of earlier releases.

#![allow(deprecated)]

#[deprecated = "renamed to `unusual_space_hint`"]
pub fn odd_blank(text: &str) -> Option<String> {
    crate::unusual_space_hint(text)
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::odd_blank as _;
}

//! Deprecated items of earlier releases.

#![allow(deprecated)]

use std::path::Path;

#[deprecated = "renamed to `close_held_sockets`"]
pub fn close_kept(run_dir: &Path) {
    crate::close_held_sockets(run_dir);
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::close_kept as _;
}

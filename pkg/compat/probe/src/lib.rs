//! Deprecated name of the crate `svcnet-readiness`.

pub use svcnet_readiness::*;

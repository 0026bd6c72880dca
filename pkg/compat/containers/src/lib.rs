//! Deprecated name of the crate `svcnet-host-kubelet`.

pub use svcnet_host_kubelet::*;

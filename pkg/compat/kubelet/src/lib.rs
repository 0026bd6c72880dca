//! Deprecated name of the crate `svcnet-lab-kubelet`.

pub use svcnet_lab_kubelet::*;

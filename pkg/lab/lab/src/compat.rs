//! Deprecated items of earlier releases. Each `pub(crate)` module is re-exported by the module it is named
//! after.

#![allow(deprecated)]

pub(crate) mod down {
    #[deprecated = "replaced by `anyhow::Error`"]
    pub type DownError = anyhow::Error;
}

pub(crate) mod exec {
    #[deprecated = "replaced by `anyhow::Error`"]
    pub type ExecError = anyhow::Error;
}

pub(crate) mod node {
    #[deprecated = "renamed to `StopScope`"]
    pub type Extent = crate::node::StopScope;

    #[deprecated = "replaced by `anyhow::Error`"]
    pub type NodeError = anyhow::Error;
}

pub(crate) mod pod {
    #[deprecated = "replaced by `anyhow::Error`"]
    pub type PodError = anyhow::Error;

    #[deprecated = "moved to `svcnet_lab_kubelet::cni`"]
    pub mod cni {
        use std::path::Path;

        use svcnet_lab_kubelet::cni;
        pub use svcnet_lab_kubelet::cni::{Added, CniError};

        use crate::pod::cleanup_record::CleanupRecord;

        pub fn add(record: &CleanupRecord, run_dir: &Path) -> Result<Added, CniError> {
            cni::add(&record.attachment(), run_dir)
        }

        pub fn del(record: &CleanupRecord, run_dir: &Path) -> Result<(), CniError> {
            cni::del(&record.attachment(), run_dir)
        }
    }
}

pub(crate) mod pod_responder {
    #[deprecated = "replaced by `anyhow::Error`"]
    pub type ResponderError = anyhow::Error;
}

pub(crate) mod pod_supervisor {
    #[deprecated = "replaced by `anyhow::Error`"]
    pub type PodError = anyhow::Error;
}

pub(crate) mod pods {
    #[deprecated = "replaced by `anyhow::Error`"]
    pub type PodsError = anyhow::Error;
}

pub(crate) mod process {
    #[deprecated = "replaced by `anyhow::Error`"]
    pub type ProcessError = anyhow::Error;
}

pub(crate) mod segment {
    #[deprecated = "replaced by `anyhow::Error`"]
    pub type SegmentError = anyhow::Error;

    #[deprecated = "use `Rtnl::set_loopback_up`"]
    pub fn raise_loopback(netns: &svcnet_netlink::netns::NetNs) -> Result<(), svcnet_netlink::rt::Error> {
        svcnet_netlink::Rtnl::open_in(netns)?.set_loopback_up()
    }
}

pub(crate) mod up {
    #[deprecated = "replaced by `anyhow::Error`"]
    pub type UpError = anyhow::Error;
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{
        down::DownError as _, exec::ExecError as _, node::Extent as _, node::NodeError as _,
        pod::PodError as _, pod::cni::Added as _, pod::cni::CniError as _, pod::cni::add as _,
        pod::cni::del as _, pod::responder::ResponderError as _, pod::supervisor::PodError as _,
        pods::PodsError as _, process::ProcessError as _, segment::SegmentError as _,
        segment::raise_loopback as _, up::UpError as _,
    };
}

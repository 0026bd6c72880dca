//! Deprecated items of earlier releases. Each `pub(crate)` module is re-exported by the module it is named
//! after.

#![allow(deprecated)]

impl crate::state::LabDir {
    /// The `lab up` that is creating the lab; none if it has finished or was killed.
    #[deprecated = "use `list::LabView::starting`"]
    pub fn maker(&self) -> Option<crate::process::ProcessId> {
        self.creator()
    }
}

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

pub(crate) mod pod_readiness {
    use crate::pod::ContainerPort;

    /// The first of the ports without a listener, in the network namespace of a process.
    #[deprecated = "internal to `svcnet pod run`"]
    pub fn first_silent(pid: u32, ports: &[ContainerPort]) -> std::io::Result<Option<&ContainerPort>> {
        crate::pod::readiness::first_closed_port(pid, ports)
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
        pod::cni::del as _, pod::readiness::first_silent as _, pod::responder::ResponderError as _,
        pod::supervisor::PodError as _, pods::PodsError as _, process::ProcessError as _,
        segment::SegmentError as _, segment::raise_loopback as _, up::UpError as _,
    };
}

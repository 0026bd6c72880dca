//! The upstream projects that a host runs, their versions, and the supported architectures.

use std::fmt;
use std::str::FromStr;

use anyhow::{anyhow, bail};
use serde::{Deserialize, Serialize};

// The versions that svcnet downloads. Kubernetes' minor version is that of the API. containerd's RELEASES.md
// lists its versions for each Kubernetes, and its script/setup/runc-version the runc that it is tested with.
const KUBERNETES_VERSION: &str = "1.36.3";
const CONTAINERD_VERSION: &str = "2.3.4";
const RUNC_VERSION: &str = "1.4.3";
/// The latest patch of the minor version in Kubernetes' `build/dependencies.yaml`. Raise it by at most one
/// minor version in a release of svcnet, because etcd cannot skip one.
const ETCD_VERSION: &str = "3.6.14";

/// Programs that are released and replaced together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Component {
    Kubelet,
    /// The daemon, its shim for runc, and `ctr`.
    Containerd,
    Runc,
    Kubectl,
    /// Only on the servers of a cluster with managed etcd.
    Etcd,
}

impl Component {
    /// The components of the node runtime, which do not include etcd.
    pub const ALL: [Self; 4] = [Self::Kubelet, Self::Containerd, Self::Runc, Self::Kubectl];
    pub(crate) const KNOWN: [Self; 5] = [
        Self::Kubelet,
        Self::Containerd,
        Self::Runc,
        Self::Kubectl,
        Self::Etcd,
    ];

    /// The file names of the programs. The first one is also the name of the component.
    pub fn programs(self) -> &'static [&'static str] {
        match self {
            Self::Kubelet => &["kubelet"],
            Self::Containerd => &["containerd", "containerd-shim-runc-v2", "ctr"],
            Self::Runc => &["runc"],
            Self::Kubectl => &["kubectl"],
            Self::Etcd => &["etcd"],
        }
    }

    pub(crate) fn name(self) -> &'static str {
        self.programs()[0]
    }

    pub(crate) fn of_program(name: &str) -> Option<Self> {
        Self::KNOWN
            .into_iter()
            .find(|component| component.programs().contains(&name))
    }

    pub(crate) fn pinned_version(self) -> &'static str {
        match self {
            Self::Kubelet | Self::Kubectl => KUBERNETES_VERSION,
            Self::Containerd => CONTAINERD_VERSION,
            Self::Runc => RUNC_VERSION,
            Self::Etcd => ETCD_VERSION,
        }
    }
}

impl fmt::Display for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// A processor architecture, by its name in release files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Architecture {
    Amd64,
    Arm64,
}

impl Architecture {
    pub fn host() -> anyhow::Result<Self> {
        match std::env::consts::ARCH {
            "x86_64" => Ok(Self::Amd64),
            "aarch64" => Ok(Self::Arm64),
            other => bail!(
                "svcnet has release files for amd64 and arm64, but not for {other}: install the programs \
                 from this host's distribution"
            ),
        }
    }
}

impl FromStr for Architecture {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> anyhow::Result<Self> {
        match name {
            "amd64" | "x86_64" => Ok(Self::Amd64),
            "arm64" | "aarch64" => Ok(Self::Arm64),
            _ => Err(anyhow!("the architecture must be amd64 or arm64")),
        }
    }
}

impl fmt::Display for Architecture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        })
    }
}

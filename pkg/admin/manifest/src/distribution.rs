//! Differences between Kubernetes distributions.

use std::fmt;
use std::str::FromStr;

/// The values of `--for`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Distribution {
    Kubeadm,
    K3s,
    Rke2,
    K0s,
    Microk8s,
    Talos,
}

/// The directories where the container runtime looks for networks and plugins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CniDirs {
    pub conf: &'static str,
    pub bin: &'static str,
}

/// The address ranges that a distribution uses by default.
pub(crate) struct DefaultNetworks {
    pub(crate) pods: &'static str,
    pub(crate) services: &'static str,
}

const ALL: [Distribution; 6] = [
    Distribution::Kubeadm,
    Distribution::K3s,
    Distribution::Rke2,
    Distribution::K0s,
    Distribution::Microk8s,
    Distribution::Talos,
];

impl Distribution {
    pub fn name(self) -> &'static str {
        match self {
            Self::Kubeadm => "kubeadm",
            Self::K3s => "k3s",
            Self::Rke2 => "rke2",
            Self::K0s => "k0s",
            Self::Microk8s => "microk8s",
            Self::Talos => "talos",
        }
    }

    /// Recognises the version of an API server, as in `v1.34.1+k3s1`.
    pub(crate) fn from_version(version: &str) -> Option<Self> {
        let (_, build) = version.split_once('+')?;
        [Self::K3s, Self::Rke2, Self::K0s]
            .into_iter()
            .find(|known| build.starts_with(known.name()))
    }

    pub(crate) fn cni_dirs(self) -> CniDirs {
        match self {
            // Since 1.31; before, the directory of the plugins changed with each version (k3s-io/k3s#10868).
            Self::K3s => CniDirs {
                conf: "/var/lib/rancher/k3s/agent/etc/cni/net.d",
                bin: "/var/lib/rancher/k3s/data/cni",
            },
            Self::Microk8s => CniDirs {
                conf: "/var/snap/microk8s/current/args/cni-network",
                bin: "/var/snap/microk8s/current/opt/cni/bin",
            },
            Self::Kubeadm | Self::Rke2 | Self::K0s | Self::Talos => CniDirs {
                conf: "/etc/cni/net.d",
                bin: "/opt/cni/bin",
            },
        }
    }

    /// The API server's address on every node, where the distribution runs a load balancer.
    pub(crate) fn local_server(self) -> Option<&'static str> {
        match self {
            Self::K3s => Some("https://127.0.0.1:6444"),
            Self::Rke2 => Some("https://127.0.0.1:6443"),
            Self::Microk8s => Some("https://127.0.0.1:16443"),
            Self::Talos => Some("https://127.0.0.1:7445"),
            Self::Kubeadm | Self::K0s => None,
        }
    }

    pub(crate) fn networks(self) -> DefaultNetworks {
        match self {
            Self::K3s | Self::Rke2 => DefaultNetworks {
                pods: "10.42.0.0/16",
                services: "10.43.0.0/16",
            },
            Self::Microk8s => DefaultNetworks {
                pods: "10.1.0.0/16",
                services: "10.152.183.0/24",
            },
            Self::Kubeadm | Self::K0s | Self::Talos => DefaultNetworks {
                pods: "10.244.0.0/16",
                services: "10.96.0.0/12",
            },
        }
    }
}

impl fmt::Display for Distribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Distribution {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        ALL.into_iter().find(|known| known.name() == text).ok_or_else(|| {
            let names = ALL.map(Self::name).join(", ");
            format!("{text:?} is not a known distribution ({names}); most others use the paths of kubeadm")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distributions_are_recognised_by_version() {
        assert_eq!(
            Distribution::from_version("v1.34.1+k3s1"),
            Some(Distribution::K3s)
        );
        assert_eq!(
            Distribution::from_version("v1.34.1+rke2r1"),
            Some(Distribution::Rke2)
        );
        assert_eq!(Distribution::from_version("v1.34.1+k0s"), Some(Distribution::K0s));
        assert_eq!(Distribution::from_version("v1.34.1"), None);
        assert_eq!(Distribution::from_version("v1.33.0+svcnet"), None);

        assert!(
            "k4s"
                .parse::<Distribution>()
                .unwrap_err()
                .contains("kubeadm, k3s,")
        );
    }
}

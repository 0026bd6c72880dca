//! Recognises the owner of tables and chains by their names.

use std::fmt;

use serde::{Deserialize, Serialize};
use svcnet_netlink::nft::Hook;

use crate::filter_table::builtin_hook;

/// A program that creates firewall rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Owner {
    Calico,
    Cilium,
    /// The reference CNI plugins (portmap, firewall).
    CniPlugins,
    Docker,
    Fail2ban,
    Firewalld,
    Flannel,
    /// kube-proxy or the kubelet.
    KubeProxy,
    /// kube-router, with which k3s enforces policies.
    KubeRouter,
    Libvirt,
    Podman,
    Svcnet,
    Ufw,
    /// An unrecognized owner, which is usually the operator.
    #[serde(other)]
    Unknown,
}

/// Prefixes of the names of tables and chains.
const PREFIXES: [(&str, Owner); 22] = [
    ("svcnet", Owner::Svcnet),
    ("SVCNET-", Owner::Svcnet),
    ("cali", Owner::Calico),
    ("CILIUM_", Owner::Cilium),
    ("CNI-", Owner::CniPlugins),
    ("DOCKER", Owner::Docker),
    ("docker-", Owner::Docker),
    ("f2b-", Owner::Fail2ban),
    ("firewalld", Owner::Firewalld),
    ("FWDI_", Owner::Firewalld),
    ("FLANNEL", Owner::Flannel),
    ("flannel", Owner::Flannel),
    ("KUBE-ROUTER", Owner::KubeRouter),
    ("KUBE-NWPLCY", Owner::KubeRouter),
    ("KUBE-POD-FW", Owner::KubeRouter),
    ("KUBE-", Owner::KubeProxy),
    ("kube-proxy", Owner::KubeProxy),
    ("LIBVIRT_", Owner::Libvirt),
    ("libvirt", Owner::Libvirt),
    ("NETAVARK", Owner::Podman),
    ("netavark", Owner::Podman),
    ("ufw", Owner::Ufw),
];

impl Owner {
    /// The owner of a table or chain.
    pub fn of(name: &str) -> Self {
        PREFIXES
            .iter()
            .find(|(prefix, _)| name.starts_with(prefix))
            .map_or(Self::Unknown, |(_, owner)| *owner)
    }

    /// The owner of a chain's rules and policy. In tables that programs share (`ip filter`), the other chains
    /// show who has set a policy: ufw sets all of them, Docker that of FORWARD.
    pub(crate) fn of_chain<'a>(table: &str, chain: &str, chains: impl Iterator<Item = &'a str>) -> Self {
        let named = [table, chain].map(Self::of);
        if let Some(owner) = named.into_iter().find(|owner| *owner != Self::Unknown) {
            return owner;
        }

        let others: Vec<Self> = chains.map(Self::of).collect();
        let hook = builtin_hook(chain);
        if others.contains(&Self::Ufw) && hook.is_some() {
            Self::Ufw
        } else if others.contains(&Self::Docker) && hook == Some(Hook::Forward) {
            Self::Docker
        } else {
            Self::Unknown
        }
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Calico => "Calico",
            Self::Cilium => "Cilium",
            Self::CniPlugins => "CNI plugins",
            Self::Docker => "Docker",
            Self::Fail2ban => "fail2ban",
            Self::Firewalld => "firewalld",
            Self::Flannel => "flannel",
            Self::KubeProxy => "kube-proxy",
            Self::KubeRouter => "kube-router",
            Self::Libvirt => "libvirt",
            Self::Podman => "podman",
            Self::Svcnet => "svcnet",
            Self::Ufw => "ufw",
            Self::Unknown => "unknown",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(table: &str, chain: &str, chains: &[&str]) -> Owner {
        Owner::of_chain(table, chain, chains.iter().copied())
    }

    #[test]
    fn names_identify_the_owner() {
        assert_eq!(owner("firewalld", "filter_INPUT", &[]), Owner::Firewalld);
        assert_eq!(owner("filter", "ufw-before-input", &[]), Owner::Ufw);
        assert_eq!(
            owner("filter", "FORWARD", &["DOCKER-USER", "DOCKER"]),
            Owner::Docker
        );
        assert_eq!(
            owner("filter", "FORWARD", &["DOCKER-USER", "ufw-user-input"]),
            Owner::Ufw
        );
        assert_eq!(owner("filter", "INPUT", &["DOCKER-USER"]), Owner::Unknown);
        assert_eq!(owner("svcnet-policy", "forward", &[]), Owner::Svcnet);
        assert_eq!(Owner::of("KUBE-ROUTER-INPUT"), Owner::KubeRouter);
    }
}

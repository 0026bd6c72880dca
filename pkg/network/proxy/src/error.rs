//! Errors of backends.

use svcnet_netlink::{ipvs, nft, rt, sysctl};

use crate::sysctls;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Nftables(#[from] nft::Error),
    #[error(transparent)]
    Ipvs(#[from] IpvsError),
    #[error(transparent)]
    Userspace(#[from] UserspaceError),
    #[error(transparent)]
    Sysctls(#[from] sysctls::Error),
}

#[derive(Debug, thiserror::Error)]
pub enum IpvsError {
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    #[error(transparent)]
    Balancer(#[from] ipvs::Error),
    #[error(transparent)]
    Tables(#[from] nft::Error),
    #[error(transparent)]
    Links(#[from] rt::Error),
    #[error(transparent)]
    Parameter(#[from] sysctl::Error),
    #[error(transparent)]
    Sysctls(#[from] sysctls::Error),
    #[error("read the IPVS connection table: {0}")]
    Connections(#[source] std::io::Error),
}

/// Why this host cannot use IPVS.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    #[error("this kernel does not support IPVS (load the module ip_vs; CONFIG_IP_VS)")]
    NoIpvs,
    #[error("this kernel's IPVS lacks conntrack support (CONFIG_IP_VS_NFCT)")]
    NoConntrack,
    #[error("this kernel does not support dummy links (load the module dummy; CONFIG_DUMMY)")]
    NoDummy,
    #[error("IPVS needs root (CAP_NET_ADMIN)")]
    NotPermitted,
    #[error(transparent)]
    Kernel(Box<IpvsError>),
}

#[derive(Debug, thiserror::Error)]
pub enum UserspaceError {
    #[error("start the relays: {0}")]
    Start(#[source] std::io::Error),
    #[error(transparent)]
    Kernel(#[from] rt::Error),
    #[error("read the kernel's socket tables: {0}")]
    Sockets(#[source] std::io::Error),
    #[error(transparent)]
    Sysctls(#[from] sysctls::Error),
}

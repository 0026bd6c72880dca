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
    #[error("read the connections of IPVS: {0}")]
    Connections(#[source] std::io::Error),
}

/// Why this host cannot use IPVS.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    #[error("this kernel has no IPVS (load the module ip_vs; CONFIG_IP_VS)")]
    NoIpvs,
    #[error("IPVS of this kernel lacks support for conntrack (CONFIG_IP_VS_NFCT)")]
    NoConntrack,
    #[error("this kernel has no dummy links (load the module dummy; CONFIG_DUMMY)")]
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
    #[error("read the kernel's lists of sockets: {0}")]
    Sockets(#[source] std::io::Error),
    #[error(transparent)]
    Sysctls(#[from] sysctls::Error),
}

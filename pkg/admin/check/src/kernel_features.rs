//! Tests the kernel features that svcnet needs, in a temporary network namespace.

use std::net::Ipv4Addr;

use anyhow::Context as _;
use svcnet_model::wellknown::{VXLAN_PORT, VXLAN_VNI};
use svcnet_netlink::link::{Port, VethEnd, Vxlan};
use svcnet_netlink::netns::NetNs;
use svcnet_netlink::nft::{Batch, Chain, ChainKind, Family, Hook, PRIORITY_DSTNAT, Socket, Table};
use svcnet_netlink::{Rtnl, conntrack, nft, sysctl, tun};
use svcnet_overlay::Mode;

use crate::finding::{Finding, Verdict};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tunnel {
    Vxlan,
    Wireguard,
}

impl Tunnel {
    fn name(self) -> &'static str {
        match self {
            Self::Vxlan => "VXLAN",
            Self::Wireguard => "WireGuard",
        }
    }

    fn is_needed_by(self, mode: Mode) -> bool {
        match self {
            Self::Vxlan => matches!(mode, Mode::Vxlan | Mode::Auto),
            Self::Wireguard => mode == Mode::Wireguard,
        }
    }
}

/// The result of trying to create a tunnel.
#[derive(Debug)]
pub(crate) struct TunnelProbe {
    pub(crate) tunnel: Tunnel,
    pub(crate) is_supported: bool,
    pub(crate) detail: String,
}

impl TunnelProbe {
    /// A missing tunnel type fails the check only for the modes that use it.
    pub(crate) fn into_finding(self, mode: Mode) -> Finding {
        let verdict = if self.is_supported {
            Verdict::Fine
        } else if self.tunnel.is_needed_by(mode) {
            Verdict::Missing
        } else {
            Verdict::Optional
        };
        Finding::new(self.tunnel.name(), verdict, self.detail)
    }
}

pub(crate) fn kernel_features(mode: Mode) -> Vec<Finding> {
    let what = "network namespaces";
    let remedy = "the kernel needs CONFIG_NET_NS, and svcnet CAP_SYS_ADMIN";
    // A named namespace would leave /run/netns mounted.
    let netns = match NetNs::unnamed() {
        Ok(netns) => netns,
        Err(error) => return vec![Finding::missing(what, error, remedy)],
    };

    match netns.run(|| probe_features(mode)) {
        Ok(probed) => {
            let mut findings = vec![Finding::ok(what, "for pods and labs")];
            findings.extend(probed);
            findings
        }
        Err(error) => vec![Finding::missing(what, error, "entering one needs CAP_SYS_ADMIN")],
    }
}

fn probe_features(mode: Mode) -> Vec<Finding> {
    let mut rtnl = match Rtnl::open() {
        Ok(rtnl) => rtnl,
        Err(error) => {
            let remedy = "the kernel needs CONFIG_NET, and svcnet CAP_NET_ADMIN";
            return vec![Finding::missing("rtnetlink", error, remedy)];
        }
    };

    let mut findings = vec![
        Finding::from_result(
            "bridge",
            rtnl.add_bridge("probe0", None, None),
            "connects the pods of a node",
            "load the module bridge",
        ),
        Finding::from_result(
            "veth",
            rtnl.add_veth(veth_end("probe1"), veth_end("probe2"), None),
            "connects a pod to the bridge",
            "load the module veth",
        ),
        Finding::from_result(
            "isolated bridge ports",
            probe_port_isolation(&mut rtnl),
            "so that the node routes between its pods",
            "Linux 4.18 or later is needed",
        ),
        probe_vxlan(&mut rtnl).into_finding(mode),
        Finding::from_result(
            "forwarding",
            sysctl::set("net/ipv4/ip_forward", "1").map(drop),
            "the node routes for its pods",
            "/proc/sys/net must be writable",
        ),
        probe_wireguard(&mut rtnl).into_finding(mode),
    ];

    findings.extend(probe_nftables());
    findings
}

fn veth_end(name: &str) -> VethEnd<'_> {
    VethEnd {
        name,
        mac: None,
        master: None,
        netns: None,
    }
}

fn probe_vxlan(rtnl: &mut Rtnl) -> TunnelProbe {
    let vxlan = Vxlan {
        vni: VXLAN_VNI,
        port: VXLAN_PORT,
        local: Some(Ipv4Addr::LOCALHOST.into()),
        device: None,
        learning: false,
    };
    let created = rtnl.add_vxlan("probe3", &vxlan, None, 1450);

    let detail = match &created {
        Ok(()) => "connects pods of different nodes".to_string(),
        Err(error) => format!("{error}; load the module vxlan"),
    };
    TunnelProbe {
        tunnel: Tunnel::Vxlan,
        is_supported: created.is_ok(),
        detail,
    }
}

fn probe_wireguard(rtnl: &mut Rtnl) -> TunnelProbe {
    if rtnl.add_wireguard("probe4").is_ok() {
        return TunnelProbe {
            tunnel: Tunnel::Wireguard,
            is_supported: true,
            detail: "in the kernel, for --overlay wireguard".to_string(),
        };
    }

    let created = tun::create("probe4");
    let detail = match &created {
        Ok(_) => {
            "in user space, for --overlay wireguard; the kernel's is faster (module wireguard)".to_string()
        }
        Err(error) => format!(
            "{}: {error}; --overlay wireguard needs the module wireguard or tun",
            tun::PATH
        ),
    };
    TunnelProbe {
        tunnel: Tunnel::Wireguard,
        is_supported: created.is_ok(),
        detail,
    }
}

fn probe_port_isolation(rtnl: &mut Rtnl) -> anyhow::Result<()> {
    let bridge = link_index(rtnl, "probe0")?;
    let port = link_index(rtnl, "probe1")?;

    let change = svcnet_netlink::link::Change {
        master: Some(bridge),
        ..Default::default()
    };
    let isolated = Port {
        isolated: true,
        hairpin: false,
    };
    rtnl.change_link(port, &change)?;
    rtnl.set_port(port, isolated)?;
    Ok(())
}

fn link_index(rtnl: &mut Rtnl, name: &str) -> anyhow::Result<u32> {
    let link = rtnl
        .link(name)?
        .with_context(|| format!("{name} does not exist"))?;
    Ok(link.index)
}

fn probe_nftables() -> Vec<Finding> {
    let remedy =
        "the kernel needs nf_tables with nat (CONFIG_NF_TABLES, CONFIG_NFT_NAT), and svcnet CAP_NET_ADMIN";
    let mut socket = match Socket::open() {
        Ok(socket) => socket,
        Err(error) => return vec![Finding::missing("nf_tables", error, remedy)],
    };

    let ipv6 = "nf_tables, IPv6 nat";
    vec![
        Finding::from_result(
            "nf_tables, IPv4 nat",
            add_nat_chain(&mut socket, Family::Ip),
            "Services",
            remedy,
        ),
        match add_nat_chain(&mut socket, Family::Ip6) {
            Ok(()) => Finding::ok(ipv6, "Services of dual-stack clusters"),
            Err(error) => Finding::new(ipv6, Verdict::Optional, format!("{error}; needed for IPv6 only")),
        },
        Finding::from_result(
            "connection tracking",
            conntrack::list(&mut socket, Family::Ip, conntrack::UDP, |_| false).map(drop),
            "deletes stale UDP entries",
            "load the module nf_conntrack_netlink",
        ),
    ]
}

fn add_nat_chain(socket: &mut Socket, family: Family) -> Result<(), nft::Error> {
    let table = Table::new(family, "probe");
    let chain = Chain::base("probe", ChainKind::Nat, Hook::Prerouting, PRIORITY_DSTNAT);

    let mut batch = Batch::new();
    batch.add_table(&table, None);
    batch.add_chain(&table, &chain);
    socket.commit(batch)
}

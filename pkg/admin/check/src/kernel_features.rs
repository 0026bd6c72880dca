//! Tests the kernel features that svcnet needs, in a temporary network namespace.

use std::net::Ipv4Addr;

use anyhow::Context as _;
use svcnet_model::wellknown::{VXLAN_PORT, VXLAN_VNI};
use svcnet_netlink::kernel_option::KernelOption;
use svcnet_netlink::link::{Port, VethEnd, Vxlan};
use svcnet_netlink::netns::NetNs;
use svcnet_netlink::nft::{Batch, Chain, ChainKind, Family, Hook, PRIORITY_DSTNAT, Socket, Table};
use svcnet_netlink::qdisc::TokenBucket;
use svcnet_netlink::routing_rule::RoutingRule;
use svcnet_netlink::{Rtnl, conntrack, ipvs, nft, rt, sysctl, tun};
use svcnet_overlay::Mode;

use crate::finding::{Finding, Verdict};
use crate::kernel::Kernel;
use crate::rules;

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

/// Checks for IPVS, which only the proxy's ipvs mode needs. Creates no dummy link: loading that module would add
/// a link to the host's namespace.
pub fn ipvs() -> Finding {
    let result = match ipvs::Socket::open() {
        Ok(Some(_)) => Ok(()),
        Ok(None) => Err(Kernel::read().explain_missing(&[KernelOption::with_module("IP_VS", "ip_vs")])),
        Err(error) => Err(error.to_string()),
    };
    finding(
        "IPVS",
        result.map_err(|cause| format!("the proxy will use nftables instead: {cause}")),
        "for --proxy-mode ipvs, which also needs the module dummy",
        Verdict::Optional,
    )
}

fn probe_features(mode: Mode) -> Vec<Finding> {
    let mut rtnl = match Rtnl::open() {
        Ok(rtnl) => rtnl,
        Err(error) => {
            let remedy = "the kernel needs CONFIG_NET, and svcnet CAP_NET_ADMIN";
            return vec![Finding::missing("rtnetlink", error, remedy)];
        }
    };

    let bridge = rtnl
        .add_bridge("probe0", None, None)
        .map_err(lacks(&[KernelOption::with_module("BRIDGE", "bridge")]));
    let veth = rtnl
        .add_veth(veth_end("probe1"), veth_end("probe2"), None)
        .map_err(lacks(&[KernelOption::with_module("VETH", "veth")]));
    let has_links = bridge.is_ok() && veth.is_ok();

    let mut findings = vec![
        Kernel::read().version_finding(|| keeps_table_comments().unwrap_or(false)),
        finding("bridge", bridge, "connects the pods of a node", Verdict::Missing),
        finding("veth", veth, "connects a pod to the bridge", Verdict::Missing),
    ];
    if has_links {
        findings.push(Finding::from_result(
            "isolated bridge ports",
            probe_port_isolation(&mut rtnl),
            "so that the node routes between its pods",
            "Linux 4.18 or later is needed",
        ));
    }

    findings.extend([
        probe_vxlan(&mut rtnl).into_finding(mode),
        Finding::from_result(
            "forwarding",
            sysctl::set("net/ipv4/ip_forward", "1").map(drop),
            "the node routes for its pods",
            "/proc/sys/net must be writable",
        ),
        probe_wireguard(&mut rtnl).into_finding(mode),
        probe_routing_rules(&mut rtnl, mode),
        finding(
            "bandwidth limits",
            probe_traffic_control(&mut rtnl),
            "for annotated pods; egress limits also need the module ifb",
            Verdict::Optional,
        ),
    ]);

    findings.extend(probe_nftables());
    findings
}

fn finding(what: &str, result: Result<(), String>, purpose: &str, on_failure: Verdict) -> Finding {
    match result {
        Ok(()) => Finding::ok(what, purpose),
        Err(detail) => Finding::new(what, on_failure, detail),
    }
}

/// Explains the failure of a request that needs these options. An unknown qdisc or filter is "gone" (ENOENT).
fn lacks(options: &[KernelOption]) -> impl FnOnce(rt::Error) -> String {
    move |error| {
        if error.is_unsupported() || error.is_gone() {
            Kernel::read().explain_missing(options)
        } else {
            format!("{error}; svcnet needs CAP_NET_ADMIN")
        }
    }
}

/// Roles recognize their tables by a comment, which kernels before 5.10 discard.
fn keeps_table_comments() -> Result<bool, nft::Error> {
    let table = Table::new(Family::Ip, "comment");
    let mut batch = Batch::new();
    batch.add_table(&table, Some("probe"));

    let mut socket = Socket::open()?;
    socket.commit(batch)?;
    Ok(socket.table(&table)?.is_some_and(|table| table.comment.is_some()))
}

fn probe_routing_rules(rtnl: &mut Rtnl, mode: Mode) -> Finding {
    let rule = RoutingRule {
        priority: 1,
        source: Ipv4Addr::LOCALHOST.into(),
        table: 1,
        without_default: false,
    };
    let added = rtnl
        .add_routing_rule(rule)
        .map_err(lacks(&[KernelOption::new("IP_MULTIPLE_TABLES")]));

    let on_failure = if mode == Mode::Wireguard {
        Verdict::Missing
    } else {
        Verdict::Optional
    };
    finding(
        "policy routing",
        added,
        "for WireGuard and several uplinks",
        on_failure,
    )
}

/// Creates no ifb link: loading that module would add links to the host's namespace.
fn probe_traffic_control(rtnl: &mut Rtnl) -> Result<(), String> {
    const LOOPBACK: u32 = 1;

    let bucket = TokenBucket {
        rate_bytes: 1 << 20,
        burst_bytes: 1 << 20,
    };
    rtnl.limit_link(LOOPBACK, bucket)
        .map_err(lacks(&[KernelOption::with_module("NET_SCH_TBF", "sch_tbf")]))?;
    rtnl.redirect_ingress(LOOPBACK, LOOPBACK).map_err(lacks(&[
        KernelOption::with_module("NET_SCH_INGRESS", "sch_ingress"),
        KernelOption::with_module("NET_CLS_U32", "cls_u32"),
        KernelOption::with_module("NET_ACT_MIRRED", "act_mirred"),
    ]))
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
    let created = rtnl
        .add_vxlan("probe3", &vxlan, None, 1450)
        .map_err(lacks(&[KernelOption::with_module("VXLAN", "vxlan")]));

    let detail = match &created {
        Ok(()) => "connects pods of different nodes".to_string(),
        Err(detail) => detail.clone(),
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
    let explain = |error: nft::Error, name, module| {
        if error.is_unsupported() {
            Kernel::read().explain_missing(&[KernelOption::with_module(name, module)])
        } else {
            format!("{error}; svcnet needs CAP_NET_ADMIN")
        }
    };
    let mut socket = match Socket::open() {
        Ok(socket) => socket,
        Err(error) => {
            return vec![Finding::new(
                "nf_tables",
                Verdict::Missing,
                explain(error, "NF_TABLES", "nf_tables"),
            )];
        }
    };

    let ipv4 = add_nat_chain(&mut socket, Family::Ip);
    let ipv6 = add_nat_chain(&mut socket, Family::Ip6);
    let tracking = conntrack::list(&mut socket, Family::Ip, conntrack::UDP, |_| false)
        .map(drop)
        .map_err(|error| explain(error, "NF_CT_NETLINK", "nf_conntrack_netlink"));
    vec![
        finding("nf_tables, IPv4 nat", ipv4, "Services", Verdict::Missing),
        finding(
            "nf_tables, IPv6 nat",
            ipv6,
            "Services of dual-stack clusters",
            Verdict::Optional,
        ),
        finding(
            "connection tracking",
            tracking,
            "deletes stale UDP entries",
            Verdict::Missing,
        ),
    ]
}

fn add_nat_chain(socket: &mut Socket, family: Family) -> Result<(), String> {
    let table = Table::new(family, "probe");
    let chain = Chain::base("probe", ChainKind::Nat, Hook::Prerouting, PRIORITY_DSTNAT);

    let mut batch = Batch::new();
    batch.add_table(&table, None);
    batch.add_chain(&table, &chain);
    socket
        .commit(batch.clone())
        .map_err(|error| rules::explain(socket, batch, &error))
}

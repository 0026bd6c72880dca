"""The kernels of `test/vm/run --kernel`, which replace that of the machine's Debian release."""

import copy
import tempfile
from dataclasses import replace
from pathlib import Path

import packages
from packages import Root

NAMES = ("oldest", "raspberry-pi")
# Debian 11 has Linux 5.10. `svcnet check`, install.sh and docs/requirements.md state the same version.
OLDEST_SUITE = "bullseye"
# The network modules of Debian 12 that bcm2711_defconfig or bcm2712_defconfig does not build. Compared with
# arch/arm64/configs of github.com/raspberrypi/linux, at the commits 00353b293d3c and 007137ab87d1.
# nft_meta_bridge stays: a kernel that builds it as a module insists on it (nft_meta_select_ops), whereas a Pi's
# kernel uses the generic expression.
NOT_ON_RASPBERRY_PI = """
    udp_diag raw_diag nf_conntrack_bridge nfnetlink_cthelper nfnetlink_cttimeout
    ip_vs_fo ip_vs_mh ip_vs_ovf esp4_offload xfrm_interface cls_flower cls_matchall em_ipt
    act_bpf act_connmark act_ct act_ctinfo act_gate act_ife act_ipt act_meta_* act_mpls act_sample act_skbmod
    act_tunnel_key act_vlan sch_cbs sch_etf sch_ets sch_fq_pie sch_skbprio sch_taprio
    iptable_* ip6table_* arptable_* ebtable_* ipt_CLUSTERIP ipt_SYNPROXY
    xt_AUDIT xt_CONNSECMARK xt_SECMARK xt_TRACE xt_cgroup xt_ipcomp
    ip_set_hash_ipmac ip_set_hash_ipmark ip_set_hash_mac ip_set_hash_netnet ip_set_hash_netportnet
    tcp_cdg tcp_dctcp tcp_highspeed tcp_hybla tcp_illinois tcp_lp tcp_nv tcp_scalable tcp_vegas tcp_veno tcp_yeah
"""


def select(name: str, root: Root, cache: Path) -> Root:
    """The same programs with another kernel."""
    changed = copy.copy(root)
    if name == "oldest":
        old = fetch_oldest(root, cache)
        changed.kernel, changed.kernel_version, changed.modules = old.kernel, old.kernel_version, old.modules
    else:
        # A Raspberry Pi also boots without the memory controller.
        absent = tuple(NOT_ON_RASPBERRY_PI.split())
        changed.flavor = replace(root.flavor, absent_modules=absent, arguments="cgroup_disable=memory")
    return changed


def fetch_oldest(root: Root, cache: Path) -> Root:
    architecture = replace(root.architecture, suite=OLDEST_SUITE)
    tree = cache / f"kernel-{OLDEST_SUITE}-{architecture.name}"
    if not tree.exists():
        print(f"fetching the kernel of Debian {OLDEST_SUITE} (once)")
        with tempfile.TemporaryDirectory(dir=cache) as scratch:
            new = Path(scratch) / "tree"
            files = packages.download(Path(scratch), set(), architecture=architecture, kernels=[root.flavor.package])
            packages.unpack(files, new)
            packages.index_modules(Root(new, architecture, root.flavor, root.native))
            new.rename(tree)
    return Root(tree, architecture, root.flavor, root.native)

"""Other software on the machine with systemd: firewalls, Docker, a DNS server, and what another container network left."""

import shutil
from dataclasses import dataclass
from pathlib import Path

from dhcp import CLIENT

PACKAGES = {"dnsmasq", "docker.io", "firewalld", "iptables", "nftables", "ufw"}
# Accounts that the packages' scripts create.
ACCOUNTS = "u messagebus -\nu dnsmasq -\ng docker -\n"
HOST = ".".join(map(str, CLIENT))


@dataclass(frozen=True)
class Neighbour:
    start: str
    """The commands with which an administrator sets it up."""
    stop: str
    """Leaves the files that the package has installed."""
    works: str = "true"
    """Succeeds while the software does its own work beside svcnet."""
    creates_cni_directory: bool = False
    """Whether /etc/cni/net.d exists before svcnet is installed, so that svcnet must not remove it."""


NEIGHBOURS = {
    "docker": Neighbour(
        start="mkdir -p image && cp busybox image && echo container >image/page && systemctl enable --now docker && "
        "./busybox tar -C image -c . | docker import - web && "
        "docker run --detach --restart always --name web --publish 8080:80 web /busybox httpd -f -p 80 -h /",
        # From the host to the container, and from there to a Service.
        works=f"curl -sS --max-time 3 http://{HOST}:8080/page | grep container && "
        r"""docker exec web /busybox sh -c 'printf "GET / HTTP/1.0\r\n\r\n" | /busybox nc -w 3 10.96.0.80 80' | grep web1""",
        stop="docker rm --force web && systemctl disable --now docker.socket docker containerd && ip link delete docker0 && "
        "rm /etc/docker/key.json",
        creates_cni_directory=True,
    ),
    "ufw": Neighbour(
        start="ufw allow 22/tcp && ufw --force enable && systemctl enable --now ufw",
        works="ufw status | grep 'Status: active'",
        stop="ufw disable && systemctl disable --now ufw",
    ),
    "firewalld": Neighbour(
        start="systemctl enable --now firewalld",
        works="firewall-cmd --state",
        stop="systemctl disable --now firewalld && rm /etc/firewalld/zones/*.xml",
    ),
    "dnsmasq": Neighbour(
        start="echo address=/printer.lan/192.0.2.99 >/etc/dnsmasq.d/lan.conf && systemctl enable --now dnsmasq",
        works=f"./busybox nslookup printer.lan {HOST} | grep 192.0.2.99",
        stop="systemctl disable --now dnsmasq && rm /etc/dnsmasq.d/lan.conf",
    ),
    # Links and rules are gone after a reboot, the file is not.
    "flannel": Neighbour(
        start=f"ip link add flannel.1 type vxlan id 1 dstport 8472 local {HOST} dev eth0 && "
        "ip address add 10.244.0.0/32 dev flannel.1 && ip link set flannel.1 up && "
        "ip link add cni0 type bridge && ip address add 10.244.0.1/24 dev cni0 && ip link set cni0 up && "
        "iptables -t nat -N KUBE-SERVICES && iptables -t nat -A PREROUTING -j KUBE-SERVICES && "
        "iptables -t nat -A KUBE-SERVICES -d 10.96.0.80/32 -p tcp --dport 80 -j DNAT --to-destination 10.244.0.99:80 && "
        """mkdir -p /etc/cni/net.d && echo '{"plugins": [{"type": "flannel"}]}' >/etc/cni/net.d/10-flannel.conflist""",
        stop="rm -f /etc/cni/net.d/10-flannel.conflist*",
        creates_cni_directory=True,
    ),
}


def configure(tree: Path) -> None:
    """Does the work of the packages' scripts, except for starting anything."""
    (tree / "usr/lib/sysusers.d/neighbours.conf").write_text(ACCOUNTS)
    # `systemctl enable` would need a perl script for these.
    shutil.rmtree(tree / "etc/init.d")
    for name in ("iptables", "ip6tables"):
        for suffix in ("", "-save", "-restore"):
            (tree / f"usr/sbin/{name}{suffix}").symlink_to(f"{name}-nft{suffix}")
    actions = tree / "usr/share/polkit-1/actions"
    (actions / "org.fedoraproject.FirewallD1.policy").symlink_to("org.fedoraproject.FirewallD1.server.policy.choice")
    templates = tree / "usr/share/ufw"
    for file in [*templates.glob("iptables/*.rules"), *templates.glob("*.init"), templates / "ufw.conf"]:
        shutil.copy(file, tree / "etc/ufw")

"""The LAN. The sandbox is its switch, router and name server, and has no route to any real network."""

import subprocess
from dataclasses import dataclass
from pathlib import Path

from machine import command

# A tmpfs of the sandbox.
STATE = Path("/run/hosts")
SWITCH = "switch"
ROUTER = "192.168.1.1"
# The first three bytes of a subnet that `add_other_subnet` creates.
OTHER_SUBNET = "192.168.2"
# Addresses of the router's loopback interface.
REGISTRY = "192.168.1.5"
INTERNET = "203.0.113.10"
REGISTRY_NAME = "registry.example.com"
# Every name in it has the address INTERNET, so a query can avoid caches.
WILDCARD_DOMAIN = "any.example.net"
# The name for which the guide for one box orders a certificate.
PUBLIC_NAME = "web.example.com"
# The machine that runs test/e2e/dns-hosting has this address and the next two.
DNS_HOSTING_NUMBER = 60
# What that guide also needs: the name of its private entrance, the DNS provider's API, and the name server of `com`.
GUIDE_RECORDS = {
    "admin.example.com": "192.168.1.242",
    "api.cloudflare.com": "192.168.1.61",
    "ns.nic.com": "192.168.1.60",
}
COM_NS_RECORD = "com,2," + b"\x02ns\x03nic\x03com\x00".hex()
INTERNET_NAMES = ("dl.k8s.io", "github.com", "registry-1.docker.io", "mirror.example.com")

FIREWALL = f"""
table ip router {{
    set online {{ type ipv4_addr; }}
    set unresolved {{ type ipv4_addr; }}
    chain input {{
        type filter hook input priority 0
        iifname {SWITCH} ip daddr {INTERNET} ip saddr != @online reject with icmp type net-unreachable
        ip saddr @unresolved meta l4proto {{ tcp, udp }} th dport 53 drop
        ip saddr {OTHER_SUBNET}.0/24 ip daddr {ROUTER} meta l4proto {{ tcp, udp }} th dport 53 drop
    }}
}}
"""


def start() -> None:
    command("ip", "link", "set", "lo", "up")
    command("ip", "link", "add", SWITCH, "address", "02:00:00:00:00:01", "up", "type", "bridge")
    command("ip", "address", "add", f"{ROUTER}/24", "dev", SWITCH)
    for address in (REGISTRY, INTERNET):
        command("ip", "address", "add", address, "dev", "lo")
    command("nft", "--file", "-", input=FIREWALL)
    # A switch does not filter.
    for parameter in Path("/proc/sys/net/bridge").glob("bridge-nf-call-*"):
        parameter.write_text("0")

    records = {REGISTRY_NAME: REGISTRY, PUBLIC_NAME: "192.168.1.11"} | dict.fromkeys(INTERNET_NAMES, INTERNET)
    options = [f"--host-record={name},{address}" for name, address in (records | GUIDE_RECORDS).items()]
    options.append(f"--dns-rr={COM_NS_RECORD}")
    options.append(f"--address=/{WILDCARD_DOMAIN}/{INTERNET}")
    command("dnsmasq", "--conf-file=/dev/null", "--pid-file", "--no-hosts", "--no-resolv", "--local=/#/", *options)


def add_other_subnet() -> None:
    """The router forwards between both subnets, but the first one's resolver does not serve this one."""
    command("ip", "address", "replace", f"{OTHER_SUBNET}.1/24", "dev", SWITCH)
    for parameter, value in (("all/send_redirects", 0), (f"{SWITCH}/send_redirects", 0), (f"{SWITCH}/forwarding", 1)):
        Path("/proc/sys/net/ipv4/conf", parameter).write_text(str(value))


@dataclass(frozen=True)
class Port:
    """A network namespace with an interface on the LAN. `number` is the last byte of its address."""

    name: str
    number: int
    # An address that has replaced that one.
    lease: str = ""

    @property
    def address(self) -> str:
        return self.lease or f"192.168.1.{self.number}"

    @property
    def router(self) -> str:
        return f"{self.address.rpartition('.')[0]}.1"

    @property
    def enter(self) -> list[str]:
        """The prefix that runs a program of this machine in the namespace."""
        return ["nsenter", f"--net=/run/netns/{self.name}"]

    def connect(self) -> None:
        command("ip", "netns", "add", self.name)
        peer = ("peer", "name", "eth0", "address", f"02:00:00:00:00:{self.number:02x}", "netns", self.name)
        command("ip", "link", "add", self.name, "master", SWITCH, "up", "type", "veth", *peer)

        # A new namespace inherits forwarding from this machine.
        command(*self.enter, "sh", "-c", "echo 0 >/proc/sys/net/ipv4/ip_forward")
        command(*self.enter, "ip", "-batch", "-", input="link set lo up\nlink set eth0 up\n")
        self.add_address()

    def disconnect(self) -> None:
        command("ip", "link", "delete", self.name)
        command("ip", "netns", "delete", self.name)

    def add_address(self) -> None:
        setup = f"address add {self.address}/24 dev eth0\nroute replace default via {self.router}\n"
        command(*self.enter, "ip", "-batch", "-", input=setup)

    def remove_address(self) -> None:
        setup = f"route delete default\naddress delete {self.address}/24 dev eth0\n"
        command(*self.enter, "ip", "-batch", "-", input=setup)

    def set_online(self, is_online: bool) -> None:
        """Whether the router lets this address reach the internet."""
        self._set_member("online", is_online)

    def set_resolving(self, is_resolving: bool) -> None:
        """Whether the router answers DNS queries from this address."""
        self._set_member("unresolved", not is_resolving)

    def _set_member(self, name: str, is_member: bool) -> None:
        element = f"element ip router {name} {{ {self.address} }}"
        command("nft", "--file", "-", input=f"add {element}\n" + ("" if is_member else f"delete {element}\n"))

    def get(self, url: str, *options: str) -> str:
        """The body of a successful HTTP response."""
        return command(*self.enter, "curl", "--fail", "--silent", "--show-error", "--max-time", "10", *options, url)

    def inspect(self, script: str) -> str:
        """Runs this machine's tools in the namespace, for those that a host lacks."""
        return subprocess.run([*self.enter, "sh", "-ec", script], check=True, capture_output=True, text=True).stdout


LAPTOP = Port("laptop", 50)

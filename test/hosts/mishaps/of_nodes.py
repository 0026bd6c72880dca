"""What happens to an unattended host. A step only removes the cause; svcnet must do the rest."""

import errno
import os
import shutil
import time
from pathlib import Path
from typing import ClassVar

import lan

from mishaps import rest
from mishaps.api import wait_until
from mishaps.cluster import Cluster
from mishaps.diagnosis import Cause
from mishaps.mishap import Mishap
from mishaps.node import Node
from mishaps.server import Server

CTR = "/opt/svcnet/runtime/current/ctr --address /run/svcnet-containerd/containerd.sock --namespace k8s.io"


class OfNode(Mishap):
    @classmethod
    def can_strike(cls, variant: str, cluster: Cluster, node: Node) -> bool:
        return True

    @classmethod
    def has_cause(cls, variant: str, cluster: Cluster) -> bool:
        return True

    def loses_power(self) -> list[Server]:
        return []

    def wait_for_condition(self, kind: str, holds: bool) -> None:
        """Waits until the cause has consequences, which `status` could mistake for it."""

        def has_changed() -> bool:
            conditions = self.cluster.api.get(f"/api/v1/nodes/{self.node.node}")["status"]["conditions"]
            return any(found["type"] == kind and (found["status"] == "True") == holds for found in conditions)

        wait_until(f"{kind} of {self.node.node} is {holds}", has_changed, interval=1)


class Low(OfNode):
    """The free space falls below the kubelet's threshold of 5 %, so it evicts pods and deletes images."""

    KIND = "low"
    VARIANTS: ClassVar[dict[str, float]] = {"data": 1, "system": 1}

    @classmethod
    def can_strike(cls, variant: str, cluster: Cluster, node: Node) -> bool:
        # An agent has one disk.
        return variant != "system" or isinstance(node, Server)

    @property
    def ballast(self) -> Path:
        return (self.node.host.root if self.variant == "system" else self.node.data_disk) / "films"

    def begin(self) -> None:
        usage = shutil.disk_usage(self.ballast.parent)
        grow(self.ballast, usage.free - usage.total * 3 // 100)
        self.wait_for_condition("DiskPressure", holds=True)

    def cause(self) -> Cause:
        return Cause(self.node, ("DiskPressure",))

    def recover(self) -> None:
        self.ballast.unlink()
        self.node.run(f"sync / {self.node.data_directory}/..")
        self.node.has_synced_images = False


class Full(Low):
    """No block is left. While the data directory's disk is full, the host may `boot`, or containerd `crash`."""

    KIND = "full"
    VARIANTS: ClassVar = {"data": 1, "system": 1, "boot": 1, "crash": 1}
    # Longer than the kubelet's and svcnet's intervals, so that each of them meets the full disk.
    SECONDS = 15

    def begin(self) -> None:
        self.fill()
        if self.variant == "boot":
            self.node.reboot()
        elif self.variant == "crash":
            self.node.run("systemctl kill --kill-whom=main --signal=KILL svcnet-containerd")

        deadline = time.monotonic() + self.SECONDS
        while time.monotonic() < deadline:
            # Like a runaway log, it takes whatever is freed.
            self.fill()
            self.cluster.offer_secret()
            time.sleep(1)

    def fill(self) -> None:
        try:
            grow(self.ballast, shutil.disk_usage(self.ballast.parent).free + 1)
            while True:
                grow(self.ballast, 4096)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise

    def cause(self) -> Cause:
        self.fill()
        return Cause(self.node, ("DiskFull",))

    def recover(self) -> None:
        super().recover()
        if self.variant == "crash":
            # Until the kubelet has started a pod, the status of the others may be stale.
            self.cluster.check_service()
            wait_until("the kubelet knows each running container", self.has_only_known_containers, interval=2)

    def has_only_known_containers(self) -> bool:
        """A container that containerd has forgotten would still serve, and run beside its replacement."""
        running = set(self.node.run(f"{CTR} tasks list --quiet").split())
        sandboxes = self.node.run(f"""{CTR} containers list --quiet 'labels."io.cri-containerd.kind"==sandbox'""")
        known = {
            status["containerID"].removeprefix("containerd://")
            for pod in self.cluster.api.items("/api/v1/pods").values()
            for status in pod["status"].get("containerStatuses", [])
            if "running" in status["state"] and "containerID" in status
        }
        return running <= known | set(sandboxes.split())


def grow(path: Path, size_bytes: int) -> None:
    """The blocks are never written, so they take no space on the real disk."""
    with path.open("ab") as file:
        os.posix_fallocate(file.fileno(), file.tell(), size_bytes)


class Address(OfNode):
    """DHCP assigns another address for good: to the `live` host, after a `gap` without one, or at its next `boot`."""

    KIND = "address"
    VARIANTS: ClassVar[dict[str, float]] = {"live": 2, "gap": 1, "boot": 2}
    GAP_SECONDS = 15

    @classmethod
    def has_cause(cls, variant: str, cluster: Cluster) -> bool:
        return False

    def begin(self) -> None:
        port = self.node.host.port
        first = f"192.168.1.{port.number}"
        self.move(f"192.168.1.{port.number + 10}" if port.address == first else first)

    def move(self, address: str) -> None:
        host = self.node.host
        if self.variant == "boot":
            host.shut_down()
        else:
            host.port.remove_address()
        if self.variant == "gap":
            time.sleep(self.GAP_SECONDS)

        host.port = lan.Port(host.name, host.port.number, address)
        host.port.set_online(True)
        if host.is_on:
            host.port.add_address()
        else:
            self.node.power_on()
        host.run(f"echo nameserver {host.port.router} >/etc/resolv.conf && sync /etc/resolv.conf")


class Subnet(Address):
    """The only server moves to a subnet with another router and resolver, serves from there, and moves back."""

    KIND = "subnet"
    VARIANTS: ClassVar = {"live": 1, "boot": 1}

    @classmethod
    def can_strike(cls, variant: str, cluster: Cluster, node: Node) -> bool:
        return cluster.servers == [node]

    @classmethod
    def has_cause(cls, variant: str, cluster: Cluster) -> bool:
        return not cluster.agents

    def begin(self) -> None:
        self.home = self.node.host.address
        lan.add_other_subnet()
        self.move(f"{lan.OTHER_SUBNET}.{self.node.host.port.number}")
        self.cluster.check()
        self.cluster.check_service()

    def cause(self) -> Cause | None:
        """The pool cannot follow. An agent that has stayed behind still announces its addresses."""
        if self.cluster.website.has_node_beside_pool():
            return None
        return Cause(self.node, ("AddressOutsideNodeNetworks", "PoolOutsideNodeNetworks"))

    def recover(self) -> None:
        self.move(self.home)


class Stopped(OfNode):
    """An administrator stops the service, and starts it after the node has failed."""

    KIND = "stopped"
    VARIANTS: ClassVar[dict[str, float]] = {"kubelet": 1, "containerd": 1}

    def begin(self) -> None:
        self.node.run(f"systemctl stop svcnet-{self.variant}")
        self.wait_for_condition("Ready", holds=False)
        # A kubelet without its runtime keeps recording Events.
        if self.variant == "kubelet":
            rest.wait(self.cluster.api, self.cluster.nodes, rest.SHORT_SECONDS)

    def cause(self) -> Cause:
        return Cause(self.node, (f"{self.variant.capitalize()}Down",))

    def recover(self) -> None:
        self.node.run(f"systemctl start svcnet-{self.variant}")


class Hung(Stopped):
    KIND = "hung"
    VARIANTS: ClassVar = {"kubelet": 2, "containerd": 2}

    def begin(self) -> None:
        self.node.run(f"systemctl kill --kill-whom=main --signal=STOP svcnet-{self.variant}")

    def recover(self) -> None:
        """svcnet must restart it."""


class Edit(OfNode):
    """A settings file gets a bad line. Only the kubelet itself can tell that the `reserve` has no cgroup."""

    KIND = "edit"
    VARIANTS: ClassVar[dict[str, float]] = {"config": 2, "kubelet": 2, "reserve": 1, "registries": 2, "proxy": 1}
    # The file, the line and the finding.
    SLIPS: ClassVar = {
        "config": ("config.yaml", "tls-san: [unclosed", "ConfigInvalid"),
        "kubelet": ("kubelet.yaml", "evictionHard: {memory.available: 200MB}", "KubeletSettingsInvalid"),
        "reserve": (
            "kubelet.yaml",
            "{enforceNodeAllocatable: [pods, system-reserved], systemReservedCgroup: /none}",
            "KubeletSettingsInvalid",
        ),
        "registries": ("registries.yaml", "mirror: {docker.io: {endpoint: [localhost]}}", "RegistriesInvalid"),
        "proxy": ("proxy.env", "HTTPS_PROXY proxy.example.com", "ConfigInvalid"),
    }

    def begin(self) -> None:
        name, line, self.finding = self.SLIPS[self.variant]
        self.file = f"/etc/svcnet/{name}"
        self.node.run(f"umask 077 && echo '{line}' >>{self.file}")

    def cause(self) -> Cause:
        return Cause(self.node, (self.finding,))

    def keeps_serving(self) -> bool:
        return True

    def recover(self) -> None:
        if self.keeps_serving():
            self.cluster.check_service()
        self.node.run(f"sed -i '$d' {self.file} && sync {self.file} /etc/svcnet")


class EditAndBoot(Edit):
    """The host reboots before the edit is corrected."""

    KIND = "edit-boot"
    VARIANTS: ClassVar = {"config": 1, "kubelet": 1, "registries": 1}

    def begin(self) -> None:
        super().begin()
        self.node.reboot()

    def keeps_serving(self) -> bool:
        return self.variant != "config"


class Dead(OfNode):
    """The `resolver` drops the host's queries, or the `registry` is unreachable, while a pod needs its image."""

    KIND = "dead"
    VARIANTS: ClassVar = {"resolver": 2, "registry": 4}

    def begin(self) -> None:
        self.set_alive(False)
        self.visitor = self.cluster.website.send_visitor(self.node)
        wait_until("a pull fails", lambda: "ImagePull" in str(self.cluster.api.get(self.visitor)["status"]))

    def cause(self) -> Cause:
        return Cause(self.node, ("UpstreamDnsDown" if self.variant == "resolver" else "ImagePullFailed",))

    def recover(self) -> None:
        self.set_alive(True)
        self.cluster.website.wait_for_success(self.node, self.visitor)

    def set_alive(self, is_alive: bool) -> None:
        if self.variant == "resolver":
            self.node.host.port.set_resolving(is_alive)
        else:
            self.node.host.port.set_online(is_alive)


class Reboot(OfNode):
    KIND = "reboot"
    VARIANTS: ClassVar = {"host": 3, "site": 1}

    @classmethod
    def has_cause(cls, variant: str, cluster: Cluster) -> bool:
        return False

    @classmethod
    def can_strike(cls, variant: str, cluster: Cluster, node: Node) -> bool:
        return variant == "host" or (len(cluster.nodes) > 1 and isinstance(node, Server))

    def begin(self) -> None:
        nodes = self.cluster.nodes if self.variant == "site" else [self.node]
        for node in nodes:
            node.host.shut_down()
        for node in reversed(nodes):
            node.power_on()

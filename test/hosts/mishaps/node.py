"""A host that runs pods. By itself, it is an agent with a single disk."""

from pathlib import Path

import actions
from host import Host
from machine import command
from world import World


class Node:
    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        # The name of its Node object.
        self.node = name
        self.host: Host = world.fresh_host(name, is_online=True)
        self.has_synced_images = False

    @property
    def data_directory(self) -> str:
        return "/var/lib/svcnet"

    @property
    def data_disk(self) -> Path:
        """Where the sandbox has mounted the disk of the data directory."""
        return self.host.root

    def power_on(self) -> None:
        self.host.power_on()

    def reboot(self) -> None:
        self.host.shut_down()
        self.power_on()

    def run(self, script: str) -> str:
        return self.host.run(script)

    def install(self, script: str) -> None:
        actions.install(self.host, f"export SVCNET_READY_TIMEOUT=5m && {script}")
        self.has_synced_images = False

    def sync_images(self) -> None:
        """As `actions.sync_pulled_images`, and only once, so that it does not make up for a sync that svcnet omits."""
        if not self.has_synced_images:
            command("sync", "--file-system", str(self.data_disk))
            self.has_synced_images = True

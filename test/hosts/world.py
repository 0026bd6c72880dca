"""What a chapter works with: hosts, the files of a release, and steps that report their result."""

import contextlib
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from host import Host
from settings import Settings
from shared import REPOSITORY

# Where the administrator keeps files on a host. Recordings leave it out.
DOWNLOADS = "/root/downloads"
RELEASED = f"{DOWNLOADS}/released"


class World:
    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.svcnet = Path(settings.svcnet)
        self.chapter = ""
        self.hosts: dict[str, Host] = {}

    def fresh_host(self, name: str, is_online: bool = False) -> Host:
        if name in self.hosts:
            self.hosts[name].wipe()
        else:
            self.hosts[name] = Host.create(name)
        self.hosts[name].port.set_online(is_online)
        return self.hosts[name]

    def download(self, host: Host) -> None:
        """Puts install.sh and the binary under test in DOWNLOADS."""
        host.copy(REPOSITORY / "install.sh", f"{DOWNLOADS}/install.sh")
        host.copy(self.svcnet, f"{DOWNLOADS}/svcnet")

    def download_released(self, host: Host) -> None:
        """Puts the same files of the earlier release in RELEASED."""
        host.write(f"{RELEASED}/install.sh", self.settings.released_script)
        host.path(f"{RELEASED}/install.sh").chmod(0o755)
        host.copy(Path(self.settings.released_svcnet), f"{RELEASED}/svcnet")

    def running_hosts(self) -> list[Host]:
        return [host for host in self.hosts.values() if host.is_on]

    @contextlib.contextmanager
    def step(self, name: str) -> Iterator[None]:
        began = time.monotonic()
        result = "FAIL"
        try:
            yield
            result = "pass"
        finally:
            print(f"{result} {self.chapter:13} {time.monotonic() - began:4.0f} s  {name}", file=sys.stderr)

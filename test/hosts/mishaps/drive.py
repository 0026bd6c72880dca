"""A further disk of a host, with one of svcnet's directories and the user's own files."""

import os
import tempfile
from pathlib import Path

import downloads
import lan
import loop_disk
from host import Host
from machine import command


class UserFiles:
    """Files below a directory that must never change."""

    def __init__(self, root: Path, names: list[str]) -> None:
        self.root = root
        self.names = names
        self.expected: dict[Path, tuple[int, int, bytes]] = {}

    def create(self) -> None:
        for name in self.names:
            path = self.root / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"The user's own {name}\n")
            self.add(path)
        command("sync", "--file-system", str(self.root))

    def add(self, path: Path) -> None:
        self.expected[path] = describe(path)

    def check(self) -> None:
        for path, expected in self.expected.items():
            assert path.exists(), f"LOST: the user's file {path} is gone"
            assert describe(path) == expected, f"LOST: the user's file {path} has changed"


def describe(path: Path) -> tuple[int, int, bytes]:
    status = path.lstat()
    return status.st_mode, status.st_uid, path.read_bytes()


class Drive:
    """The sandbox always has it mounted, and so sees its real content whatever the host has at the mount point."""

    def __init__(self, host: Host, name: str, folder: str, user_files: list[str]) -> None:
        self.host = host
        self.name = name
        self.folder = folder
        self.mount_point = f"/srv/{name}"
        self.is_connected = True
        self.root = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=host.directory))
        self.user_files = UserFiles(self.root, ["holiday.jpg", *(str(Path(folder, file)) for file in user_files)])

        self.disk = loop_disk.Disk(empty_device(), self.root)
        self.disk.mount()
        self.user_files.create()

    @property
    def directory(self) -> str:
        """The directory that svcnet is given, as the host sees it."""
        return str(Path(self.mount_point, self.folder))

    @property
    def path(self) -> Path:
        """The same directory, as the sandbox sees it."""
        return self.root / self.folder

    def connect(self) -> None:
        """Mounts it on the running host."""
        device = self.disk.device
        number = device.stat().st_rdev
        self.host.run(
            f"mknod {device} b {os.major(number)} {os.minor(number)}\n"
            f"mount -o {loop_disk.MOUNT_OPTIONS} {device} {self.mount_point}\n"
            f"rm {device}"
        )
        self.is_connected = True

    def misplaced_files(self) -> list[str]:
        """The files on the system disk that the mount hides."""
        below = self.host.path(self.mount_point)
        return [os.path.join(folder, name) for folder, _, names in os.walk(below) for name in names]

    # The host must be off for the following.

    def clone(self) -> Path:
        self.disk.unmount()
        copy = self.disk.clone(downloads.CACHE)
        self.disk.mount()
        return copy

    def replace(self, device: Path) -> None:
        self.disk.unmount()
        loop_disk.detach(self.disk.device)
        self.disk = loop_disk.Disk(device, self.root)
        self.disk.mount()

    def erase(self) -> None:
        """Replaces it with a disk that has only the user's files."""
        self.user_files.check()
        self.replace(empty_device())
        self.user_files.create()

    def copy_to_new_disk(self) -> None:
        """Unlike a clone, the copy has other inode numbers, and another file system ID."""
        new = loop_disk.Disk(empty_device(), Path(tempfile.mkdtemp(dir=lan.STATE)))
        new.mount()
        command("cp", "--archive", f"{self.root}/.", str(new.mount_point))
        new.unmount()
        self.replace(new.device)


def empty_device() -> Path:
    device = loop_disk.attach(downloads.CACHE)
    with tempfile.TemporaryDirectory(dir=lan.STATE) as nothing:
        loop_disk.Disk(device, Path(nothing)).format(Path(nothing))
    return device

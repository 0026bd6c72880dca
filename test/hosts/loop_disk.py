"""A host's disk: ext4 on a loop device, which the kernel frees when the sandbox exits."""

import errno
import fcntl
import os
import struct
import tempfile
from dataclasses import dataclass
from pathlib import Path

from machine import command
from wait import until

SIZE_BYTES = 6 << 30
# From linux/loop.h.
LOOP_CTL_GET_FREE = 0x4C82
LOOP_CONFIGURE = 0x4C0A
LO_FLAGS_AUTOCLEAR = 4
# `struct loop_config`, with only the fields `fd` and `info.lo_flags`.
LOOP_CONFIG = struct.Struct("I56xI240x")
# From linux/ext4.h.
EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2
# Blocks that have reached the loop device survive a power cut here, so they need not reach the real disk.
MOUNT_OPTIONS = "nobarrier,noinit_itable"

# The descriptor that keeps each device attached.
_descriptors: dict[Path, int] = {}


def attach(folder: Path) -> Path:
    """A loop device with a nameless file in `folder`. Both exist until this process exits and nothing is mounted."""
    with tempfile.TemporaryFile(dir=folder) as file, open("/dev/loop-control", "rb") as control:
        file.truncate(SIZE_BYTES)
        while True:
            device = Path(f"/dev/loop{fcntl.ioctl(control, LOOP_CTL_GET_FREE)}")
            descriptor = os.open(device, os.O_RDWR)
            try:
                fcntl.ioctl(descriptor, LOOP_CONFIGURE, LOOP_CONFIG.pack(file.fileno(), LO_FLAGS_AUTOCLEAR))
                _descriptors[device] = descriptor
                return device
            except OSError as error:
                os.close(descriptor)
                # Another program was faster.
                if error.errno != errno.EBUSY:
                    raise


def detach(device: Path) -> None:
    os.close(_descriptors.pop(device))


@dataclass(frozen=True)
class Disk:
    device: Path
    mount_point: Path

    def format(self, tree: Path) -> None:
        # Without reserved blocks, the disk is full for root when `df` says so.
        options = ("-t", "ext4", "-m", "0", "-E", "lazy_journal_init=1")
        command("mke2fs", "-q", "-F", *options, "-d", str(tree), str(self.device))

    def clone(self, folder: Path) -> Path:
        """A new device with the content of this unmounted disk."""
        # e2image finds the used blocks only after the journal was replayed.
        self.mount()
        self.unmount()
        copy = attach(folder)
        command("e2image", "-ra", str(self.device), str(copy))
        return copy

    def mount(self) -> None:
        command("mount", "-o", MOUNT_OPTIONS, str(self.device), str(self.mount_point))

    def unmount(self) -> None:
        command("umount", str(self.mount_point))
        until(f"{self.device} is not in use", self._is_unused)

    def lose_unsynced_writes(self) -> None:
        """Stops the file system without writing its journal or dirty pages, as xfstests does for a power failure."""
        descriptor = os.open(self.mount_point, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
        finally:
            os.close(descriptor)

    def _is_unused(self) -> bool:
        os.close(os.open(self.device, os.O_RDONLY | os.O_EXCL))
        return True

"""What differs between the machines for amd64 and arm64."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Kernel:
    package: str
    page_kib: int
    cpu: str
    """The processor that qemu emulates for it."""


@dataclass(frozen=True)
class Architecture:
    name: str
    machine: str
    """The output of `uname -m`."""
    elf: int
    """The value of e_machine in its programs."""
    suite: str
    """The Debian release of the machine, whatever the host runs."""
    kernels: tuple[Kernel, ...]
    loader: str
    kubectl_package: str
    board: tuple[str, ...]
    """Options of qemu."""
    console: str
    report_line: str
    """The second serial line, on which the machine reports results."""
    report_device: str


AMD64 = Architecture(
    name="amd64",
    machine="x86_64",
    elf=62,
    # It has Linux 6.1, the oldest that svcnet supports.
    suite="bookworm",
    kernels=(Kernel("linux-image-cloud-amd64", 4, "max,la57=off"),),
    loader="lib64/ld-linux-x86-64.so.2",
    kubectl_package="kubernetes-client",
    board=("-machine", "pc"),
    console="ttyS0",
    report_line="ttyS1",
    report_device="isa-serial",
)
ARM64 = Architecture(
    name="arm64",
    machine="aarch64",
    elf=183,
    suite="trixie",
    # The processors of a Raspberry Pi 4 and 5.
    kernels=(Kernel("linux-image-cloud-arm64", 4, "cortex-a72"), Kernel("linux-image-arm64-16k", 16, "cortex-a76")),
    loader="lib/ld-linux-aarch64.so.1",
    kubectl_package="kubectl",
    # The clock counts instructions, so that an unoptimized build meets no timeouts on a busy host.
    board=("-machine", "virt", "-icount", "shift=0,sleep=off"),
    console="ttyAMA0",
    report_line="ttyS0",
    report_device="pci-serial",
)
ARCHITECTURES = {architecture.name: architecture for architecture in (AMD64, ARM64)}

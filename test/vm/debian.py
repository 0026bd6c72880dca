"""The disk of a Debian system with systemd: packages unpacked below the cache, written as an ext4 image for each run."""

import dataclasses
import hashlib
import os
import shutil
from pathlib import Path

import initramfs
import machine
import neighbours
import packages

# A bootable system, and the programs that install.sh and the test call. `usr-is-merged` and `mawk` replace alternatives that
# depend on perl.
BASE = {
    *("base-files", "base-passwd", "coreutils", "curl", "dash", "diffutils", "findutils", "grep", "hostname", "iproute2"),
    *("kmod", "mawk", "mount", "procps", "sed", "systemd", "systemd-sysv", "udev", "util-linux"),
}
PACKAGES = {*BASE, "usr-is-merged", *neighbours.PACKAGES}
# Needed to find the root file system; udev loads the rest, as on any host.
ROOT_MODULES = ("kernel/drivers/virtio/virtio_pci.ko", "kernel/drivers/block/virtio_blk.ko", "kernel/fs/ext4/ext4.ko")
# Not needed here; each takes seconds in an emulated boot.
MASKED = (
    *("getty.target", "systemd-logind.service", "systemd-update-utmp.service", "systemd-update-utmp-runlevel.service"),
    *("systemd-binfmt.service", "systemd-pstore.service", "systemd-hwdb-update.service", "e2scrub_reap.service"),
)
DISK_BYTES = 4 << 30

# Like Debian's `allow-hotplug eth0`: no unit waits for the address, so network-online.target is reached without one.
NETWORK = """\
[Match]
Type=ether
Kind=!*

[Network]
DHCP=ipv4
IPv6AcceptRA=no
LinkLocalAddressing=no
"""


def system(cache: Path, root: packages.Root) -> Path:
    """The directory tree of the system; created at the first call and when its contents change."""
    sources = [Path(file).read_text() for file in (__file__, neighbours.__file__)]
    recipe = [*sorted(PACKAGES), *MASKED, NETWORK, root.kernel_version, *sources]
    tree = cache / f"debian-{hashlib.sha256(repr(recipe).encode()).hexdigest()[:12]}"
    if not tree.exists():
        print("fetching the packages of a Debian system with systemd (once; about 130 MB)", flush=True)
        for old in cache.glob("debian-*"):
            shutil.rmtree(old)
        scratch = cache / "debian-new"
        packages.unpack(packages.download(cache, PACKAGES), scratch)
        configure(scratch)
        neighbours.configure(scratch)
        shutil.copytree(root.modules, scratch / "lib/modules" / root.kernel_version, copy_function=os.link)
        scratch.rename(tree)
    return tree


def trixie(cache: Path, native: packages.Root) -> packages.Root:
    """Debian 13 with its own kernel and AppArmor, and in `runtime/` beside it, its containerd and runc."""
    architecture = dataclasses.replace(packages.AMD64, suite="trixie")
    kernel = architecture.kernels[0]
    folder = cache / f"trixie-{hashlib.sha256(Path(__file__).read_bytes()).hexdigest()[:12]}"
    if not folder.exists():
        print("fetching the packages of Debian 13 (once)", flush=True)
        for old in cache.glob("trixie-*"):
            shutil.rmtree(old)
        scratch = cache / "trixie-new"
        tree = scratch / "system"
        wanted = {*BASE, "apparmor", "bash", "libc-bin", packages.BUSYBOX}
        packages.unpack(packages.download(scratch, wanted, architecture=architecture, kernels=[kernel.package]), tree)
        packages.unpack(packages.download(scratch, {"containerd"}, architecture=architecture), scratch / "runtime")
        packages.index_modules(packages.Root(tree, architecture, kernel, native))
        configure(tree)
        (tree / "usr/bin/awk").symlink_to("mawk")
        enable(tree, "/lib/systemd/system/apparmor.service")
        scratch.rename(folder)
    return packages.Root(folder / "system", architecture, kernel, native)


def configure(tree: Path) -> None:
    """Does the work of the packages' scripts and of an administrator."""
    for name in ("passwd", "group"):
        shutil.copy(tree / f"usr/share/base-passwd/{name}.master", tree / "etc" / name)
    shutil.rmtree(tree / "var/run", ignore_errors=True)
    (tree / "var/run").symlink_to("/run")
    write(tree / "etc/hostname", "box\n")
    write(tree / "etc/hosts", "127.0.0.1 localhost box\n")
    write(tree / "etc/resolv.conf", "nameserver 192.0.2.1\n")
    write(tree / "etc/machine-id", hashlib.md5(b"svcnet test/vm/systemd").hexdigest() + "\n")
    write(tree / "etc/systemd/network/eth.network", NETWORK)
    units = tree / "etc/systemd/system"
    for unit in MASKED:
        (units / unit).unlink(missing_ok=True)
        (units / unit).symlink_to("/dev/null")
    enable(tree, "/lib/systemd/system/systemd-networkd.service")


def enable(tree: Path, unit: str) -> None:
    wants = tree / "etc/systemd/system/multi-user.target.wants"
    wants.mkdir(parents=True, exist_ok=True)
    (wants / Path(unit).name).symlink_to(unit)


def write(path: Path, text: str, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def disk(image: Path, tree: Path, files: dict[str, Path], units: list[Path]) -> None:
    """An image with the system, further files (place to source), and further units, enabled."""
    staged = image.with_suffix(".tree")
    # Hard links instead of copies: the code below only adds new files.
    shutil.copytree(tree, staged, symlinks=True, copy_function=os.link)
    for place, source in files.items():
        (staged / place).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, staged / place)
    for unit in units:
        shutil.copy(unit, staged / "etc/systemd/system")
        enable(staged, f"/etc/systemd/system/{unit.name}")
    with image.open("wb") as file:
        file.truncate(DISK_BYTES)
    make = ["mke2fs", "-q", "-F", "-t", "ext4", "-d", str(staged), str(image)]
    # Without root, the files belong to root in a user namespace, and so in the image.
    packages.run(make if os.geteuid() == 0 else ["unshare", "-r", *make])
    shutil.rmtree(staged)


def qemu(image: Path, root: packages.Root, accel: str, memory: int, kernel_options: str) -> list[str]:
    """The command that boots a disk image, without a network. `memory` is in MB."""
    initrd = image.with_suffix(".initramfs")
    first_stage(initrd, root)
    common = "console=ttyS0 panic=-1 loglevel=4 random.trust_cpu=on net.ifnames=0 systemd.show_status=false"
    return [
        *root.qemu(),
        *("-machine", "pc", "-accel", accel, "-cpu", "host" if accel == "kvm" else "max,la57=off"),
        *("-m", str(memory), "-nodefaults", "-display", "none"),
        *("-kernel", str(root.kernel), "-initrd", str(initrd)),
        *("-append", f"{common} {machine.BUSY_HOST} {kernel_options}"),
        *("-drive", f"file={image},format=raw,if=virtio"),
    ]


def first_stage(out: Path, root: packages.Root) -> None:
    """The initramfs: loads the modules for the disk, mounts it, and continues there."""
    archive = initramfs.Archive()
    for name in ("dev", "proc", "sys", "new"):
        archive.directory(name)
    archive.copy("bin/busybox", root.path / "bin/busybox")
    script = ["#!/bin/busybox sh", "busybox mount -t devtmpfs dev /dev"]
    for module in load_order(root):
        archive.copy(f"modules/{Path(module).name}", root.modules / module)
        script.append(f"busybox insmod /modules/{Path(module).name}")
    script += [
        "while ! busybox mount -t ext4 /dev/vda /new; do busybox sleep 0.1; done",
        "busybox mount --move /dev /new/dev",
        "exec busybox switch_root /new /sbin/init",
    ]
    archive.file("init", "\n".join([*script, ""]).encode(), 0o755)
    with out.open("wb") as file:
        archive.write(file)


def load_order(root: packages.Root) -> list[str]:
    """The modules for the root file system, each after its dependencies."""
    lines = (root.modules / "modules.dep").read_text().splitlines()
    needs = {module: needed.split() for module, _, needed in (line.partition(":") for line in lines)}
    order: list[str] = []
    for module in ROOT_MODULES:
        # modules.dep lists the closest dependency first, and omits modules that are built into the kernel.
        order += [name for name in reversed([module, *needs[module]]) if name not in order] if module in needs else []
    return order

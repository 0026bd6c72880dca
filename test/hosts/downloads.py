"""What the suite downloads once: a minimal Debian system, Debian's packages, and Kubernetes' programs."""

import fcntl
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import runtime_bundle
from machine import command
from programs import Missing
from shared import REPOSITORY
from vm import packages

CACHE = Path(os.environ.get("SVCNET_HOSTS_CACHE", REPOSITORY / "target/hosts")).resolve()
RUN_SECONDS_MAX = 2 * 3600
DEBIAN_RELEASE = "bookworm"
DEBIAN_PACKAGES = ("systemd", "systemd-sysv", "curl")
OPENRC_PACKAGES = "openrc sysvinit-core"
# The programs that the suite runs on this machine, with their Debian packages.
TOOLS = {
    "busybox": "busybox-static",
    "curl": "curl",
    "debootstrap": "debootstrap",
    "dnsmasq": "dnsmasq-base",
    "ip": "iproute2",
    "mke2fs": "e2fsprogs",
    "nft": "nftables",
    "openssl": "openssl",
    "strip": "binutils",
    "zstd": "zstd",
}
GUIDE_TOOLS = {
    "avahi-daemon": "avahi-daemon libnss-mdns",
    "bird": "bird2",
    "dbus-daemon": "dbus",
    "knotd": "knot",
    "pebble": "pebble",
}
# These write to the disk at times of their own, or need devices that a host does not have.
MASKED_UNITS = (
    "apt-daily.timer",
    "apt-daily-upgrade.timer",
    "dpkg-db-backup.timer",
    "e2scrub_all.timer",
    "e2scrub_reap.service",
    "fstrim.timer",
    "getty.target",
    "systemd-tmpfiles-clean.timer",
)


def require(tools: dict[str, str]) -> None:
    lacking = sorted(package for program, package in tools.items() if not shutil.which(program))
    if lacking:
        raise Missing(f"install these packages first: apt install {' '.join(lacking)}")


def cached(name: str, create: Callable[[Path], object]) -> Path:
    """A folder of the cache, which `create` fills at the first call. Concurrent runs wait for each other."""
    folder = CACHE / name
    if folder.exists():
        return folder

    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            print(f"preparing {os.path.relpath(folder)}", file=sys.stderr)
            scratch = CACHE / f"{name}.new"
            shutil.rmtree(scratch, ignore_errors=True)
            scratch.mkdir()
            try:
                create(scratch)
            except (packages.Missing, RuntimeError, subprocess.CalledProcessError) as error:
                raise Missing(f"cannot prepare {folder}: {error}") from error
            scratch.rename(folder)
    return folder


def forget(pattern: str) -> None:
    """Removes the folders of the cache that have not been touched for longer than any run takes."""
    for folder in CACHE.glob(pattern):
        if folder.is_dir() and time.time() - folder.stat().st_mtime > RUN_SECONDS_MAX:
            shutil.rmtree(folder, ignore_errors=True)


def debian() -> Path:
    """The root file system of a host."""

    def create(root: Path) -> None:
        # debootstrap mounts /proc, which must not outlast it.
        private = ("unshare", "--mount", "--pid", "--fork", "--kill-child")
        include = f"--include={','.join(DEBIAN_PACKAGES)}"
        command(*private, "debootstrap", "--variant=minbase", include, DEBIAN_RELEASE, str(root))

        for file in (root / "var/cache/apt/archives").glob("*.deb"):
            file.unlink()
        for folder in ("usr/share/doc", "usr/share/locale", "usr/share/man", "var/lib/apt/lists"):
            shutil.rmtree(root / folder)
            (root / folder).mkdir()
        for unit in MASKED_UNITS:
            (root / "etc/systemd/system" / unit).symlink_to("/dev/null")

    return cached(f"debian-{DEBIAN_RELEASE}", create)


def package_files(name: str) -> list[Path]:
    """Debian packages, separated by spaces, and those of their dependencies that a host lacks."""
    installed = (debian() / "var/lib/dpkg/status").read_text()
    names = name.split()
    folder = cached(f"package-{'-'.join(names)}", lambda scratch: packages.download(scratch, set(names), installed))
    return sorted(folder.glob("debs/*.deb"))


def unpacked(name: str) -> Path:
    """The files of a Debian package and its dependencies."""

    def create(tree: Path) -> None:
        for file in package_files(name):
            command("dpkg-deb", "--extract", str(file), str(tree))

    return cached(f"unpacked-{name}", create)


def node_programs() -> dict[str, Path]:
    return runtime_bundle.find(unpacked("containerd"))


def etcd_program() -> Path:
    given = os.environ.get("SVCNET_HOSTS_PROGRAMS")
    if given and Path(given, "etcd").is_file():
        return Path(given, "etcd").resolve()
    return unpacked("etcd-server") / "usr/bin/etcd"


def registry_program() -> Path:
    return unpacked("docker-registry") / "usr/bin/docker-registry"

"""The machine's programs and kernel, from Debian packages that are unpacked in the cache and never installed."""

import hashlib
import lzma
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

# Programs that a check can name in its header, with their package and file.
PROGRAMS = {
    "conntrack": ("conntrack", "usr/sbin/conntrack"),
    "curl": ("curl", "usr/bin/curl"),
    "ip": ("iproute2", "bin/ip"),
    "ipvsadm": ("ipvsadm", "sbin/ipvsadm"),
    "kubectl": ("kubernetes-client", "usr/bin/kubectl"),
    "nft": ("nftables", "usr/sbin/nft"),
    "ping": ("iputils-ping", "bin/ping"),
    "socat": ("socat", "usr/bin/socat"),
    "ss": ("iproute2", "bin/ss"),
    "tc": ("iproute2", "sbin/tc"),
    "tcpdump": ("tcpdump", "usr/bin/tcpdump"),
    "wg": ("wireguard-tools", "usr/bin/wg"),
}
# In every machine: a shell that respects the PATH (busybox's prefers its applets), and module loading.
ALWAYS = {"dash": ("dash", "bin/dash"), "kmod": ("kmod", "bin/kmod"), "ip": PROGRAMS["ip"]}
QEMU = {"qemu-system-x86", "qemu-system-arm"}
# The clock counts instructions, so that an unoptimized build meets no timeouts on a busy host.
COUNT_INSTRUCTIONS = ("-icount", "shift=0,sleep=off")
BUSYBOX = "busybox-static"
MERGED = ("bin", "lib", "lib64", "sbin")
MIRROR = "http://deb.debian.org/debian"
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
DOWNLOADED_KUBECTL = Path(__file__).resolve().parents[2] / "target/tools/kubectl/bin/kubectl"
# The kernel for 16 KiB pages has drivers for all hardware.
UNUSED_MODULES = ("sound", "drivers/gpu", "drivers/iio", "drivers/media", "drivers/net/ethernet", "drivers/net/wireless")


@dataclass(frozen=True)
class Kernel:
    package: str
    page_kib: int
    cpu: str
    """The processor that qemu emulates for it."""
    absent_modules: tuple[str, ...] = ()
    """Patterns for the modules that the machine does not get."""
    arguments: str = ""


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
    board=("-machine", "virt", *COUNT_INSTRUCTIONS),
    console="ttyAMA0",
    report_line="ttyS0",
    report_device="pci-serial",
)
ARCHITECTURES = {architecture.name: architecture for architecture in (AMD64, ARM64)}


class Missing(Exception):
    """Something that the user must provide."""


class Root:
    """A directory tree of unpacked packages, with one of its kernels. Only programs for amd64 are run on the host."""

    def __init__(self, path: Path, architecture: Architecture, flavor: Kernel, native: "Root | None") -> None:
        self.path, self.architecture, self.flavor = path, architecture, flavor
        self.native: Root = native or self
        (self.kernel,) = path.glob(f"boot/vmlinuz-*-{flavor.package.removeprefix('linux-image-')}")
        self.kernel_version = self.kernel.name.removeprefix("vmlinuz-")
        self.modules = path / "lib/modules" / self.kernel_version
        self.library_directory = path / f"lib/{architecture.machine}-linux-gnu"
        # The loader's usual path can be an absolute link, which would point to the host's loader.
        self.loader = self.library_directory / Path(architecture.loader).name

    def program(self, name):
        _, file = PROGRAMS.get(name) or ALWAYS[name]
        return self.path / file

    def loaded(self, program):
        """The command that runs a program of the tree with its libraries."""
        return [str(self.loader), "--library-path", str(self.library_directory), str(program)]

    def libraries(self, program: Path) -> list[Path]:
        """The shared libraries that a program or library needs directly."""
        names = re.findall(r"\(NEEDED\).*\[(.+)\]", run(["readelf", "--dynamic", str(program)]))
        return [self.library_directory / name for name in names]

    def qemu(self):
        """The command that starts qemu; prefers the one installed on this host."""
        name = f"qemu-system-{self.architecture.machine}"
        if own := shutil.which(name):
            return [own]
        native = self.native
        data = [option for part in ("qemu", "seabios") for option in ("-L", str(native.path / "usr/share" / part))]
        modules = native.library_directory / "qemu"
        return ["env", f"QEMU_MODULE_DIR={modules}", *native.loaded(native.path / "usr/bin" / name), *data]


def fetch(cache, say):
    """Returns the tree for amd64."""
    (root,) = fetch_roots(cache, say, AMD64)
    return root


def fetch_roots(cache: Path, say: Callable[[str], None], architecture: Architecture) -> list[Root]:
    """Returns the tree once for each kernel; downloads the packages at the first call and when the list changes."""
    check_host()
    native = None if architecture is AMD64 else fetch(cache, say)
    wanted = {BUSYBOX} | {package for name, (package, _) in (PROGRAMS | ALWAYS).items() if name != "kubectl"}
    wanted.add(architecture.kubectl_package)
    if architecture is AMD64:
        wanted |= QEMU
    kernels = [kernel.package for kernel in architecture.kernels]

    key = hashlib.sha256(" ".join([architecture.suite, *kernels, *sorted(wanted)]).encode()).hexdigest()[:12]
    prefix = f"packages-{architecture.name}"
    tree = cache / f"{prefix}-{key}"
    if not tree.exists():
        say(f"fetching Debian's kernel and programs for {architecture.name} (once)")
        for old in cache.glob(f"{prefix}-*"):
            shutil.rmtree(old)
        scratch = cache / f"{prefix}-new"
        unpack(download(cache, wanted, architecture=architecture, kernels=kernels), scratch)
        for kernel in architecture.kernels:
            index_modules(Root(scratch, architecture, kernel, native))
        scratch.rename(tree)
    return [Root(tree, architecture, kernel, native) for kernel in architecture.kernels]


def check_host() -> None:
    if os.uname().machine != AMD64.machine:
        raise Missing(f"the machines need an amd64 host, and this one is {os.uname().machine}")
    programs = {"apt-get": "apt", "dpkg-deb": "dpkg", "readelf": "binutils"}
    missing = [package for program, package in programs.items() if not shutil.which(program)]
    if not KEYRING.exists():
        missing.append("debian-archive-keyring")
    if missing:
        raise Missing(f"the machine is made of Debian's packages: install {' '.join(missing)}")


def mirror() -> str:
    """The Debian mirror that this host uses, or else Debian's own."""
    known = run(["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]).split()
    return known[0] if known else MIRROR


def download(
    cache: Path, wanted: set[str], installed: str = "", architecture: Architecture = AMD64, kernels: Sequence[str] = ()
) -> list[Path]:
    """The package files of `wanted` with their dependencies; of `kernels` without, because they depend on an init system.

    `installed` is dpkg's status file of the system that they are for.
    """
    files = cache.resolve() / "debs"
    shutil.rmtree(files, ignore_errors=True)
    for directory in ("partial", "lists/partial", "empty"):
        (files / directory).mkdir(parents=True)
    (files / "status").write_text(installed)
    (files / "sources.list").write_text(f"deb [signed-by={KEYRING}] {mirror()} {architecture.suite} main\n")
    # With a state of its own, apt needs no root, and ignores the host's release and installed packages.
    settings = {
        "Dir::State": files,
        "Dir::State::status": files / "status",
        "Dir::Cache": files,
        "Dir::Cache::archives": files,
        "Dir::Cache::pkgcache": "pkgcache.bin",
        "Dir::Etc::sourcelist": files / "sources.list",
        "Dir::Etc::sourceparts": files / "empty",
        "APT::Architecture": architecture.name,
        "APT::Architectures": architecture.name,
        "APT::Default-Release": architecture.suite,
        "APT::Sandbox::User": "",
        "Acquire::Languages": "none",
        "Debug::NoLocking": "1",
    }
    options = [word for name, value in settings.items() for word in ("-o", f"{name}={value}")]
    apt = ["apt-get", "-q", "-y", *options]

    run([*apt, "--error-on=any", "update"])
    run([*apt, "--no-install-recommends", "--download-only", "install", *sorted(wanted)])
    if kernels:
        depends = run(["apt-cache", *options, "depends", "--important", *kernels])
        run([*apt, "download", *re.findall(r": (linux-\S+)", depends)], cwd=files)
    shutil.rmtree(files / "lists")
    for index in files.glob("*.bin"):
        index.unlink()
    return sorted(files.glob("*.deb"))


def unpack(files: list[Path], tree: Path) -> None:
    """Creates a tree with a merged /usr, and deletes the downloads."""
    shutil.rmtree(tree, ignore_errors=True)
    for name in MERGED:
        (tree / "usr" / name).mkdir(parents=True)
        (tree / name).symlink_to(f"usr/{name}")
    excluded = [f"--exclude=*/kernel/{directory}" for directory in UNUSED_MODULES]
    for file in files:
        # `dpkg-deb -x` would replace the links by directories.
        with subprocess.Popen(["dpkg-deb", "--fsys-tarfile", str(file)], stdout=subprocess.PIPE) as archive:
            run(["tar", "-x", "--keep-directory-symlink", *excluded, "-C", str(tree)], stdin=archive.stdout)
    shutil.rmtree(files[0].parent)


def index_modules(root):
    """Creates modules.dep and related files, which are normally created at installation."""
    # An emulated machine would be slow to decompress them.
    for module in list(root.modules.rglob("*.ko.xz")):
        module.with_suffix("").write_bytes(lzma.decompress(module.read_bytes()))
        module.unlink()
    # kmod acts according to the name it is called by.
    depmod = root.native.loaded(root.native.program("kmod"))
    run([*depmod[:1], "--argv0", "depmod", *depmod[1:], "-b", str(root.path), root.kernel_version])


def kubectl():
    """A static kubectl of this host: that of test/run or on the PATH, or the newest version if that is a wrapper."""
    found = shutil.which(DOWNLOADED_KUBECTL) or shutil.which("kubectl")
    if not found:
        return None
    found = Path(found).resolve()
    versions = sorted(found.parent.glob("kubectl.1.*"), key=lambda path: int(path.name.rpartition(".")[2]))
    newest = versions[-1] if versions else found
    # A program without an interpreter needs no libraries.
    with newest.open("rb") as file:
        static = file.read(4) == b"\x7fELF" and b"ld-linux" not in file.read(4096)
    return newest if static else None


def run(command, **options):
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    if done.returncode != 0:
        raise Missing(f"{' '.join(command)} failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
    return done.stdout

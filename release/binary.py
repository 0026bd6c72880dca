"""The static binary that images and packages contain."""

import json
import os
import re
import shutil
import struct
import subprocess
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent
# The cargo profile of published files.
PUBLISHED = "dist"
PROFILES = (PUBLISHED, "release", "lab")

# From elf.h.
ET_DYN = 3
PT_DYNAMIC, PT_INTERP, PT_GNU_STACK, PT_GNU_RELRO = 2, 3, 0x6474E551, 0x6474E552
PF_X = 1
DT_NEEDED, DT_FLAGS = 1, 30
DF_BIND_NOW = 8


@dataclass(frozen=True)
class Architecture:
    """One that svcnet is built for, by its name in images and Debian packages."""

    name: str
    # By its name in RPM packages and in the kernel.
    machine: str
    # ELF's number of the machine (e_machine).
    elf: int
    # What a build on another architecture needs: the linker, and Debian's packages with it.
    linker: str
    packages: str

    @property
    def target(self) -> str:
        return f"{self.machine}-unknown-linux-gnu"


ARCHITECTURES = {
    "amd64": Architecture("amd64", "x86_64", 62, "x86_64-linux-gnu-gcc", "gcc-x86-64-linux-gnu libc6-dev-amd64-cross"),
    "arm64": Architecture(
        "arm64", "aarch64", 183, "aarch64-linux-gnu-gcc", "gcc-aarch64-linux-gnu libc6-dev-arm64-cross"
    ),
}


class Failure(Exception):
    """Something that the user can mend."""


def this_machine() -> str:
    names = (a.name for a in ARCHITECTURES.values() if a.machine == os.uname().machine)
    return next(names, "amd64")


def output(*command: str) -> str:
    try:
        done = subprocess.run(command, cwd=REPOSITORY, check=True, capture_output=True, text=True)
    except subprocess.CalledProcessError as error:
        raise Failure(f"`{' '.join(command)}` failed: {error.stderr.strip()}") from error
    return done.stdout.strip()


def version() -> str:
    metadata = json.loads(output("cargo", "metadata", "--no-deps", "--format-version=1", "--offline"))
    return next(str(package["version"]) for package in metadata["packages"] if package["name"] == "svcnet")


def created() -> int:
    """The time in everything that is built: that of the commit, so that the same commit gives the same bytes."""
    return int(os.environ.get("SOURCE_DATE_EPOCH") or output("git", "log", "-1", "--format=%ct"))


def find(architecture: Architecture, is_core: bool = False, profile: str = PUBLISHED) -> bytes:
    """The content of the given program, or else of a new build."""
    return check(given(is_core) or build(architecture, is_core, profile), architecture)


def given(is_core: bool = False) -> Path | None:
    variable = "SVCNET_CORE_BIN" if is_core else "SVCNET_BIN"
    path = os.environ.get(variable)
    if path and not Path(path).is_file():
        raise Failure(f"{variable}: there is no file {path}")
    return Path(path) if path else None


def require(programs: dict[str, str], built_for: Architecture | None) -> None:
    """Reports everything that is missing at once. `programs` maps names to Debian's packages."""
    missing = [f"{name}: apt install {package}" for name, package in programs.items() if not shutil.which(name)]
    if not shutil.which("cargo"):
        missing.append(f"cargo: install Rust {oldest_rust()} or later, see https://rustup.rs")
    elif version_key(found := output("rustc", "--version")) < version_key(oldest_rust()):
        missing.append(f"Rust {oldest_rust()} or later, instead of {found}: see https://rustup.rs")
    elif built_for:
        missing += missing_compilers(built_for)
    if missing:
        raise Failure("\n  ".join(["install these first:", *missing]))


def oldest_rust() -> str:
    return re.findall(r'^rust-version = "(.*)"', (REPOSITORY / "Cargo.toml").read_text(), re.MULTILINE)[0]


def version_key(text: str) -> list[int]:
    """The major and minor version in a text such as "rustc 1.100.1"."""
    return [int(number) for number in re.findall(r"\d+", text)[:2]]


def missing_compilers(architecture: Architecture) -> list[str]:
    missing = [] if shutil.which("cc") else ["cc: apt install gcc libc6-dev"]
    if architecture.name == this_machine():
        return missing

    # gcc prints the bare name of a file that it cannot find.
    if not shutil.which(architecture.linker) or output(architecture.linker, "-print-file-name=libc.a") == "libc.a":
        missing.append(f"{architecture.linker} with its C library: apt install {architecture.packages}")
    if not Path(output("rustc", "--print", "target-libdir", "--target", architecture.target)).is_dir():
        missing.append(f"Rust's library for {architecture.name}: rustup target add {architecture.target}")
    return missing


def build(architecture: Architecture, is_core: bool = False, profile: str = PUBLISHED) -> Path:
    require({}, architecture)
    # Cargo hashes the wrapper's absolute path into symbols, so the bytes would depend on the checkout's location.
    environment = {**os.environ, "RUSTC_WORKSPACE_WRAPPER": ""}
    name = architecture.target.replace("-", "_")
    if architecture.name != this_machine():
        environment[f"CARGO_TARGET_{name.upper()}_LINKER"] = architecture.linker
        environment[f"CC_{name}"] = architecture.linker
    command = ["cargo", "build", "--profile", profile, "--locked", "--package", "svcnet", "--target", architecture.target]
    target = REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target")
    if is_core:
        # A folder of its own: otherwise install.sh and the tests would find it in the place of the full build.
        target /= "core"
        command += ["--no-default-features", "--target-dir", str(target)]
    if subprocess.run(command, cwd=REPOSITORY, env=environment, check=False).returncode:
        raise Failure("the build failed")
    return target / architecture.target / profile / "svcnet"


def check(binary: Path, architecture: Architecture) -> bytes:
    """The binary's bytes, if it is a hardened static PIE for that architecture."""
    content = binary.read_bytes()
    if content[:4] != b"\x7fELF":
        raise Failure(f"{binary} is not a program for Linux (SVCNET_BIN)")
    if int.from_bytes(content[18:20], "little") != architecture.elf:
        raise Failure(f"{binary} is not built for {architecture.name} (--arch)")
    try:
        found = defects(content)
    except struct.error as error:
        raise Failure(f"{binary} is truncated") from error
    if found:
        raise Failure(f"{binary} {' and '.join(found)}: build it in this repository, without RUSTFLAGS")
    return content


def defects(content: bytes) -> list[str]:
    """How a 64-bit ELF file differs from a hardened static PIE."""
    file_type, table, entry_size, count = struct.unpack_from("<16xH14xQ14xHH", content)
    permissions: dict[int, int] = {}
    dynamic: dict[int, int] = {}
    for index in range(count):
        kind, flags, offset, size = struct.unpack_from("<IIQ16xQ", content, table + index * entry_size)
        permissions[kind] = flags
        if kind == PT_DYNAMIC:
            dynamic.update(struct.unpack_from("<QQ", content, at) for at in range(offset, offset + size, 16))

    checks = {
        "needs shared libraries": PT_INTERP in permissions or DT_NEEDED in dynamic,
        "is not position-independent": file_type != ET_DYN,
        "lacks full RELRO": PT_GNU_RELRO not in permissions or (dynamic and not dynamic.get(DT_FLAGS, 0) & DF_BIND_NOW),
        # Without this header, glibc makes the stacks of threads executable on x86.
        "has an executable stack": permissions.get(PT_GNU_STACK, PF_X) & PF_X,
    }
    return [defect for defect, is_present in checks.items() if is_present]

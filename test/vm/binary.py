"""The svcnet binary that the machines run."""

import os
import subprocess
from pathlib import Path

from packages import AMD64, Architecture, Missing

REPOSITORY = Path(__file__).resolve().parent.parent.parent


def find(architecture: Architecture = AMD64) -> Path:
    """SVCNET_BIN, or else the newest build for amd64, or a cross-build."""
    given = os.environ.get("SVCNET_BIN")
    if not given:
        return newest() if architecture is AMD64 else cross_build(architecture)
    if not Path(given).is_file():
        raise Missing(f"SVCNET_BIN: there is no file {given}")
    with open(given, "rb") as file:
        header = file.read(20)
    if header[:4] != b"\x7fELF" or int.from_bytes(header[18:], "little") != architecture.elf:
        raise Missing(f"SVCNET_BIN: {given} is not a program for {architecture.name}: name another one, or unset the variable")
    return Path(given)


def cross_build(architecture: Architecture) -> Path:
    output = REPOSITORY / "target/vm/cross-build"
    options = ["--arch", architecture.name, "--profile", "lab", "--output", str(output)]
    if subprocess.call([str(REPOSITORY / "release/build"), "binary", *options]):
        raise Missing(f"cannot build svcnet for {architecture.name}: see above, or name a static binary in SVCNET_BIN")
    return output / f"svcnet-{architecture.name}"


def newest() -> Path:
    # A release build is several times faster in an emulated machine, but may be outdated.
    built = [REPOSITORY / f"target/x86_64-unknown-linux-gnu/{profile}/svcnet" for profile in ("debug", "release", "dist")]
    found = [path for path in built if path.is_file()]
    if not found:
        raise Missing(f"there is no {shown(built[0])}: run `cargo build --workspace`, or name a static binary in SVCNET_BIN")
    return max(found, key=lambda path: path.stat().st_mtime)


def shown(path: Path) -> str:
    return os.path.relpath(path)

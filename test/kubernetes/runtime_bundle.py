"""The programs that stand in for the upstream releases of a node's runtime, and bundles of them for the installer."""

import hashlib
import io
import json
import os
import subprocess
import tarfile
from pathlib import Path

from programs import REPOSITORY, Missing

INSTALLED = REPOSITORY / "target/kubernetes/node"
COMPONENTS = {
    "kubelet": ("kubelet",),
    "containerd": ("containerd", "containerd-shim-runc-v2", "ctr"),
    "runc": ("runc",),
    "kubectl": ("kubectl",),
}


def find(debian: Path) -> dict[str, Path]:
    """The kubelet and kubectl of test/fetch, and containerd and runc from a tree of Debian's packages.

    Files in the folder SVCNET_HOSTS_PROGRAMS take precedence.
    """
    kubernetes = kubernetes_folder()
    found = {name: kubernetes / name for name in ("kubelet", "kubectl")}
    found |= {name: debian / "usr/bin" / name for name in COMPONENTS["containerd"]}
    found["runc"] = debian / "usr/sbin/runc"

    if given := os.environ.get("SVCNET_HOSTS_PROGRAMS"):
        others = {name: Path(given, name).resolve() for name in found if Path(given, name).is_file()}
        if not others and not Path(given, "etcd").is_file():
            raise Missing(f"SVCNET_HOSTS_PROGRAMS: {given} has none of {', '.join(found)}, etcd")
        found |= others
    return found


def kubernetes_folder() -> Path:
    if given := os.environ.get("SVCNET_KUBERNETES_BIN"):
        return Path(given).resolve()

    if subprocess.run([REPOSITORY / "test/fetch", INSTALLED, "kubelet", "kubectl"], check=False).returncode:
        raise Missing("test/fetch cannot install kubelet and kubectl: set SVCNET_KUBERNETES_BIN to a folder with both")
    return INSTALLED / "bin"


def write(path: Path, files: dict[str, Path]) -> None:
    """Writes a bundle in the format of `svcnet bundle`, without compression."""
    components = {}
    for component, names in COMPONENTS.items():
        described = {name: {"sha256": sha256(files[name]), "size": files[name].stat().st_size} for name in names}
        components[component] = {"version": "9.9.9", "programs": described}
    manifest = json.dumps({"architecture": "amd64", "components": components}).encode()

    with tarfile.open(path, "w:gz", compresslevel=0, dereference=True, format=tarfile.GNU_FORMAT) as archive:
        entry = tarfile.TarInfo("manifest.json")
        entry.size = len(manifest)
        archive.addfile(entry, io.BytesIO(manifest))
        for name, file in files.items():
            archive.add(file, name)


def sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()

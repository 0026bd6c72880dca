"""The programs of a Kubernetes node: found on this machine, or installed from conda-forge."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent.parent
INSTALLED = REPOSITORY / "target/kubernetes/env"
HELM_3 = REPOSITORY / "target/kubernetes/helm3"
PACKAGES = ("kubernetes-server=1.34", "kubernetes-node=1.34", "kubernetes-client=1.34", "kubernetes-helm", "etcd")
KUBERNETES = (
    "etcd",
    "helm",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubeadm",
    "kubectl",
    "kubelet",
)
# The oldest minor version that tests use.
KUBECTL_MIN = 28
# By Debian's package.
SYSTEM = {
    "containerd": "containerd",
    "runc": "runc",
    "nft": "nftables",
    "strip": "binutils",
    "busybox": "busybox-static",
    "ip": "iproute2",
    "nsenter": "util-linux",
    "mount": "mount",
}


class Missing(Exception):
    """A program or file that the user has to provide."""


def find() -> Path:
    """The folder with Kubernetes' programs."""
    packages = sorted({package for program, package in SYSTEM.items() if not shutil.which(program)})
    if packages:
        raise Missing(f"install these packages first: apt install {' '.join(packages)}")
    given = os.environ.get("SVCNET_KUBERNETES_BIN")
    if given:
        lacking = [name for name in KUBERNETES if not os.access(Path(given, name), os.X_OK)]
        if lacking:
            raise Missing(f"SVCNET_KUBERNETES_BIN: {given} lacks {', '.join(lacking)}")
        return Path(given).resolve()
    on_path = [shutil.which(name) for name in KUBERNETES]
    folders = {Path(found).parent for found in on_path if found}
    if all(on_path) and len(folders) == 1:
        return folders.pop()
    installed = INSTALLED / "bin"
    if not all((installed / name).exists() for name in KUBERNETES):
        install()
    return installed


def svcnet_binary() -> Path:
    """The program under test: the file that SVCNET_BIN names, else a debug build."""
    if given := os.environ.get("SVCNET_BIN"):
        return Path(given).resolve()
    # With this feature, the build is that of the tests.
    command = ["test/cargo", "build", "--workspace", "--locked", "--bin=svcnet", "--features=tokio/test-util"]
    if subprocess.run(command, cwd=REPOSITORY, check=False).returncode:
        raise Missing("the build failed")
    host = subprocess.run(["rustc", "-vV"], check=True, capture_output=True, text=True).stdout
    target = next(line.removeprefix("host: ") for line in host.splitlines() if line.startswith("host: "))
    return Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target"), target, "debug/svcnet")


def kubectls(folder: Path) -> list[Path]:
    """The oldest and the newest kubectl. Others may be beside the one on the PATH, as kubectl.1.NN."""
    found = shutil.which("kubectl")
    beside = Path(found).resolve().parent.glob("kubectl.1.*") if found else []
    versions = {int(path.suffix[1:]): path for path in beside if path.suffix[1:].isdigit()}
    # Clients are supported with servers that are up to five versions newer.
    known = [versions[minor] for minor in sorted(versions) if minor >= KUBECTL_MIN]
    return [*known[:1], folder / "kubectl"]


def helms(folder: Path) -> list[Path]:
    """The newest helm, and version 3."""
    older = HELM_3 / "bin/helm"
    if not older.exists():
        install(HELM_3, "kubernetes-helm=3")
    return [folder / "helm", older]


def install(prefix: Path = INSTALLED, *packages: str) -> None:
    micromamba = shutil.which("micromamba")
    if not micromamba:
        raise Missing(
            f"install micromamba, or set SVCNET_KUBERNETES_BIN to a folder with version 1.34 of {', '.join(KUBERNETES)}"
        )
    wanted = packages or PACKAGES
    print(f"installing {', '.join(wanted)} in {prefix}", file=sys.stderr)
    command = [micromamba, "create", "--yes", "--quiet", "--prefix", str(prefix), "--channel", "conda-forge"]
    if subprocess.run([*command, *wanted], check=False).returncode:
        shutil.rmtree(prefix, ignore_errors=True)
        raise Missing(f"micromamba cannot install {', '.join(wanted)}")

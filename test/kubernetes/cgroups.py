"""Control groups of the machines' pods. They alone outlive the sandbox of a cluster: `sweep` removes them."""

import contextlib
import time
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
# Those that kubelets ask for.
CONTROLLERS = ("cpu", "cpuset", "hugetlb", "memory", "pids")
VACATE_SECONDS_MAX = 30


def controllers() -> str:
    """Those that the host gives to its groups (version 2)."""
    file = ROOT / "cgroup.subtree_control"
    return file.read_text().strip() if file.exists() else ""


def create(name: str) -> None:
    """Creates a group in every hierarchy."""
    if (ROOT / "cgroup.controllers").exists():
        vacate_root()
        delegate(ROOT)
        (ROOT / name).mkdir()
        delegate(ROOT / name)
        return
    for hierarchy in ROOT.iterdir():
        # Some are links to others.
        group = hierarchy / name
        if (hierarchy / "cgroup.procs").exists() and not group.exists():
            group.mkdir()
            copy_cpus(hierarchy, group)


def vacate_root() -> None:
    """Moves the processes of a container to a child group, as Docker-in-Docker does (version 2).

    Only the host's root group may have both processes and children with controllers. It alone has no `cgroup.type`.
    """
    if not (ROOT / "cgroup.type").exists():
        return
    deadline = time.monotonic() + VACATE_SECONDS_MAX
    # Processes may fork meanwhile. Those of other PID namespaces are listed as 0, and cannot be moved.
    while pids := (ROOT / "cgroup.procs").read_text().split():
        if time.monotonic() > deadline:
            raise RuntimeError(f"cannot enable controllers in {ROOT}: the processes {', '.join(pids)} stay in it")
        (ROOT / "init").mkdir(exist_ok=True)
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                (ROOT / "init/cgroup.procs").write_text(pid)
        time.sleep(0.01)


def create_below(name: str, machine: str) -> str:
    """Creates the group of a machine, and returns its path as kubelets take it."""
    hierarchies = [ROOT] if (ROOT / "cgroup.controllers").exists() else list(ROOT.iterdir())
    for hierarchy in hierarchies:
        parent = hierarchy / name
        group = parent / machine
        if parent.exists() and not group.exists():
            group.mkdir()
            copy_cpus(parent, group)
    return f"/{name}/{machine}"


def delegate(group: Path) -> None:
    """Gives the groups below the controllers that are available here (version 2)."""
    available = (group / "cgroup.controllers").read_text().split()
    for controller in CONTROLLERS:
        if controller in available:
            (group / "cgroup.subtree_control").write_text(f"+{controller}")


def copy_cpus(parent: Path, group: Path) -> None:
    """A new group of version 1 has neither processors nor memory."""
    for file in ("cpuset.cpus", "cpuset.mems"):
        if (group / file).exists():
            (group / file).write_text((parent / file).read_text())

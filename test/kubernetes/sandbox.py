"""Namespaces without a route to any real network, in which a suite runs its machines."""

import os
import subprocess
import sys
from pathlib import Path

import cgroups

HERE = Path(__file__).resolve().parent
# Whatever ends this program ends the sandbox too, and with it every process inside.
SANDBOX = [
    *("setpriv", "--pdeathsig", "KILL"),
    *("unshare", "--net", "--mount", "--uts", "--pid", "--ipc", "--mount-proc", "--fork", "--kill-child"),
]


def run(cgroup: str, script: Path, argument: str) -> int:
    """Runs a Python script as process 1, and returns its exit status. Afterwards, `cgroup` is removed."""
    # Inside the sandbox, the processes to move would be invisible.
    cgroups.vacate_root()
    sweep = [str(HERE / "sweep"), cgroup, cgroups.controllers()]
    sweeper = subprocess.Popen(sweep, stdin=subprocess.PIPE, start_new_session=True)
    # There is no way out of the sandbox: a proxy would only be in the way.
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    try:
        inside = subprocess.Popen([*SANDBOX, sys.executable, script, argument], env=environment)
        while True:
            try:
                return inside.wait()
            except KeyboardInterrupt:
                # The program inside has got the signal too.
                continue
    finally:
        if sweeper.stdin:
            sweeper.stdin.close()
        sweeper.wait()

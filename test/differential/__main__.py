"""Runs the parts one after the other. `run` starts this in namespaces of its own."""

import argparse
import os
import random
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from . import engine, intended, nodes, report
from .both import Both
from .case import Part
from .parts.api import Api
from .parts.apply import Apply
from .parts.authorization import Authorization
from .parts.custom import Custom
from .parts.dns import Dns
from .parts.endpoints import Endpoints
from .parts.entries import Entries
from .parts.loadbalancer import LoadBalancer
from .parts.policy import Policy
from .parts.proxy import Proxy
from .parts.workloads import Workloads
from .programs import Failure, Programs

# In this order. `authorization` must precede the controllers, which would change its objects.
# The proxies come last because they refuse what the other parts need.
PARTS: dict[str, Callable[[Both], Part]] = {
    "api": Api,
    "apply": Apply,
    "authorization": Authorization,
    "custom": Custom,
    "endpoints": Endpoints,
    "workloads": Workloads,
    "loadbalancer": LoadBalancer,
    "dns": Dns,
    "entries": Entries,
    "proxy": Proxy,
    "policy": Policy,
}
# The tests of svcnet's labs contain much of `policy`, and `workloads` needs minutes.
SHORT_PARTS = [name for name in PARTS if name not in ("policy", "workloads")]

# Minutes of comparisons in `test/run`. The programs need some more to start.
SHORT = 1.5
# Seconds of these for some parts. The others share the rest.
SHORT_SECONDS = {"authorization": 6, "custom": 18, "entries": 6}
# The cases that these parts play in a short run, so that the result does not depend on the machine's speed.
SHORT_CASES: dict[str, list[int | None]] = {"custom": [0, 1, 2, 3, 4]}


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="test/differential/run",
        description="Gives the same random input to svcnet and to Kubernetes' own programs, and prints where they differ.",
    )
    parser.add_argument("words", nargs="*", metavar="MINUTES | PART", help=f"10 minutes unless given; parts: {', '.join(PARTS)}")
    parser.add_argument("--seed", type=int, help="repeat the run with this seed")
    parser.add_argument("--case", type=int, help="only this case of the seed")
    parser.add_argument("--short", action="store_true", help="always the same input, for about two minutes")
    given = parser.parse_intermixed_args()
    given.minutes = SHORT if given.short else 10.0
    given.parts = []
    if given.short:
        given.seed, given.parts = 1, SHORT_PARTS
    for word in given.words:
        if word in PARTS:
            given.parts.append(word)
        else:
            try:
                given.minutes = float(word)
            except ValueError:
                parser.error(f"{word} is neither a number of minutes nor one of {', '.join(PARTS)}")
    if given.case is not None and (given.seed is None or len(given.parts) != 1):
        parser.error("--case needs --seed and one part")
    return given


def seconds(name: str, names: list[str], given: argparse.Namespace) -> float:
    """The time for one of the parts."""
    total: float = given.minutes * 60
    if not given.short:
        return total / len(names)
    return SHORT_SECONDS.get(name, (total - sum(SHORT_SECONDS.values())) / (len(names) - len(SHORT_SECONDS)))


def main() -> int:
    given = arguments()
    seed = random.randrange(10**6) if given.seed is None else given.seed
    names = [name for name in PARTS if name in (given.parts or PARTS)]
    kubernetes, svcnet = Path(os.environ["KUBERNETES_BIN"]), Path(os.environ["SVCNET_BIN"])
    logs = Path(os.environ["DIFFERENTIAL_LOGS"])
    version = subprocess.check_output((kubernetes / "kube-apiserver", "--version"), text=True).strip()
    print(f"{svcnet} beside {version}, seed {seed}, logs in {logs}", flush=True)
    table = intended.Table()
    found = False
    try:
        both = Both(Programs(kubernetes, svcnet, logs), table)
        nodes.create(both)
        for name in names:
            part = PARTS[name](both)
            for case in SHORT_CASES.get(name, [None]) if given.short else [given.case]:
                result = engine.run(part, seconds(name, names, given), seed, case, table)
                both.programs.check()
                report.show(result, seed, table.rows)
                sys.stdout.flush()
                found = found or any(finding.repeats for finding in result.findings.values())
    except Failure as failure:
        print(f"test/differential/run: {failure}", file=sys.stderr)
        return 2
    if found:
        print(f"\nMend svcnet, or add a row with the reason to {intended.FILE.name} if the difference is intended.")
    return int(found)


if __name__ == "__main__":
    sys.exit(main())

"""Runs the parts one after the other. `run` starts this in namespaces of its own."""

import argparse
import os
import random
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from . import budget, engine, intended, nodes, options, report
from .both import Both
from .case import Closing, Part
from .parts.admission import Admission
from .parts.api import Api
from .parts.apply import Apply
from .parts.authorization import Authorization
from .parts.cel import Cel
from .parts.custom import Custom
from .parts.dns import Dns
from .parts.endpoints import Endpoints
from .parts.entries import Entries
from .parts.life import Life
from .parts.loadbalancer import LoadBalancer
from .parts.policy import Policy
from .parts.proxy import Proxy
from .parts.rules import Rules
from .parts.scheduler import Scheduler
from .parts.webhooks import Webhooks
from .parts.workloads import Workloads
from .programs import Failure, Programs, claim

PARTS: dict[str, Callable[[Both], Part]] = {
    part.name: part
    for part in (
        *(Api, Apply, Authorization, Custom, Cel, Rules, Admission, Webhooks),
        *(Scheduler, Endpoints, Workloads, Life, LoadBalancer, Dns, Entries, Proxy, Policy),
    )
}


def play(part: Part, given: argparse.Namespace, seed: int, table: intended.Table) -> engine.Result:
    if given.short:
        seconds, cases = options.SHORT_SECONDS[part.name], options.SHORT_CASES.get(part.name)
    else:
        seconds, cases = given.minutes * 60 / len(set(given.parts or PARTS)), None

    result = engine.run(part, seconds, seed, cases if given.case is None else [given.case], table)
    if isinstance(part, Closing):
        part.close()
    return result


def main() -> int:
    given = options.parse()
    seed = random.randrange(10**6) if given.seed is None else given.seed
    names = [name for name in options.PARTS if name in (given.parts or PARTS)]
    kubernetes, svcnet = Path(os.environ["KUBERNETES_BIN"]), Path(os.environ["SVCNET_BIN"])
    logs = claim(Path(os.environ["DIFFERENTIAL_LOGS"]))
    version = subprocess.check_output((kubernetes / "kube-apiserver", "--version"), text=True).strip()
    print(f"{svcnet} beside {version}, seed {seed}, logs in {logs}", flush=True)
    table = intended.Table()
    results = []
    try:
        both = Both(Programs(kubernetes, svcnet, logs), table)
        nodes.create(both)
        for name in names:
            results.append(play(PARTS[name](both), given, seed, table))
            both.programs.check()
            report.show(results[-1], seed, table.rows)
    except Failure as failure:
        print(f"test/differential/run: {failure}", file=sys.stderr)
        return 2

    if given.intended:
        report.show_intended(table.rows)
    failures = budget.failures(results, budget.SHORT if given.short else budget.LONG)
    for failure in failures:
        print(f"\n{failure}")
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())

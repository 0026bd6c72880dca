"""Deployments, StatefulSets, DaemonSets, Jobs and the like, while users and pods change: kube-controller-manager beside svcnet's."""

import time
from collections import Counter
from itertools import count
from random import Random
from typing import Any

from .. import facts
from ..both import Both
from ..case import COMPARE, Case, Comparisons, Step
from ..client import MERGE
from ..difference import MISSING, Difference, acceptance, fields
from ..kubelet import Kubelet
from ..pace import slowness
from ..rollouts import KINDS, NOUNS, path, view

# Seconds without a change on either side after which no more is expected.
QUIET = 3.0
TIMEOUT = 20.0
IMAGES = ("v1", "v2", "v3")


class Workloads:
    name = "workloads"

    def __init__(self, both: Both) -> None:
        self.both = both
        both.need("controllers")
        self.namespaces = count()

    def case(self, seed: str) -> Case:
        random = Random(seed)
        steps = [create(random, noun) for noun in random.sample(sorted(NOUNS), 3)]
        for _ in range(4):
            steps.append(COMPARE)
            # One change for each object: whether a controller sees the state between two of them is a race on both sides.
            steps += [change(random, created) for created in random.sample(steps[:3], random.randint(1, 2))]
        return tuple(steps)

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        name = f"workloads-{next(self.namespaces)}"
        self.both.create_namespace(name)
        kubelets = [Kubelet(side, name) for side in self.both.sides]
        try:
            for step in (*case, COMPARE):
                if step == COMPARE:
                    counts["states of workloads"] += 1
                    yield self.settle(name, kubelets)
                else:
                    yield self.do(name, step, counts)
        finally:
            for noun in KINDS:
                self.both.ask("DELETE", path(name, noun))
            for kubelet in kubelets:
                kubelet.end_all()

    def do(self, namespace: str, step: Step, counts: Counter[str]) -> list[Difference]:
        verb, noun = step.action.split()
        if verb == "create":
            group, kind = KINDS[noun]
            body = {"apiVersion": group, "kind": kind, "metadata": {"name": step.target}} | step.body
            answers = self.both.ask("POST", path(namespace, noun), body)
        else:
            answers = self.both.ask("PATCH", f"{path(namespace, noun)}/{step.target}", step.body, MERGE)
        counts["changes" if answers[0].accepted else "changes that Kubernetes refused"] += 1
        return acceptance(f"{KINDS[noun][1]}, {verb}", *answers)

    def settle(self, namespace: str, kubelets: list[Kubelet]) -> list[Difference]:
        """Lets pods start and end until both sides rest."""
        begin = changed = time.monotonic()
        last = None
        while True:
            works = [kubelet.work() for kubelet in kubelets]
            views = [view(side, namespace) for side in self.both.sides]
            found = compare(*views)
            now = time.monotonic()
            if views != last or any(works):
                last, changed = views, now
            is_quiet = now - changed > QUIET * slowness()
            if (not found and not any(works) and now - changed > 0.5) or is_quiet or now - begin > TIMEOUT * slowness():
                return found
            time.sleep(0.1)


def compare(kubernetes: dict[tuple[str, str], Any], svcnet: dict[tuple[str, str], Any]) -> list[Difference]:
    found = []
    for key in sorted(kubernetes.keys() | svcnet.keys()):
        left, right = kubernetes.get(key), svcnet.get(key)
        if left is not None and right is not None:
            known = [facts.SUSPENDED] if key[0] == "Job" and is_suspended(left["status"]) else []
            found += [difference.given(*known) for difference in fields(key[0], left, right)]
        else:
            what = "exists in Kubernetes only" if left is not None else "exists in svcnet only"
            texts = [MISSING if side is None else f"{key[1]} {side}" for side in (left, right)]
            found.append(Difference(key[0], "", what, *texts))
    return found


def is_suspended(status: dict[str, Any]) -> bool:
    return status.get("condition Suspended", [""])[0] == "True"


def template(random: Random, name: str, *, ends: bool = False) -> dict[str, Any]:
    spec: dict[str, Any] = {"containers": [{"name": "c", "image": random.choice(IMAGES)}]}
    labels = {"app": name}
    if ends:
        spec["restartPolicy"] = "Never"
        labels["exit"] = random.choice(("0", "0", "0", "1"))
    return {"metadata": {"labels": labels}, "spec": spec}


def amount(random: Random) -> int | str:
    return random.choice((0, 1, 2, "25%", "50%"))


def strategy(random: Random) -> dict[str, Any]:
    if random.random() < 0.2:
        return {"type": "Recreate", "rollingUpdate": None}
    surge = amount(random)
    return {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge, "maxUnavailable": amount(random) if surge else 1}}


def create(random: Random, noun: str) -> Step:
    name = f"{noun[0]}{random.randint(0, 9)}"
    spec: dict[str, Any] = {"template": template(random, name, ends=noun == "jobs")}
    if noun != "jobs":
        spec["selector"] = {"app": name} if noun == "replicationcontrollers" else {"matchLabels": {"app": name}}
    if noun not in ("jobs", "daemonsets"):
        spec["replicas"] = random.randint(0, 5)
    match noun:
        case "deployments":
            spec |= {"strategy": strategy(random), "revisionHistoryLimit": random.choice((0, 1, 10))}
        case "statefulsets":
            spec |= {"serviceName": name, "podManagementPolicy": random.choice(("OrderedReady", "Parallel"))}
        case "jobs":
            spec |= {"parallelism": random.randint(1, 3), "completions": random.randint(1, 4), "backoffLimit": 0}
            if random.random() < 0.5:
                spec["completionMode"] = "Indexed"
    return Step(f"create {noun}", name, {"spec": spec})


def change(random: Random, created: Step) -> Step:
    """A random change of an object."""
    noun = created.action.split()[1]
    image = {"template": {"spec": {"containers": [{"name": "c", "image": random.choice(IMAGES)}]}}}
    changes: list[dict[str, Any]] = []
    if noun not in ("jobs", "daemonsets"):
        changes.append({"replicas": random.randint(0, 5)})
    if noun != "jobs":
        changes.append(image)
    match noun:
        case "deployments":
            changes += [{"strategy": strategy(random)}, {"paused": random.random() < 0.5}, image]
        case "statefulsets":
            partition = {"type": "RollingUpdate", "rollingUpdate": {"partition": random.randint(0, 3)}}
            changes.append({"updateStrategy": random.choice((partition, {"type": "OnDelete", "rollingUpdate": None}))})
        case "jobs":
            changes += [{"parallelism": random.randint(0, 3)}, {"suspend": random.random() < 0.5}]
    return Step(f"patch {noun}", created.target, {"spec": random.choice(changes)})

"""Whether svcnet's scheduler places a pod on one of some nodes.

A probe is a copy of the pod that also requests an extended resource, which only those nodes have. A node selector or
a taint would change the domains of spread constraints, but no other filter reads resources.
"""

from collections.abc import Iterable
from copy import deepcopy
from dataclasses import dataclass
from itertools import combinations, count

from ..case import Step
from ..kubernetes import NAMESPACE, Kubernetes
from ..programs import Failure
from ..svcnet import RANGES
from .draw import NODES, hostname
from .storage import SELECTED_NODE
from .store import CLAIMS, DEFAULT_SCHEDULER, VOLUMES, Store, is_ignored, polls, scheduled_condition, target_of

PROGRAM = "svcnet-scheduler"


def marker(nodes: Iterable[str]) -> str:
    return f"probe.test/{'-'.join(sorted(map(hostname, nodes)))}"


def markers(node: str) -> dict[str, str]:
    """The node's resources for probes: one for each set of nodes that contains it."""
    sets = (nodes for size in range(len(NODES)) for nodes in combinations(NODES, size + 1))
    return {marker(nodes): "1k" for nodes in sets if node in nodes}


@dataclass(frozen=True)
class Probe:
    target: str
    pod: Step
    nodes: frozenset[str]


@dataclass(frozen=True)
class Outcome:
    is_placed: bool
    text: str


class Probes:
    def __init__(self, kubernetes: Kubernetes) -> None:
        self.programs = kubernetes.programs
        self.store = Store(kubernetes.client)
        self.numbers = count()
        self.active: list[Probe] = []

        files = kubernetes.files / PROGRAM
        flags = (
            *("--only", "scheduler", "--kubeconfig", str(kubernetes.kubeconfig), "--config", "/dev/null", *RANGES),
            *("--data-dir", f"{files}/data", "--run-dir", f"{files}/run", "--metrics-bind-address", "127.0.0.1:7304"),
        )
        self.programs.start(PROGRAM, NAMESPACE, self.programs.svcnet, "controller", *flags)

    def close(self) -> None:
        self.programs.stop(PROGRAM)

    def start(self, pod: Step, nodes: frozenset[str]) -> Probe:
        probe = Probe(f"{pod.target}-probe-{next(self.numbers)}", pod, nodes)
        body = deepcopy(pod.body)
        resources = body["spec"]["containers"][0].setdefault("resources", {})
        resources.setdefault("limits", {})[marker(nodes)] = "1"
        self.store.create_pod(probe.target, body)
        self.active.append(probe)
        return probe

    def wait(self, probe: Probe) -> Outcome:
        for _ in polls():
            self.programs.check()
            if outcome := self.outcome(probe):
                return outcome
        raise Failure(f"{PROGRAM} has not decided on {probe.pod}:\n{self.programs.tail(PROGRAM)}")

    def placed(self) -> set[str]:
        """The targets of the pods with a placed probe."""
        return {probe.pod.target for probe in self.active if (outcome := self.outcome(probe)) and outcome.is_placed}

    def outcome(self, probe: Probe) -> Outcome | None:
        pod = self.store.get("pods", probe.target)
        if node := pod["spec"].get("nodeName"):
            return Outcome(True, f"bound to {node}")

        # Nothing binds or provisions volumes here, so a reservation is the scheduler's last step.
        for claim in probe.pod.body.get("claims", []):
            target = f"{probe.target}-{claim['name']}"
            annotations = self.store.get(CLAIMS, target)["metadata"].get("annotations") or {}
            if SELECTED_NODE in annotations and not claim.get("annotations"):
                return Outcome(True, f"selected {annotations[SELECTED_NODE]}")
            if volume := self.reservations().get(target):
                return Outcome(True, f"reserved {volume}")

        condition = scheduled_condition(pod)
        if is_ignored(pod, DEFAULT_SCHEDULER) or condition.get("reason") == "Unschedulable":
            return Outcome(False, condition.get("message", "ignored"))
        return None

    def reservations(self) -> dict[str, str]:
        """The reserved volumes by claim. Frees those of earlier probes, whose writes can arrive after `clear`."""
        reserved = {}
        for volume in self.store.get(VOLUMES)["items"]:
            name, claim = volume["metadata"]["name"], target_of(volume["spec"].get("claimRef") or {})
            if (CLAIMS, claim) in self.store.created:
                reserved[claim] = name
            elif "-probe-" in claim:
                self.store.patch(VOLUMES, name, {"spec": {"claimRef": None}})
        return reserved

    def clear(self) -> None:
        has_claims = any(resource == CLAIMS for resource, _ in self.store.created)
        self.active = []
        self.store.clear()
        if has_claims:
            self.reservations()

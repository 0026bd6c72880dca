"""The feasible nodes of random pods in random clusters: kube-scheduler beside svcnet's scheduler.

Both watch kube-apiserver. There svcnet's scheduler can run without its other controllers, which would evict pods, and
bind and detach volumes.
"""

import time
from collections import Counter

from .. import nodes
from ..both import Both
from ..case import COMPARE, Case, Comparisons, Json, Step
from ..client import Answer
from ..difference import Difference, acceptance
from ..pace import slowness
from ..scheduling import admitted, cases
from ..scheduling.draw import NAMESPACES, NODES
from ..scheduling.pods import GATES
from ..scheduling.probes import Probe, Probes, markers
from ..scheduling.reference import Reference, feasible, for_kube_scheduler, rejections
from ..scheduling.store import CLAIMS, VOLUMES, Refused, Store, polls, target_of

ACCEPTED = Answer(200, {})
# Seconds for svcnet to react to a change. Its periodic retry comes much later.
REACTION = 10.0


class Scheduler:
    name = "scheduler"

    def __init__(self, both: Both) -> None:
        self.both = both
        self.store = Store(both.kubernetes.client)
        self.svcnet_store = Store(both.svcnet.client)
        # The common nodes, and what earlier parts have left.
        for resource in ("pods", "nodes", CLAIMS, VOLUMES, "csinodes", "csistoragecapacities", "volumeattachments"):
            for item in self.store.get(resource)["items"]:
                self.store.remove(resource, target_of(item["metadata"]))
        for name in NAMESPACES:
            both.create_namespace(name)

        self.reference = Reference(both.kubernetes)
        self.probes = Probes(both.kubernetes)

    def close(self) -> None:
        self.reference.close()
        self.probes.close()
        nodes.create(self.both)

    def case(self, seed: str) -> Case:
        return cases.case(seed)

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        pods = []
        compared: dict[str, str] = {}
        try:
            for step in (*case, COMPARE):
                if step.action == cases.SCHEDULE:
                    pods.append(step)
                elif step == COMPARE:
                    yield self.compare(pods, compared, counts)
                else:
                    answer = perform(self.store, step)
                    counts["changes" if answer.accepted else "changes that Kubernetes refused"] += 1
                    if step.action.endswith(admitted.CLASSES):
                        yield acceptance(step.action, answer, perform(self.svcnet_store, step))

            for pod in pods:
                yield admitted.compare(self.both, pod)
        finally:
            self.probes.clear()
            self.store.clear()
            self.svcnet_store.clear()

    def compare(self, pods: list[Step], compared: dict[str, str], counts: Counter[str]) -> list[Difference]:
        """`compared` has the earlier messages. A pod is probed again if either scheduler has changed its answer."""
        messages = self.reference.messages(pods)
        if missed := self.missed_change(messages):
            self.reference.recount_ports()
            time.sleep(slowness())
            messages = self.reference.messages(pods)
            if self.probes.placed() or self.unblocked(messages):
                return missed

        placed = self.probes.placed()
        self.probes.clear()
        if placed:
            counts["placements after a change"] += 1
            messages = self.reference.messages(pods)

        same = {target for target, message in compared.items() if messages[target] == message} - placed
        pods = [pod for pod in pods if pod.target not in same]
        compared.update(messages)
        for pod in pods:
            message = messages.get(pod.target)
            counts["pods that Kubernetes refused" if message is None else "sets of nodes"] += 1
            counts["feasible nodes"] += len(feasible(message or ""))
            counts.update(rejections(message or ""))

        if not self.probe(pods, messages):
            return []

        # Both schedulers watch each kind separately, so they may have seen a pod before the last change.
        counts["second attempts"] += 1
        self.probes.clear()
        self.reference.recount_ports()
        time.sleep(slowness())
        self.probes.reservations()
        return self.probe(pods, self.reference.messages(pods))

    def probe(self, pods: list[Step], messages: dict[str, str]) -> list[Difference]:
        """The first difference. Leaves the probes for infeasible nodes pending."""
        expected = [(pod, feasible(messages[pod.target])) for pod in pods if pod.target in messages]

        def differs(pod: Step, what: str, text: str) -> list[Difference]:
            return [Difference("node", "", what, f"{pod.target}: {messages[pod.target]}", text)]

        # One at a time, because a placed pod changes the cluster.
        for pod, names in expected:
            for name in sorted(names):
                outcome = self.probes.wait(self.probes.start(pod, frozenset([name])))
                self.probes.clear()
                if not outcome.is_placed:
                    return differs(pod, "is feasible in Kubernetes only", f"on {name}: {outcome.text}")

        # All at once, because svcnet reports an unschedulable pod only after some seconds.
        for pod, names in expected:
            if others := frozenset(NODES) - names:
                self.probes.start(pod, others)

        # The report for the last pod shows that the scheduler has also seen those that it must ignore.
        outcomes = [(probe, self.probes.wait(probe)) for probe in reversed(self.probes.active)]
        for probe, outcome in reversed(outcomes):
            if outcome.is_placed:
                return differs(probe.pod, "is feasible in svcnet only", outcome.text)
        return []

    def unblocked(self, messages: dict[str, str]) -> list[Probe]:
        return [probe for probe in self.probes.active if probe.nodes & feasible(messages[probe.pod.target])]

    def missed_change(self, messages: dict[str, str]) -> list[Difference]:
        """If pending probes of the last comparison fit now, svcnet must place one. That may block the others."""
        unblocked = self.unblocked(messages)
        if not unblocked:
            return []

        for _ in polls(REACTION * slowness()):
            if self.probes.placed():
                return []

        target = unblocked[0].pod.target
        return [
            Difference("pending pod", "", "is not placed after a change", f"{target}: {messages[target]}", "pending")
        ]


def perform(store: Store, step: Step) -> Answer:
    try:
        match step.action.split():
            case ["create", "nodes"]:
                create_node(store, step.target, step.body)
            case ["create", "pods"]:
                # Without a gate, kube-scheduler would try a nominated pod and withdraw its nomination.
                spec = step.body.get("spec", {})
                gates = {} if "nodeName" in spec else {"schedulingGates": GATES}
                store.create_pod(step.target, for_kube_scheduler(step.body | {"spec": spec | gates}))
            case ["create", resource]:
                store.create(resource, step.target, step.body)
            case ["patch", resource]:
                store.patch(resource, step.target, step.body)
            case ["report", resource]:
                store.report(resource, step.target, step.body)
            case ["terminate", resource]:
                store.terminate(resource, step.target)
            case ["remove", resource]:
                store.remove(resource, step.target)
            case _:
                raise ValueError(step.action)
    except Refused as refused:
        return refused.answer
    return ACCEPTED


def create_node(store: Store, name: str, body: Json) -> None:
    """Creates a ready node with a kubelet, however much of the body the shrinking has dropped."""
    allocatable = nodes.CAPACITY | {"ephemeral-storage": "1Gi"} | body.get("status", {}).get("allocatable", {})
    ready = {"type": "Ready", "status": "True"}
    status = {"allocatable": allocatable | markers(name), "nodeInfo": nodes.INFO, "conditions": [ready]}
    store.create("nodes", name, body | {"status": status})
    # Admission has added the taint `not-ready`.
    store.patch("nodes", name, {"spec": {"taints": body.get("spec", {}).get("taints")}})

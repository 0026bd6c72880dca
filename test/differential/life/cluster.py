"""The nodes and the namespace of one case on both sides, with the simulated kubelets and scheduler."""

import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from .. import nodes
from ..case import Json
from ..client import JSON, MERGE, STRATEGIC, Answer
from ..difference import Difference, acceptance
from . import taints, view
from .cache import CASE, KINDS, Cache, Objects, path
from .kubelet import GRACE_PERIOD, HEARTBEAT, Kubelet
from .stories import FAILING, STEADY, WORKLOADS

# A Job's further pods run on the steady node. Each failure doubles its back-off, which is 40 s after the third.
JOB_FAILURES_MAX = 3


class Stall(Exception):
    """The machine was too slow to play the case as it is written."""


class Cluster:
    """Sequences hold the value of Kubernetes, then that of svcnet."""

    def __init__(self, caches: Sequence[Cache], name: str) -> None:
        self.name = name
        self.caches = caches
        self.clients = [cache.connect() for cache in caches]
        self.kubelets = {node: Kubelet(f"{name}-{node}", name) for node in (*FAILING, STEADY)}
        self.bound: Counter[str] = Counter()
        """The number of pods that each workload has had."""
        self.is_rolling_out = False
        self.corrections: Counter[str] = Counter()
        self.differences: list[Difference] = []
        """Between the answers to requests."""
        self.written: list[dict[tuple[str, str], int]] = [{}, {}]
        """The versions that the caches must reach."""

    def objects(self) -> list[Objects]:
        return [cache.objects(self.name) for cache in self.caches]

    def has_own_writes(self, sides: Sequence[Objects]) -> bool:
        return all(
            key not in objects or int(objects[key]["metadata"]["resourceVersion"]) >= version
            for objects, written in zip(sides, self.written, strict=True)
            for key, version in written.items()
        )

    def send(self, side: int, method: str, url: str, body: Json = None) -> Answer:
        answer = self.clients[side].ask(method, url, body, STRATEGIC if method == "PATCH" else JSON)
        if answer.body.get("kind") in KINDS:
            metadata = answer.body["metadata"]
            self.written[side][answer.body["kind"], metadata["name"]] = int(metadata["resourceVersion"])
        return answer

    def ask(self, subject: str, method: str, url: str, body: Json = None) -> list[Answer]:
        answers = [self.send(side, method, url, body) for side in (0, 1)]
        self.differences += acceptance(subject, *answers)
        return answers

    def ask_pod(self, pods: Sequence[Json], method: str, suffix: str, bodies: Sequence[Json]) -> None:
        """Sends the request for a pod, which has another name on each side."""
        answers = []
        for side, (pod, body) in enumerate(zip(pods, bodies, strict=True)):
            name = pod["metadata"]["name"]
            named = body and body | {"metadata": body.get("metadata", {}) | {"name": name}}
            answers.append(self.send(side, method, f"{path('Pod', self.name)}/{name}{suffix}", named))
            if answers[-1].accepted and method == "POST":
                self.written[side]["Pod", name] = int(pod["metadata"]["resourceVersion"]) + 1
        # A controller may have deleted it in the meantime. The next comparison shows whether both have.
        if all(answer.status != 404 for answer in answers):
            self.differences += acceptance(f"Pod, {method} {suffix}", *answers)
        self.send_heartbeats()

    def renew_lease(self, kubelet: Kubelet) -> None:
        lease = kubelet.lease()
        for client in self.clients:
            if client.ask("PATCH", f"{nodes.LEASES}/{kubelet.name}", lease, MERGE).status == 404:
                client.ask("POST", nodes.LEASES, lease)

    def post_status(self, kubelet: Kubelet) -> None:
        self.ask("Node, status", "PATCH", f"{path('Node')}/{kubelet.name}/status", kubelet.status())
        kubelet.readiness = kubelet.conditions["Ready"]["status"]

    def send_heartbeats(self) -> None:
        for kubelet in self.kubelets.values():
            previous, now = kubelet.last_heartbeat, time.monotonic()
            if kubelet.is_silent:
                kubelet.last_heartbeat = 0
            elif now - previous >= HEARTBEAT:
                kubelet.last_heartbeat = now
                if kubelet.renews_lease:
                    self.renew_lease(kubelet)
                if kubelet.posts_status:
                    self.post_status(kubelet)
                if previous and time.monotonic() - previous > GRACE_PERIOD - HEARTBEAT:
                    raise Stall(f"a heartbeat of {kubelet.name} was late")

    def advance(self, sides: Sequence[Objects]) -> bool:
        """Takes each pod one step further, from a state on which both sides agree. False if none has a next step."""
        reference, svcnet = map(view.pods, sides)
        syncing = {kubelet.name: kubelet for kubelet in self.kubelets.values() if kubelet.syncs_pods}
        load = Counter((pod["metadata"]["labels"]["app"], pod["spec"].get("nodeName")) for pod in reference.values())

        has_advanced = False
        for name, pod in reference.items():
            pods = (pod, svcnet[name])
            if "nodeName" not in pod["spec"]:
                has_advanced |= self.schedule(pods, sides[0], load)
            elif kubelet := syncing.get(pod["spec"]["nodeName"]):
                has_advanced |= self.sync(pods, kubelet)
        return has_advanced

    def schedule(self, pods: Sequence[Json], objects: Objects, load: Counter[tuple[str, str]]) -> bool:
        """Binds the pod to the feasible node with the fewest pods of its workload."""
        pod = pods[0]
        app = pod["metadata"]["labels"]["app"]
        feasible = [
            name
            for (kind, name), node in objects.items()
            if kind == "Node" and taints.admits(node, pod) and view.pinned_node(pod) in ("", name)
        ]
        if not feasible or view.is_terminating(pod):
            return False

        node = min(feasible, key=lambda name: (load[app, name], name))
        if app == "job" and self.bound[app] >= JOB_FAILURES_MAX:
            node = self.kubelets[STEADY].name
        self.bound[app] += 1
        load[app, node] += 1
        metadata = {"annotations": {view.NUMBER: str(self.bound.total())}}
        binding = {"apiVersion": "v1", "kind": "Binding", "metadata": metadata, "target": {"name": node}}
        self.ask_pod(pods, "POST", "/binding", [binding] * 2)
        return True

    def sync(self, pods: Sequence[Json], kubelet: Kubelet) -> bool:
        if status := kubelet.pod_status(pods[0]):
            reference = status
            if status["phase"] == "Failed" and kubelet.clock_offset > 0:
                # Kubernetes would add the offset to a Job's back-off. svcnet must act as if the clock were right.
                reference = replace(kubelet, clock_offset=0).pod_status(pods[0])
            self.ask_pod(pods, "PATCH", "/status", [{"status": reference}, {"status": status}])
        elif pods[0]["metadata"].get("deletionGracePeriodSeconds"):
            self.ask_pod(pods, "DELETE", "?gracePeriodSeconds=0", [None] * 2)
        else:
            return False
        return True

    def clear(self) -> None:
        for client in self.clients:
            for kind in ("Service", "PodDisruptionBudget", *WORKLOADS):
                client.ask("DELETE", f"{path(kind, self.name)}?gracePeriodSeconds=0&propagationPolicy=Background")
            client.ask("DELETE", f"{path('Node')}?labelSelector={CASE}={self.name}")
            for kubelet in self.kubelets.values():
                client.ask("DELETE", f"{nodes.LEASES}/{kubelet.name}")
            client.connection.close()

"""The reactions that are still due. Without them, two sides that have not reacted yet would count as equal.

This only decides how long to wait. The expected state is always that of Kubernetes.
"""

from collections.abc import Iterable, Iterator

from ..case import Json
from . import taints, view
from .cache import Objects
from .kubelet import Kubelet


def pending(objects: Objects, kubelets: Iterable[Kubelet]) -> Iterator[str]:
    for kubelet in kubelets:
        node = objects.get(("Node", kubelet.name))
        if bool(node) != kubelet.is_registered:
            yield f"the registration or deletion of {kubelet.name}"
        elif node and view.status_of(node, "Ready") != kubelet.readiness:
            yield f"Ready={kubelet.readiness} of {kubelet.name}"
        elif node and not has_current_taints(node):
            yield f"the taints of {kubelet.name}"

    for (kind, name), item in objects.items():
        if kind == "Pod":
            if "nodeName" in item["spec"] and must_leave(item, objects.get(("Node", item["spec"]["nodeName"]))):
                yield f"the deletion of pod {name}"
        elif not is_observed(kind, item):
            yield f"the status of {kind} {name}"
        elif kind == "Job" and is_backing_off(item):
            yield f"a replacement pod of Job {name}"


def has_current_taints(node: Json) -> bool:
    due = {(key, "NoSchedule") for name, key in taints.PROBLEMS.items() if view.status_of(node, name) == "True"}
    if node.get("spec", {}).get("unschedulable"):
        due.add((taints.UNSCHEDULABLE, "NoSchedule"))
    if failure := taints.FAILURES.get(view.status_of(node, "Ready")):
        due |= {(failure, "NoSchedule"), (failure, "NoExecute")}
    return due == {(taint["key"], taint["effect"]) for taint in taints.of(node) if taint["key"] in taints.MANAGED}


def must_leave(pod: Json, node: Json) -> bool:
    if node is None:
        return True
    if not view.is_terminating(pod):
        return taints.evicts(node, pod)
    is_out_of_service = any(taint["key"] == taints.OUT_OF_SERVICE for taint in taints.of(node))
    return is_out_of_service and view.status_of(node, "Ready") != "True"


def is_observed(kind: str, item: Json) -> bool:
    status = item.get("status") or {}
    if kind in ("Node", "Service", "Endpoints", "EndpointSlice"):
        return True
    if kind == "Job":
        return "startTime" in status and not status.get("uncountedTerminatedPods")
    return status.get("observedGeneration") == item["metadata"]["generation"]


def is_backing_off(job: Json) -> bool:
    spec, status = job["spec"], job["status"]
    awaited = status.get("terminating", 0) if spec["podReplacementPolicy"] == "Failed" else 0
    return not status.get("conditions") and status.get("active", 0) + awaited < spec["parallelism"]

"""Writes to Kubernetes alone, where it leaves a stale state and svcnet does not.

A row in intended.toml would also have to excuse all consequences of that state. This way they are still compared.
"""

import time

from ..difference import Difference
from . import view
from .cache import Objects, path
from .cluster import Cluster

# For each kind that can be stale, the kind whose change triggers its controller.
SOURCES = {
    # The change of a Node counts only if a pod must start or stop (`syncNodeUpdate`).
    "DaemonSet": "DaemonSet",
    # The failure of a pod counts only if it was ready (`podEndpointsChanged`).
    "Endpoints": "Service",
    "EndpointSlice": "Service",
    # The disruption controller does not watch the scale of workloads.
    "PodDisruptionBudget": "PodDisruptionBudget",
}


def mark_pods_not_ready(cluster: Cluster, objects: Objects) -> None:
    """Kubernetes keeps the pods of a silent node ready if it last reported NotReady (`monitorNodeHealth`)."""
    silent = {
        kubelet.name
        for kubelet in cluster.kubelets.values()
        if kubelet.conditions["Ready"]["status"] == "False"
        and kubelet.readiness == "Unknown"
        and view.status_of(objects.get(("Node", kubelet.name), {}), "Ready") == "Unknown"
    }
    for pod in view.pods(objects).values():
        if pod["spec"].get("nodeName") in silent and view.status_of(pod, "Ready") == "True":
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            patch = {"status": {"conditions": [{"type": "Ready", "status": "False", "lastTransitionTime": now}]}}
            cluster.send(0, "PATCH", f"{path('Pod', cluster.name)}/{pod['metadata']['name']}/status", patch)
            cluster.corrections["pods marked as not ready in Kubernetes"] += 1


def resync(cluster: Cluster, differences: list[Difference]) -> None:
    """Makes Kubernetes recompute the objects that differ, if it may have ignored a change."""
    patch = {"metadata": {"annotations": {"example.com/resync": str(time.monotonic_ns())}}}
    for kind in {SOURCES[difference.subject] for difference in differences if difference.subject in SOURCES}:
        cluster.send(0, "PATCH", f"{path(kind, cluster.name)}/{kind.lower()}", patch)
        cluster.corrections[f"resyncs of a {kind} in Kubernetes"] += 1

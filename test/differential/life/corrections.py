"""Writes to Kubernetes alone, where it leaves a stale state and svcnet does not.

A row in intended.toml would also have to excuse all consequences of that state. This way they are still compared.
"""

import time

from . import view
from .cache import Objects, path
from .cluster import Cluster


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


def resync_daemon_set(cluster: Cluster) -> None:
    """After a change of a Node, Kubernetes recounts only if a pod must start or stop (`syncNodeUpdate`)."""
    patch = {"metadata": {"labels": {"resync": str(time.monotonic_ns())}}}
    cluster.send(0, "PATCH", f"{path('DaemonSet', cluster.name)}/daemonset", patch)

"""Node objects in three zones. The first is the node on which the proxies run."""

from datetime import UTC, datetime

from . import node
from .both import Both
from .case import Json
from .client import MERGE

NAMES = (node.NAME, "n1", "n2", "n3", "n4", "n5")
ZONES = ("z0", "z1", "z2")
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
# In seconds. The Leases outlast every run, so that svcnet does not count these nodes as lost.
LEASE_DURATION = 7 * 24 * 3600
CAPACITY = {"cpu": "4", "memory": "1Gi", "pods": "110"}
# The nodes run containers.
INFO = dict.fromkeys(
    ("architecture", "bootID", "containerRuntimeVersion", "kernelVersion", "kubeProxyVersion", "machineID", "operatingSystem"), ""
) | {"kubeletVersion": "v1.34.3", "osImage": "", "systemUUID": ""}


def zone(name: str) -> str:
    return ZONES[NAMES.index(name) % len(ZONES)]


def create(both: Both) -> None:
    for index, name in enumerate(NAMES):
        labels = {"topology.kubernetes.io/zone": zone(name), "kubernetes.io/hostname": name}
        both.ask("POST", "/api/v1/nodes", {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}})
        # New nodes are tainted as not ready, and the controllers that remove the taint do not run yet.
        both.ask("PATCH", f"/api/v1/nodes/{name}", {"spec": {"taints": None}}, MERGE)
        addresses = [{"type": "InternalIP", "address": f"{net}{index + 1}"} for net in ("192.168.50.", "fd50::")]
        ready = {"type": "Ready", "status": "True", "reason": "Test", "message": ""}
        status = {"allocatable": CAPACITY, "capacity": CAPACITY, "conditions": [ready], "addresses": addresses, "nodeInfo": INFO}
        both.ask("PATCH", f"/api/v1/nodes/{name}/status", {"status": status}, MERGE)

    now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    for name in NAMES:
        both.ask("POST", LEASES, lease(name, LEASE_DURATION, now))


def lease(name: str, seconds: int, renewed: str) -> Json:
    spec = {"holderIdentity": name, "leaseDurationSeconds": seconds, "renewTime": renewed}
    return {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name}, "spec": spec}

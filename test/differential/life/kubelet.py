"""What the kubelet of one node would write, dated by the node's own clock."""

from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from .. import nodes
from ..case import Json
from . import taints, view
from .cache import CASE

# A fifth of the real periods, in seconds. svcnet derives the grace period from the Lease's duration.
HEARTBEAT = 2
LEASE_DURATION = 8
GRACE_PERIOD = 10

HEALTHY = {"Ready": "True"} | dict.fromkeys(taints.PROBLEMS, "False")


@dataclass
class Kubelet:
    name: str
    case: str
    is_registered: bool = True
    renews_lease: bool = True
    posts_status: bool = False
    """Periodically. Otherwise it posts only changes."""
    syncs_pods: bool = True
    clock_offset: int = 0
    boots: int = 0
    last_heartbeat: float = 0.0
    """The monotonic time at which it was sent."""
    readiness: str = "True"
    """The status that the Node's condition Ready will have once the controllers have reacted."""
    conditions: dict[str, Json] = field(default_factory=dict)

    @property
    def is_silent(self) -> bool:
        return not (self.renews_lease or self.posts_status)

    def silence(self) -> None:
        self.renews_lease = self.posts_status = self.syncs_pods = False
        self.readiness = "Unknown"

    def now(self, fraction: str = "") -> str:
        return (datetime.now(UTC) + timedelta(seconds=self.clock_offset)).strftime(f"%Y-%m-%dT%H:%M:%S{fraction}Z")

    def observe(self, conditions: dict[str, str]) -> None:
        for name, status in conditions.items():
            if self.conditions.get(name, {}).get("status") != status:
                texts = {"reason": f"Kubelet{name}{status}", "message": "from the kubelet"}
                self.conditions[name] = {"type": name, "status": status, "lastTransitionTime": self.now()} | texts

    def node(self) -> Json:
        # Evictions are rate-limited in each zone, so a shared zone would make the cases depend on each other.
        labels = {CASE: self.case, "kubernetes.io/hostname": self.name, "topology.kubernetes.io/zone": self.name}
        return {"apiVersion": "v1", "kind": "Node", "metadata": {"name": self.name, "labels": labels}} | self.status()

    def status(self) -> Json:
        conditions = [condition | {"lastHeartbeatTime": self.now()} for condition in self.conditions.values()]
        info = nodes.INFO | {"bootID": str(self.boots)}
        return {"status": {"capacity": nodes.CAPACITY, "conditions": conditions, "nodeInfo": info}}

    def lease(self) -> Json:
        return nodes.lease(self.name, LEASE_DURATION, self.now(".%f"))

    def pod_status(self, pod: Json) -> Json:
        """The patch that corrects the pod's status, or None."""
        if view.has_finished(pod):
            return None
        # A sandbox gets a new address after each boot.
        address = f"10.1.{100 + self.boots}.{view.number(pod)}"
        has_died = pod["status"].get("podIP", address) != address

        if view.is_terminating(pod) or (has_died and pod["spec"]["restartPolicy"] == "Never"):
            state = {"terminated": {"exitCode": 137, "startedAt": self.now(), "finishedAt": self.now()}}
            return {"phase": "Failed"} | self.containers(state, is_ready=False)
        if has_died or view.status_of(pod, "Ready") != "True":
            running = {"phase": "Running", "startTime": self.now(), "podIP": address}
            addresses = {"podIPs": [{"ip": address}, {"$patch": "replace"}] if has_died else [{"ip": address}]}
            return running | addresses | self.containers({"running": {"startedAt": self.now()}}, is_ready=True)
        return None

    def containers(self, state: Json, *, is_ready: bool) -> Json:
        reason = None if is_ready else "PodFailed"
        condition = {"status": str(is_ready), "lastTransitionTime": self.now(), "reason": reason, "message": None}
        container = {"name": "c", "image": "i", "imageID": "", "ready": is_ready, "restartCount": 0, "state": state}
        conditions = [condition | {"type": name} for name in ("ContainersReady", "Ready")]
        return {"conditions": conditions, "containerStatuses": [container]}

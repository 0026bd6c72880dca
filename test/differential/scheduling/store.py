"""Writes the objects of a case to one API server. A target is `NAME` or `NAMESPACE/NAME`."""

import time
from collections.abc import Iterator
from copy import deepcopy

from ..case import Json
from ..client import MERGE, Answer, Client
from ..programs import TIMEOUT

DEFAULT_SCHEDULER = "default-scheduler"
STORAGE = "storage.k8s.io/v1"
CLAIMS = "persistentvolumeclaims"
VOLUMES = "persistentvolumes"
KINDS = {
    "pods": ("v1", "Pod"),
    "nodes": ("v1", "Node"),
    "namespaces": ("v1", "Namespace"),
    CLAIMS: ("v1", "PersistentVolumeClaim"),
    VOLUMES: ("v1", "PersistentVolume"),
    "storageclasses": (STORAGE, "StorageClass"),
    "csidrivers": (STORAGE, "CSIDriver"),
    "csinodes": (STORAGE, "CSINode"),
    "csistoragecapacities": (STORAGE, "CSIStorageCapacity"),
    "volumeattachments": (STORAGE, "VolumeAttachment"),
    "priorityclasses": ("scheduling.k8s.io/v1", "PriorityClass"),
    "runtimeclasses": ("node.k8s.io/v1", "RuntimeClass"),
}


class Refused(Exception):
    def __init__(self, answer: Answer) -> None:
        super().__init__(str(answer))
        self.answer = answer


def checked(answer: Answer) -> Json:
    if not answer.accepted:
        raise Refused(answer)
    return answer.body


def path(resource: str, target: str = "") -> str:
    version, _ = KINDS[resource]
    namespace, _, name = target.rpartition("/")
    scope = f"/namespaces/{namespace}" if namespace else ""
    return f"/{'api' if version == 'v1' else 'apis'}/{version}{scope}/{resource}/{name}".rstrip("/")


def target_of(reference: Json) -> str:
    return f"{reference.get('namespace', '')}/{reference.get('name')}".lstrip("/")


def polls(seconds: float = TIMEOUT) -> Iterator[None]:
    """Yields at growing intervals until the time is over."""
    end, pause = time.monotonic() + seconds, 0.005
    while time.monotonic() < end:
        time.sleep(pause)
        yield
        pause = min(pause * 1.5, 0.2)


def scheduled_condition(pod: Json) -> Json:
    conditions = pod.get("status", {}).get("conditions", [])
    return next((condition for condition in conditions if condition["type"] == "PodScheduled"), {})


def is_ignored(pod: Json, scheduler: str) -> bool:
    """Whether a scheduler must not touch this stored pod."""
    return bool(pod["spec"].get("schedulingGates")) or pod["spec"]["schedulerName"] != scheduler


class Store:
    """Remembers what it has created, for `clear`. A refused request raises `Refused`."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.created: list[tuple[str, str]] = []

    def get(self, resource: str, target: str = "") -> Json:
        return checked(self.client.ask("GET", path(resource, target)))

    def patch(self, resource: str, target: str, body: Json) -> None:
        checked(self.client.ask("PATCH", path(resource, target), body, MERGE))

    def report(self, resource: str, target: str, status: Json) -> None:
        checked(self.client.ask("PATCH", f"{path(resource, target)}/status", {"status": status}, MERGE))

    def create(self, resource: str, target: str, body: Json) -> Json:
        version, kind = KINDS[resource]
        namespace, _, name = target.rpartition("/")
        body = body | {"apiVersion": version, "kind": kind, "metadata": body.get("metadata", {}) | {"name": name}}
        status = body.pop("status", None)

        stored = checked(self.client.ask("POST", path(resource, f"{namespace}/"), body))
        self.created.append((resource, target))
        if status:
            self.report(resource, target, status)
        return stored

    def create_pod(self, target: str, body: Json) -> None:
        """Also creates the pod's `claims`. With `steering`, it applies that patch and then removes the gates."""
        pod = deepcopy(body)
        claims, steering = pod.pop("claims", []), pod.pop("steering", None)
        name = target.partition("/")[2]
        for claim in claims:
            source: Json = {"persistentVolumeClaim": {"claimName": f"{name}-{claim['name']}"}}
            if claim.get("ephemeral"):
                source = {"ephemeral": {"volumeClaimTemplate": {"spec": claim.get("spec")}}}
            pod.setdefault("spec", {}).setdefault("volumes", []).append({"name": claim["name"]} | source)

        uid = self.create("pods", target, pod)["metadata"]["uid"]
        owner = {"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid, "controller": True}
        for claim in claims:
            metadata = {"ownerReferences": [owner], "annotations": claim.get("annotations", {})}
            self.create(CLAIMS, f"{target}-{claim['name']}", {"metadata": metadata, "spec": claim.get("spec")})

        if steering is not None:
            self.patch("pods", target, steering)
            self.patch("pods", target, {"spec": {"schedulingGates": None}})

    def terminate(self, resource: str, target: str) -> None:
        """Without kubelets and controllers, a bound pod or an object with a finalizer stays."""
        checked(self.client.ask("DELETE", path(resource, target)))

    def remove(self, resource: str, target: str) -> None:
        answer = self.client.ask("DELETE", f"{path(resource, target)}?gracePeriodSeconds=0")
        if answer.status != 404 and checked(answer).get("metadata", {}).get("finalizers"):
            self.patch(resource, target, {"metadata": {"finalizers": None}})

    def clear(self) -> None:
        while self.created:
            self.remove(*self.created.pop(0))

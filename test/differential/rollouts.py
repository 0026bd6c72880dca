"""What the controllers of workloads write, without names and times that each side chooses."""

import re
from collections import Counter
from typing import Any

from .both import Side

KINDS = {
    "deployments": ("apps/v1", "Deployment"),
    "replicasets": ("apps/v1", "ReplicaSet"),
    "statefulsets": ("apps/v1", "StatefulSet"),
    "daemonsets": ("apps/v1", "DaemonSet"),
    "controllerrevisions": ("apps/v1", "ControllerRevision"),
    "jobs": ("batch/v1", "Job"),
    "replicationcontrollers": ("v1", "ReplicationController"),
}
"""By plural."""
NOUNS = KINDS.keys() - {"controllerrevisions"}
"""What users create."""

HASHES = ("pod-template-hash", "controller-revision-hash", "controller.kubernetes.io/hash")
UIDS = ("controller-uid", "batch.kubernetes.io/controller-uid")
REVISIONS = ("currentRevision", "updateRevision")
TIMES = ("startTime", "completionTime")


def path(namespace: str, noun: str) -> str:
    group = KINDS[noun][0]
    return f"/{'api' if group == 'v1' else 'apis'}/{group}/namespaces/{namespace}/{noun}"


def view(side: Side, namespace: str) -> dict[tuple[str, str], Any]:
    """By kind and a name that both sides share."""
    seen: dict[tuple[str, str], Any] = {}
    for noun, (_, kind) in KINDS.items():
        for item in side.client.ask("GET", path(namespace, noun)).body.get("items") or []:
            metadata = item["metadata"]
            seen[kind, shared_name(item)] = {
                "labels": known(metadata.get("labels")),
                "annotations": known(metadata.get("annotations")),
                "owner": owner(metadata),
                "replicas": item.get("spec", {}).get("replicas"),
                "status": status(item.get("status") or {}),
            }
    pods = side.client.ask("GET", f"/api/v1/namespaces/{namespace}/pods").body["items"]
    for text, number in Counter(map(pod, pods)).items():
        seen["Pod", text] = number
    return seen


def shared_name(item: dict[str, Any]) -> str:
    """Names with hashes become the owner's, with the number of the revision."""
    metadata = item["metadata"]
    owners = metadata.get("ownerReferences")
    if not owners:
        return str(metadata["name"])
    revision = item.get("revision") or (metadata.get("annotations") or {}).get("deployment.kubernetes.io/revision")
    return f"{owners[0]['name']}, revision {revision}"


def owner(metadata: dict[str, Any]) -> list[dict[str, Any]]:
    keys = ("apiVersion", "kind", "controller", "blockOwnerDeletion")
    return [{key: reference.get(key) for key in keys} for reference in metadata.get("ownerReferences") or []]


def known(values: dict[str, str] | None) -> dict[str, str]:
    return {key: value for key, value in (values or {}).items() if key not in (*HASHES, *UIDS)}


def status(value: dict[str, Any]) -> dict[str, Any]:
    plain = {key: item for key, item in value.items() if key not in (*REVISIONS, "conditions", "observedGeneration")}
    for key in TIMES:
        if key in plain:
            plain[key] = "(a time)"
    for condition in value.get("conditions") or []:
        texts = [condition["status"], condition.get("reason", ""), condition.get("message", "")]
        plain[f"condition {condition['type']}"] = [without_hash(text) for text in texts]
    if "currentRevision" in value:
        plain["is updated"] = value["currentRevision"] == value["updateRevision"]
    return plain


def without_hash(text: str) -> str:
    return re.sub(r"-[bcdfghjklmnpqrstvwxz2456789]{4,10}\b", "-HASH", text)


def pod(item: dict[str, Any]) -> str:
    metadata, spec = item["metadata"], item["spec"]
    owners = metadata.get("ownerReferences") or [{"kind": "nothing"}]
    shared = known(metadata.get("labels"))
    if owners[0]["kind"] != "DaemonSet":
        # Each side chooses the node, and with it the zone.
        shared.pop("topology.kubernetes.io/zone", None)
    labels = " ".join(f"{key}={value}" for key, value in sorted(shared.items()))
    image = spec["containers"][0]["image"]
    node = spec.get("nodeName") if owners[0]["kind"] == "DaemonSet" else ""
    return f"of {owners[0]['kind']}, {labels}, {image}, {item['status'].get('phase')} {node}".strip()

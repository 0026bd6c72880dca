"""What is compared of a case's objects, without the names and times that each side chooses."""

from collections import Counter

from .. import rollouts
from ..case import Json
from ..difference import MISSING, Difference, fields
from ..slices import text
from . import taints
from .cache import Objects

# Bound pods are numbered in this annotation. It also decides which one a ReplicaSet deletes, instead of their UIDs.
NUMBER = "controller.kubernetes.io/pod-deletion-cost"
INDEXES = ("apps.kubernetes.io/pod-index", "batch.kubernetes.io/job-completion-index")


def conditions(item: Json) -> dict[str, Json]:
    return {condition["type"]: condition for condition in item.get("status", {}).get("conditions") or []}


def status_of(item: Json, condition: str) -> str:
    return conditions(item).get(condition, {}).get("status", "")


def is_terminating(pod: Json) -> bool:
    return "deletionTimestamp" in pod["metadata"]


def has_finished(pod: Json) -> bool:
    return pod["status"]["phase"] in ("Succeeded", "Failed")


def number(pod: Json) -> str:
    return (pod["metadata"].get("annotations") or {}).get(NUMBER, "")


def pinned_node(pod: Json) -> str:
    """The node that a DaemonSet has chosen."""
    if "affinity" not in pod["spec"]:
        return ""
    required = pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    return required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0]


def pods(objects: Objects) -> dict[str, Json]:
    """By a name that both sides share, in its order. Unbound pods that differ only in its suffix are equivalent."""
    named = {}
    seen: Counter[str] = Counter()
    for (kind, _), pod in objects.items():
        if kind == "Pod":
            labels, image = pod["metadata"]["labels"], pod["spec"]["containers"][0]["image"]
            words = (labels["app"], *map(labels.get, INDEXES), image, pinned_node(pod), f"#{number(pod)}")
            name = " ".join(filter(None, words))
            seen[name] += 1
            named[name if number(pod) else f"{name}unbound-{seen[name]}"] = pod
    return dict(sorted(named.items()))


def view(objects: Objects) -> Objects:
    seen: Objects = {("Pod", name): pod_view(pod) for name, pod in pods(objects).items()}
    for (kind, name), item in objects.items():
        match kind:
            case "Pod" | "Service":
                pass
            case "Node":
                seen[kind, name] = node_view(item)
            case "EndpointSlice":
                entry = seen.setdefault((kind, item["metadata"]["labels"]["kubernetes.io/service-name"]), {})
                for endpoint in item.get("endpoints") or []:
                    shown = {key: endpoint.get(key) for key in ("conditions", "nodeName", "zone")}
                    entry[f"endpoints[{endpoint['addresses'][0]}]"] = shown
            case "Endpoints":
                subsets = item.get("subsets") or []
                seen[kind, name] = {
                    key: sorted(address["ip"] for subset in subsets for address in subset.get(key) or [])
                    for key in ("addresses", "notReadyAddresses")
                }
            case _:
                seen[kind, rollouts.shared_name(item)] = {"status": rollouts.status(item.get("status") or {})}
    return seen


def condition_views(item: Json) -> dict[str, Json]:
    return {
        f"condition {name}": {key: condition.get(key) or "" for key in ("status", "reason", "message")}
        for name, condition in conditions(item).items()
    }


def node_view(node: Json) -> Json:
    shown = sorted(f"{taint['key']}:{taint['effect']}" for taint in taints.of(node))
    heartbeats = {name: condition.get("lastHeartbeatTime") for name, condition in conditions(node).items()}
    # While the kubelet reports, they change all the time.
    is_silent = status_of(node, "Ready") == "Unknown"
    return condition_views(node) | {"taints": " ".join(shown), "lastHeartbeatTime": is_silent and heartbeats["Ready"]}


def pod_view(pod: Json) -> Json:
    return condition_views(pod) | {
        "nodeName": pod["spec"].get("nodeName"),
        "tolerations": sorted(map(text, pod["spec"].get("tolerations") or [])),
        "deletionGracePeriodSeconds": pod["metadata"].get("deletionGracePeriodSeconds"),
        "finalizers": pod["metadata"].get("finalizers") or [],
        "phase": pod["status"]["phase"],
        "podIP": pod["status"].get("podIP"),
    }


def is_rolled_out(objects: Objects) -> bool:
    """Whether the Deployment has observed its spec, and has only updated and available pods (`DeploymentComplete`)."""
    deployment = objects.get(("Deployment", "deployment"))
    if not deployment:
        return True
    status = deployment["status"]
    counts = {status.get(name, 0) for name in ("replicas", "updatedReplicas", "availableReplicas")}
    is_observed = status.get("observedGeneration") == deployment["metadata"]["generation"]
    return is_observed and counts == {deployment["spec"]["replicas"]}


def compare(kubernetes: Objects, svcnet: Objects) -> list[Difference]:
    """Nodes and pods come first, because their differences cause the others."""
    found = []
    for key in sorted(kubernetes.keys() | svcnet.keys(), key=lambda key: (key[0] not in ("Node", "Pod"), key)):
        kind, name = key
        if key not in svcnet:
            found.append(Difference(kind, "", "exists in Kubernetes only", name, MISSING))
        elif key not in kubernetes:
            found.append(Difference(kind, "", "exists in svcnet only", MISSING, name))
        else:
            found += fields(kind, kubernetes[key], svcnet[key])
    return found

"""Taints and tolerations."""

from ..case import Json

NOT_READY = "node.kubernetes.io/not-ready"
UNREACHABLE = "node.kubernetes.io/unreachable"
UNSCHEDULABLE = "node.kubernetes.io/unschedulable"
OUT_OF_SERVICE = "node.kubernetes.io/out-of-service"
# By the status of the condition Ready.
FAILURES = {"False": NOT_READY, "Unknown": UNREACHABLE}
# By the type of a condition that is true.
PROBLEMS = {
    "MemoryPressure": "node.kubernetes.io/memory-pressure",
    "DiskPressure": "node.kubernetes.io/disk-pressure",
    "PIDPressure": "node.kubernetes.io/pid-pressure",
    "NetworkUnavailable": "node.kubernetes.io/network-unavailable",
}
MANAGED = {UNSCHEDULABLE, *FAILURES.values(), *PROBLEMS.values()}
# A toleration of up to this many seconds expires during a step. A longer one outlasts the case.
BRIEF = 2


def of(node: Json) -> list[Json]:
    return node.get("spec", {}).get("taints") or []


def toleration(pod: Json, taint: Json) -> Json:
    """The first one that matches, or None. All tolerations of this part have the operator `Exists`."""
    for candidate in pod["spec"].get("tolerations") or []:
        if all(candidate.get(field) in (None, "", taint[field]) for field in ("key", "effect")):
            return candidate
    return None


def evicts(node: Json, pod: Json) -> bool:
    matches = [toleration(pod, taint) for taint in of(node) if taint["effect"] == "NoExecute"]
    return any(match is None or match.get("tolerationSeconds", BRIEF + 1) <= BRIEF for match in matches)


def admits(node: Json, pod: Json) -> bool:
    return all(toleration(pod, taint) for taint in of(node)) and not evicts(node, pod)

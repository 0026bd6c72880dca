"""A case: a random cluster, the pods to schedule in it, and changes. It omits what defaults/scheduler.md lists."""

from ..case import COMPARE, Case, Json, Step
from . import pods, storage
from .draw import (
    EFFECTS,
    HOST,
    NAMESPACE_LABELS,
    NAMESPACES,
    NODE_LABELS,
    NODES,
    POD_LABELS,
    REGION,
    TAINTS,
    Draw,
    hostname,
)

SCHEDULE = "schedule"
PENDING_PODS = 40


def case(seed: str) -> Case:
    draw = Draw(seed)
    steps = [label_namespace(draw, name) for name in NAMESPACES]
    steps += [Step("create priorityclasses", name, {"value": value}) for name, value in pods.PRIORITIES.items()]
    steps += [runtime_class(draw), *(node(draw, name) for name in NODES), *storage.storage(draw)]

    existing = [existing_pod(draw, f"existing-{index}") for index in range(draw.randint(3, 14))]
    steps += existing
    steps += [Step("terminate pods", pod.target) for pod in existing if draw.chance(0.2)]
    for index in range(PENDING_PODS):
        steps.append(Step(SCHEDULE, f"{draw.namespace()}/pending-{index}", pods.pending_pod(draw)))
    # With a single change, no other event can stand in for a missing trigger.
    return (*steps, COMPARE, change(draw, existing))


def label_namespace(draw: Draw, name: str) -> Step:
    labels = dict.fromkeys(NAMESPACE_LABELS) | draw.labels(NAMESPACE_LABELS)
    return Step("patch namespaces", name, {"metadata": {"labels": labels}})


def runtime_class(draw: Draw) -> Step:
    scheduling = draw.some(0.3, nodeSelector={REGION: "r0"}, tolerations=[pods.toleration(draw)])
    body = {"handler": "sandbox", "overhead": {"podFixed": pods.amounts(draw)}, "scheduling": scheduling}
    return Step("create runtimeclasses", pods.RUNTIME, body)


def node_spec(draw: Draw) -> Json:
    taints = [
        {"key": key, "value": draw.choice(values), "effect": draw.choice(EFFECTS)}
        for key, values in TAINTS.items()
        if draw.chance(0.12)
    ]
    return {"taints": taints, "unschedulable": draw.chance(0.08)}


def allocatable(draw: Draw) -> Json:
    optional = {pods.CARD: draw.one("1", "2"), "hugepages-2Mi": draw.one("2Mi", "4Mi", "10Mi")}
    return draw.some(0.7, **optional) | {
        "cpu": draw.one("1500m", "2", "3", "4"),
        "memory": draw.one("2G", "2Gi", "3Gi", "4Gi"),
        "ephemeral-storage": draw.one("1Gi", "2Gi"),
        "pods": draw.one("3", "5", "110", "110", "110"),
    }


def node(draw: Draw, name: str) -> Step:
    metadata = {"labels": draw.labels(NODE_LABELS) | {HOST: hostname(name)}}
    body = {"metadata": metadata, "spec": node_spec(draw), "status": {"allocatable": allocatable(draw)}}
    return Step("create nodes", name, body)


def existing_pod(draw: Draw, name: str) -> Step:
    return Step("create pods", f"{draw.namespace()}/{name}", pods.existing_pod(draw))


def change(draw: Draw, existing: list[Step]) -> Step:
    if draw.chance(0.3):
        return existing_pod(draw, "late")

    pod, name = draw.choice(existing).target, draw.choice(NODES)
    specs = (step.body["spec"] for step in existing)
    if draw.chance(0.1) and not any(spec.get("nodeName") == name and "volumes" in spec for spec in specs):
        return Step("remove nodes", name)

    return draw.one(
        Step("terminate pods", pod),
        Step("remove pods", pod),
        Step("patch pods", pod, {"metadata": {"labels": {"app": draw.choice(POD_LABELS["app"])}}}),
        Step("patch nodes", name, {"metadata": {"labels": draw.labels(NODE_LABELS)}}),
        Step("patch nodes", name, {"spec": node_spec(draw)}),
        Step("report nodes", name, {"allocatable": allocatable(draw)}),
        Step("remove csinodes", name),
        Step("remove volumeattachments", "attached-0"),
        Step("terminate persistentvolumes", "static-4"),
        label_namespace(draw, draw.namespace()),
        storage.static_volume(draw, 9),
        storage.capacity(draw, 9),
    )

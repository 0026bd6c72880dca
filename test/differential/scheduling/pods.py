"""Random pods. Each function of `FEATURES` sets the fields that one plugin of kube-scheduler reads."""

from collections.abc import Callable, Sequence

from ..case import Json
from .draw import (
    EFFECTS,
    HOST,
    NAMESPACE_LABELS,
    NAMESPACES,
    NODE_LABELS,
    NODES,
    OPERATORS,
    POD_LABELS,
    TAINTS,
    ZONE,
    Draw,
)
from .storage import SHARED_CLAIMS, own_claims

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
TOPOLOGY_KEYS = (HOST, ZONE, "rack")
GATES = [{"name": "example.com/queue"}]
PRIORITIES = {"scheduler-low": -10, "scheduler-high": 10}
RUNTIME = "scheduler-sandbox"
CARD = "example.com/card"


def amounts(draw: Draw) -> Json:
    return {"cpu": draw.one("0", "250m", "0.5", "1"), "memory": draw.one("0", "256Mi", "500M", "1Gi")}


def add_init_containers(draw: Draw, spec: Json) -> list[Json]:
    """Returns all containers."""
    names = [f"init-{index}" for index in range(draw.randint(0, 3))]
    init = [{"name": name, "image": "app"} | draw.some(0.5, restartPolicy="Always") for name in names]
    return [*spec.setdefault("initContainers", init), *spec["containers"]]


def resources(draw: Draw, pod: Json) -> None:
    spec = pod["spec"]
    is_pod_level = draw.chance(0.25)
    for container in add_init_containers(draw, spec):
        # The containers must stay below the pod's amounts.
        standard = {"cpu": draw.one("0", "100m"), "memory": "64Mi"} if is_pod_level else amounts(draw)
        standard = draw.some(0.6, **standard)
        limits = draw.some(0.12, **{CARD: draw.one("0", "1"), "ephemeral-storage": "1Gi"})
        if standard and draw.chance(0.12):
            limits["hugepages-2Mi"] = "2Mi"
        container["resources"] = draw.one({"requests": standard, "limits": limits}, {"limits": standard | limits})

    if is_pod_level:
        requests = draw.some(0.5, cpu=draw.one("500m", "2"), memory=draw.one("512Mi", "2Gi"))
        limits = draw.some(0.6, cpu=draw.one("2", "3"), memory=draw.one("2Gi", "3Gi"))
        if limits and draw.chance(0.2):
            limits["hugepages-2Mi"] = "10Mi"
        spec["resources"] = {"requests": requests, "limits": limits}
    # Admission copies the overhead, the node selector and the tolerations of the class.
    spec |= draw.some(0.25, runtimeClassName=RUNTIME)


def resize_status(draw: Draw, spec: Json) -> Json:
    """What a kubelet reports while the actual requests differ from those of the spec."""

    def statuses(containers: list[Json]) -> list[Json]:
        return [
            {"name": container["name"], "image": "app", "imageID": "", "ready": False, "restartCount": 0}
            | draw.some(0.7, resources={"requests": amounts(draw)}, allocatedResources=amounts(draw))
            for container in containers
        ]

    pending = {"type": "PodResizePending", "status": "True", "reason": draw.one("Deferred", "Infeasible")}
    return draw.some(0.7, conditions=[pending]) | {
        "containerStatuses": statuses(spec["containers"]),
        "initContainerStatuses": statuses(spec.get("initContainers", [])),
    }


def ports(draw: Draw, pod: Json) -> None:
    spec = pod["spec"]
    spec |= draw.some(0.2, hostNetwork=True)
    containers = add_init_containers(draw, spec)
    for number in draw.few((80, 443)):
        port = {"containerPort": number} | draw.some(0.8, hostPort=number)
        port |= draw.some(0.3, protocol=draw.one("TCP", "UDP", "SCTP"))
        # `::` beside another IPv6 address differs on purpose.
        ipv6 = "::" if number == 80 else "2001:db8::1"
        port |= draw.some(0.6, hostIP=draw.one("0.0.0.0", "192.0.2.1", "192.0.2.2", ipv6))
        draw.choice(containers).setdefault("ports", []).append(port)


def toleration(draw: Draw) -> Json:
    key = draw.choice(list(TAINTS))
    equal = {"key": key, "value": draw.choice(TAINTS[key])} | draw.some(0.5, operator="Equal")
    effect = draw.one({}, {}, {"effect": draw.choice(EFFECTS)}, {"effect": "NoExecute", "tolerationSeconds": 0})
    return draw.one(equal, {"key": key, "operator": "Exists"}, {"operator": "Exists"}) | effect


def tolerations(draw: Draw, pod: Json) -> None:
    pod["spec"]["tolerations"] = [toleration(draw) for _ in draw.times()]


def node_term(draw: Draw) -> Json:
    name = {"key": "metadata.name", "operator": draw.one("In", "NotIn"), "values": [draw.choice(NODES)]}
    return draw.some(0.75, matchExpressions=draw.node_expressions()) | draw.some(0.35, matchFields=[name])


def node_affinity(draw: Draw, pod: Json) -> None:
    spec = pod["spec"]
    spec |= draw.some(0.25, nodeSelector={ZONE: draw.choice(NODE_LABELS[ZONE])})
    affinity = draw.some(0.8, **{REQUIRED: {"nodeSelectorTerms": [node_term(draw) for _ in draw.times()]}})
    affinity |= draw.some(0.2, **{PREFERRED: [{"weight": 1, "preference": node_term(draw)}]})
    spec.setdefault("affinity", {})["nodeAffinity"] = affinity


def pod_selector(draw: Draw, key_fields: tuple[str, ...], *, may_be_empty: bool) -> Json:
    if draw.chance(0.05):
        return {}

    # kube-apiserver refuses a key that occurs twice.
    keys = {field: [key] for field, key in zip(key_fields, draw.sample(("hash", "tenant"), len(key_fields)))}
    keys = draw.some(0.25, **keys)
    vocabulary = {key: values for key, values in POD_LABELS.items() if [key] not in keys.values()}
    return keys | {"labelSelector": {} if may_be_empty and draw.chance(0.15) else draw.selector(vocabulary)}


def pod_term(draw: Draw, namespace_operators: Sequence[str] = ("In", "Exists")) -> Json:
    """In the term of a pending pod, kube-scheduler lets `NotIn` and `DoesNotExist` select every namespace."""
    term = pod_selector(draw, ("matchLabelKeys", "mismatchLabelKeys"), may_be_empty=True)
    selector = {} if draw.chance(0.25) else draw.selector(NAMESPACE_LABELS, namespace_operators)
    term |= draw.some(0.25, namespaces=draw.few(NAMESPACES), namespaceSelector=selector)
    return term | {"topologyKey": draw.choice(TOPOLOGY_KEYS)}


def pod_affinity(draw: Draw, pod: Json) -> None:
    for field in draw.one(["podAffinity"], ["podAffinity"], ["podAntiAffinity"], ["podAffinity", "podAntiAffinity"]):
        affinity = draw.some(0.9, **{REQUIRED: [pod_term(draw) for _ in draw.times()]})
        affinity |= draw.some(0.2, **{PREFERRED: [{"weight": 1, "podAffinityTerm": pod_term(draw)}]})
        pod["spec"].setdefault("affinity", {})[field] = affinity


def spread(draw: Draw, pod: Json) -> None:
    spec = pod["spec"]
    spec["topologySpreadConstraints"] = []
    for key in draw.few(TOPOLOGY_KEYS):
        # kube-scheduler's empty selector counts nominated pods alone, and none of them has the high priority.
        outranks_nominees = spec.get("priorityClassName") == "scheduler-high"
        rule = pod_selector(draw, ("matchLabelKeys",), may_be_empty=outranks_nominees)
        rule |= {"topologyKey": key, "maxSkew": draw.one(1, 1, 1, 2), "whenUnsatisfiable": "ScheduleAnyway"}
        if draw.chance(0.9):
            rule |= {"whenUnsatisfiable": "DoNotSchedule"} | draw.some(0.25, minDomains=draw.randint(1, 5))
        policies = {field: draw.one("Honor", "Ignore") for field in ("nodeAffinityPolicy", "nodeTaintsPolicy")}
        spec["topologySpreadConstraints"].append(rule | draw.some(0.7, **policies))

    if draw.chance(0.3):
        node_affinity(draw, pod)


def disks(draw: Draw, pod: Json) -> None:
    name = draw.one("one", "one", "two")
    sources: Json = {
        "iscsi": {"iqn": f"iqn.2026-01.com.example:{name}", "targetPortal": "192.0.2.1", "lun": draw.one(0, 1)},
        "gcePersistentDisk": {"pdName": name},
        "awsElasticBlockStore": {"volumeID": name},
        "rbd": {"image": name, "monitors": draw.few(("m1", "m2"))} | draw.some(0.5, pool=draw.one("rbd", "other")),
        "csi": {"driver": "limited.example.com"},
    }
    for field in draw.few(list(sources)):
        volume = {"name": field.lower(), field: sources[field] | draw.some(0.5, readOnly=True)}
        pod["spec"].setdefault("volumes", []).append(volume)


def claims(draw: Draw, pod: Json) -> None:
    if draw.chance(0.55):
        pod["claims"] = own_claims(draw)
    if "claims" not in pod or draw.chance(0.25):
        for name in draw.few(SHARED_CLAIMS):
            pod["spec"].setdefault("volumes", []).append({"name": name, "persistentVolumeClaim": {"claimName": name}})


Feature = Callable[[Draw, Json], None]
FEATURES: tuple[Feature, ...] = (resources, ports, tolerations, node_affinity, pod_affinity, spread, disks, claims)


def new_pod(draw: Draw, features: list[Feature]) -> Json:
    spec = {"containers": [{"name": f"main-{index}", "image": "app"} for index in draw.times()]}
    spec |= draw.some(0.6, priorityClassName=draw.choice(list(PRIORITIES)))
    pod = {"metadata": {"labels": draw.labels(POD_LABELS)}, "spec": spec}
    for feature in FEATURES:
        if feature in features:
            feature(draw, pod)
    return pod


def existing_pod(draw: Draw) -> Json:
    """A pod that has a node, or is nominated for one."""
    node = "gone" if draw.chance(0.05) else draw.choice(NODES)
    # kube-scheduler forgets the exclusive claims of a pod whose node is gone.
    omitted = (pod_affinity, claims) if node == "gone" else (pod_affinity,)
    pod = new_pod(draw, [feature for feature in FEATURES if feature not in omitted and draw.chance(0.45)])
    spec = pod["spec"]
    # This is rare, because one term can keep most pending pods out of a whole zone.
    if draw.chance(0.1):
        spec["affinity"] = {"podAntiAffinity": {REQUIRED: [pod_term(draw, OPERATORS) for _ in draw.times()]}}

    if spec.get("priorityClassName") != "scheduler-high" and draw.chance(0.2):
        # kube-scheduler obeys the anti-affinity of a nominated pod only if some other term applies too.
        spec.pop("affinity", None)
        return pod | {"status": {"nominatedNodeName": node}}

    spec["nodeName"] = node
    status = {"phase": draw.choices(("Running", "Pending", "Succeeded", "Failed"), (14, 4, 1, 1))[0]}
    return pod | {"status": status | (resize_status(draw, spec) if draw.chance(0.2) else {})}


def pending_pod(draw: Draw) -> Json:
    """Has few features, because each rejection hides the answers of the other filters."""
    weighted = (*FEATURES, resources, pod_affinity, spread, spread, claims, claims)
    pod = new_pod(draw, [draw.choice(weighted) for _ in draw.times()] + draw.one([], [tolerations]))
    pod["spec"] |= draw.some(0.03, schedulingGates=GATES, schedulerName=draw.one("default-scheduler", "other"))
    if "schedulingGates" in pod["spec"] and draw.chance(0.6):
        pod["steering"] = {"spec": {"nodeSelector": {"rack": draw.choice(NODE_LABELS["rack"])}}}
    return pod

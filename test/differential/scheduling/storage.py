"""Random classes, volumes, claims and CSI objects. No binder runs, so they are created in their final state."""

from ..case import Json, Step
from .draw import NAMESPACES, NODE_LABELS, NODES, REGION, ZONE, Draw

LIMITED = "limited.example.com"
MEASURED = "measured.example.com"
SELECTED_NODE = "volume.kubernetes.io/selected-node"
SHARED_CLAIMS = tuple(f"shared-{index}" for index in range(5))
MODES = ("ReadWriteOnce", "ReadWriteMany")
VOLUME_LABELS = {"speed": ("fast", "slow")}
ZONE_LABELS = {
    ZONE: ("z0", "z1__z2", "z0____z1"),
    REGION: ("r0", "r1"),
    "failure-domain.beta.kubernetes.io/zone": ("z1", "z0__z2"),
}


def storage(draw: Draw) -> list[Step]:
    steps = classes(draw)
    steps += [Step("create csidrivers", MEASURED, {"spec": {"storageCapacity": draw.chance(0.85)}})]
    steps += [csi_node(draw, node) for node in NODES if draw.chance(0.85)]
    steps += [capacity(draw, index) for index in range(3)]
    steps += [static_volume(draw, index) for index in range(5)]
    for name in SHARED_CLAIMS:
        steps += bound_claim(draw, name)
    for index in draw.times():
        steps += attachment(draw, f"attached-{index}")
    return steps


def classes(draw: Draw) -> list[Step]:
    waits = {"volumeBindingMode": "WaitForFirstConsumer"}
    topologies = [
        {"matchLabelExpressions": [{"key": key, "values": draw.few(NODE_LABELS[key])}]}
        for key in draw.few((ZONE, REGION))
    ]
    bodies = {
        "static": waits | {"provisioner": "kubernetes.io/no-provisioner"},
        "plain": waits | {"provisioner": LIMITED},
        "zonal": waits | {"provisioner": draw.one(LIMITED, MEASURED), "allowedTopologies": topologies},
        "measured": waits | {"provisioner": MEASURED},
        "immediate": {"provisioner": LIMITED},
    }
    return [Step("create storageclasses", name, body) for name, body in bodies.items()]


def csi_node(draw: Draw, node: str) -> Step:
    drivers = [
        {"name": driver, "nodeID": "id"} | draw.some(probability, allocatable={"count": draw.randint(0, 4)})
        for driver, probability in ((LIMITED, 0.8), (MEASURED, 0.2))
    ]
    return Step("create csinodes", node, {"spec": {"drivers": drivers}})


def capacity(draw: Draw, index: int) -> Step:
    body = {"storageClassName": draw.one("measured", "measured", "zonal")}
    topology = {} if draw.chance(0.2) else draw.selector(NODE_LABELS)
    body |= draw.some(0.9, nodeTopology=topology, capacity=draw.one("0", "2Gi", "3G", "9Gi"))
    body |= draw.some(0.3, maximumVolumeSize=draw.one("1Gi", "3Gi"))
    return Step("create csistoragecapacities", f"{draw.namespace()}/capacity-{index}", body)


def volume_spec(draw: Draw, handle: str) -> Json:
    csi = {"csi": {"driver": draw.one(LIMITED, LIMITED, MEASURED), "volumeHandle": handle}}
    spec = {"capacity": {"storage": "1Gi"}, "accessModes": draw.few(MODES)}
    terms = [{"matchExpressions": draw.node_expressions()} for _ in draw.times()]
    spec |= draw.some(0.5, nodeAffinity={"required": {"nodeSelectorTerms": terms}})
    return spec | (csi if draw.chance(0.85) else {"hostPath": {"path": "/data"}})


def static_volume(draw: Draw, index: int) -> Step:
    name = f"static-{index}"
    spec = volume_spec(draw, name) | {"storageClassName": draw.one("static", "static", "static", "zonal")}
    # All sizes differ, because kube-scheduler chooses among equal volumes at random.
    spec["capacity"] = {"storage": f"{index + 1}Gi"}
    spec |= draw.some(0.1, volumeMode="Block", claimRef={"namespace": NAMESPACES[0], "name": "other"})
    if "csi" in spec:
        spec |= draw.some(0.1, volumeAttributesClassName="gold")
    body = {"metadata": {"labels": draw.labels(VOLUME_LABELS)}, "spec": spec, "status": {"phase": "Available"}}
    return Step("create persistentvolumes", name, body)


def bound_claim(draw: Draw, name: str) -> list[Step]:
    spec = volume_spec(draw, draw.one(name, name, "alias")) | draw.some(0.2, accessModes=["ReadWriteOncePod"])
    volume = {
        "metadata": {"labels": draw.some(0.15, **draw.labels(ZONE_LABELS))},
        "spec": spec | {"claimRef": {"namespace": NAMESPACES[0], "name": name}},
        "status": {"phase": "Bound"},
    }
    request = {"accessModes": spec["accessModes"], "resources": {"requests": spec["capacity"]}}
    claim = {
        "metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}, "finalizers": ["example.com/hold"]},
        "spec": request | {"storageClassName": "", "volumeName": name},
        "status": {"phase": "Lost" if draw.chance(0.04) else "Bound"},
    }

    target = f"{NAMESPACES[0]}/{name}"
    steps = [Step("create persistentvolumes", name, volume), Step("create persistentvolumeclaims", target, claim)]
    return [*steps, Step("terminate persistentvolumeclaims", target)] if draw.chance(0.04) else steps


def attachment(draw: Draw, name: str) -> list[Step]:
    """A volume that is still attached, although its pod is gone."""
    volume = volume_spec(draw, name)
    driver = volume.get("csi", {}).get("driver", LIMITED)
    spec = {"attacher": driver, "nodeName": draw.choice(NODES), "source": {"persistentVolumeName": name}}
    return [
        Step("create persistentvolumes", name, {"spec": volume}),
        Step("create volumeattachments", name, {"spec": spec}),
    ]


def own_claims(draw: Draw) -> list[Json]:
    """The unbound claims that `Store.create_pod` creates for one pod."""
    claims = []
    for index in draw.times():
        (name,) = draw.choices(("static", "measured", "zonal", "plain", "immediate", "absent"), (14, 8, 6, 6, 1, 1))
        spec = {
            "storageClassName": name,
            "accessModes": [draw.choice(MODES)],
            "resources": {"requests": {"storage": f"{draw.randint(1, 3)}Gi"}},
        }
        spec |= draw.some(0.1, volumeMode="Block", volumeAttributesClassName="gold")
        spec |= draw.some(0.2, selector=draw.selector(VOLUME_LABELS))
        claim = {"name": f"own-{index}", "spec": spec} | draw.some(0.3, ephemeral=True)
        # The first claim stays without a node, so that svcnet's choice causes a write.
        if index > 0 and name == "plain":
            claim |= draw.some(0.6, annotations={SELECTED_NODE: draw.choice(NODES)})
        claims.append(claim)
    return claims

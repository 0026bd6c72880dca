"""Cases about the Node authorizer and NodeRestriction."""

from collections.abc import Callable
from random import Random

from ..case import Json, Step
from .rbac import grant, request
from .request import ACCOUNTS, ADMIN, NAMESPACES, UID_OF, dry, node
from .resources import CONTENTS, MESSAGES, NAMES, POD, VERBS, Catalog, ask
from .server import merged

OWN, OTHER = "edge-1", "edge-2"
CALLER = node(OWN)
NAMESPACE = NAMESPACES[0]
PODS = ("pod-1", "pod-2", "pod-3")
AUDIENCES = ("", "vault", "storage")
DRIVER = "a.example"
ATTACHMENTS = "volumeattachments.storage.k8s.io"
UPDATES = ("update", "patch", "apply")
MIRROR = {"kubernetes.io/config.mirror": "hash"}
# svcnet accepts this in place of MIRROR, for pods that an agent runs without a kubelet.
REGISTERED = {"svcnet.io/not-for-kubelets": "true"}
NODE_LABELS = (
    *("example.com/rack", "kubernetes.io/hostname", "kubernetes.io/role", "k8s.io/a", "a.k8s.io/b", "notkubernetes.io/a"),
    *("kubelet.kubernetes.io/a", "node.kubernetes.io/a", "a.node.kubernetes.io/b", "topology.kubernetes.io/zone"),
    *("node-restriction.kubernetes.io/a", "a.node-restriction.kubernetes.io/b", "node-role.kubernetes.io/control-plane"),
)
CSI_SECRETS = ("nodePublishSecretRef", "nodeStageSecretRef", "nodeExpandSecretRef", "controllerPublishSecretRef")


def reads_case(random: Random, catalog: Catalog) -> list[Step]:
    """What a node may read depends on what its pods refer to."""
    steps = cluster(random, catalog)
    related = (
        "secrets",
        "secrets",
        "configmaps",
        "persistentvolumeclaims",
        "persistentvolumes",
        "serviceaccounts",
        "pods",
        "nodes",
        ATTACHMENTS,
    )
    known = {
        "pods": PODS,
        "nodes": (OWN, OTHER),
        "serviceaccounts": ACCOUNTS,
        "persistentvolumeclaims": (*NAMES, "pod-1-scratch"),
    }

    for number in range(45):
        if number == 30:
            steps.append(Step(f"{ADMIN} delete", f"{catalog['pods'].path(NAMESPACE, PODS[0])}?gracePeriodSeconds=0"))
        key = random.choice(related)
        verb = random.choice(("get", "get", "get", "list", "watch", random.choice(VERBS)))
        namespace = NAMESPACE if random.random() < 0.8 else NAMESPACES[1]
        steps.append(ask(random, CALLER, catalog[key], verb, namespace, random.choice(known.get(key, NAMES))))

    for selector in (f"spec.nodeName={OWN}", f"spec.nodeName={OTHER}", f"spec.nodeName!={OTHER}"):
        steps.append(Step(f"{CALLER} {random.choice(('list', 'watch'))}", f"/api/v1/pods?fieldSelector={selector}"))
    return steps


def any_resource_case(random: Random, catalog: Catalog) -> list[Step]:
    # Half a node's identity gives none of its rights.
    caller = random.choice((CALLER, CALLER, CALLER, CALLER, f"system:node:{OWN}", "alice,system:nodes"))
    return [request(random, list(catalog.values()), caller) for _ in range(60)]


def writes_case(random: Random, catalog: Catalog) -> list[Step]:
    steps = cluster(random, catalog)
    if random.random() < 0.3:
        # NodeRestriction also limits what RBAC grants to a node.
        rules = [{"apiGroups": ["*"], "resources": ["*"], "verbs": list(VERBS)}]
        steps += grant(random, catalog, "everything", rules, [CALLER], cluster_wide=1)
    return steps + [random.choice(WRITES)(random, catalog) for _ in range(35)]


def cluster(random: Random, catalog: Catalog) -> list[Step]:
    """Two nodes with pods, and the objects that the pods may refer to."""

    def create(key: str, name: str, content: dict[str, Json]) -> Step:
        return catalog[key].write(ADMIN, "create", NAMESPACE, name, merged(CONTENTS[key], content))

    labels = {"labels": {random.choice(NODE_LABELS): "a"}}
    steps = [create("nodes", name, {"metadata": labels}) for name in (OWN, OTHER) if random.random() < 0.9]
    steps += [create(key, NAMES[0], {}) for key in ("secrets", "configmaps")]

    claim = random.choice(NAMES)
    secret = {random.choice(CSI_SECRETS): {"name": random.choice(NAMES), "namespace": random.choice(NAMESPACES)}}
    steps.append(
        create("persistentvolumes", NAMES[0], {"spec": {"claimRef": {"namespace": NAMESPACE, "name": claim}, "csi": secret}})
    )
    steps.append(create("persistentvolumeclaims", NAMES[0], {"spec": {"volumeName": NAMES[0]}}))
    steps.append(create(ATTACHMENTS, NAMES[0], {"spec": {"nodeName": random.choice((OWN, OTHER))}}))
    if random.random() < 0.5:
        steps.append(create("csidrivers.storage.k8s.io", DRIVER, {"spec": {"tokenRequests": [{"audience": AUDIENCES[2]}]}}))

    for name, host in zip(PODS, (OWN, OTHER, random.choice((OWN, ""))), strict=True):
        spec: dict[str, Json] = {"nodeName": host, "serviceAccountName": random.choice(ACCOUNTS)}
        for _ in range(random.randint(1, 4)):
            spec = combined(spec, reference(random))
        steps.append(create("pods", name, {"metadata": {"labels": {"app": "a"}}, "spec": spec}))
    return steps


def reference(random: Random) -> dict[str, Json]:
    """Part of a pod's spec that refers to another object."""
    name = random.choice(NAMES)
    named = {"name": name}
    token = {"serviceAccountToken": {"path": "token", "audience": random.choice(AUDIENCES[:2])}}
    volumes: dict[str, Json] = {
        "secret": {"secret": {"secretName": name}},
        "config": {"configMap": named},
        "projected": {"projected": {"sources": [{random.choice(("secret", "configMap")): named}]}},
        "token": {"projected": {"sources": [token]}},
        "claim": {"persistentVolumeClaim": {"claimName": name}},
        "scratch": {"ephemeral": {"volumeClaimTemplate": CONTENTS["persistentvolumeclaims"]}},
        "csi": {"csi": {"driver": DRIVER, "nodePublishSecretRef": named}},
        "flex": {"flexVolume": {"driver": "a/b", "secretRef": named}},
        "azure": {"azureFile": {"secretName": name, "shareName": "a"}},
    }
    environment = (
        {"env": [{"name": "A", "valueFrom": {random.choice(("secretKeyRef", "configMapKeyRef")): named | {"key": "a"}}}]},
        {"envFrom": [{random.choice(("secretRef", "configMapRef")): named}]},
    )

    choice = random.choice((*volumes, "token", "token", "claim", "claim", "containers", "initContainers", "imagePullSecrets"))
    if choice in volumes:
        return {"volumes": [{"name": choice} | volumes[choice]]}
    if choice == "imagePullSecrets":
        return {choice: [named]}
    return {choice: [{"name": choice.lower(), "image": "busybox"} | random.choice(environment)]}


def combined(spec: dict[str, Json], part: dict[str, Json]) -> dict[str, Json]:
    """The spec with the list items of `part`, which replace those of the same name."""
    ((field, items),) = part.items()
    by_name = {item["name"]: item for item in (*spec.get(field, []), *items)}
    return spec | {field: list(by_name.values())}


def mostly_own(random: Random) -> str:
    return OWN if random.random() < 0.8 else OTHER


def write_node(random: Random, catalog: Catalog) -> Step:
    owner = {"apiVersion": "v1", "kind": "Namespace", "name": NAMESPACE, "uid": f"{UID_OF}/api/v1/namespaces/{NAMESPACE}"}
    label = {"metadata": {"labels": {random.choice(NODE_LABELS): "b"}}}
    changes: tuple[dict[str, Json], ...] = (
        *(label, label, label),
        {"metadata": {"annotations": {"example.com/a": "b"}}},
        {"metadata": {"ownerReferences": [owner]}},
        {"spec": {"taints": random.choice(([], [{"key": "a", "effect": "NoSchedule"}]))}},
        {"spec": {"unschedulable": True}},
        {"spec": {"podCIDR": "10.1.200.0/24", "podCIDRs": ["10.1.200.0/24"]}},
        {"status": {"capacity": {"pods": "10"}}},
        {"status": {"volumesInUse": ["a"], "volumesAttached": [{"name": "a", "devicePath": ""}]}},
    )
    verb = random.choice((*UPDATES, "create", "delete", "unlabel"))
    resource = catalog[random.choice(("nodes", "nodes/status")) if verb not in ("create", "delete") else "nodes"]
    if verb == "delete":
        return Step(f"{CALLER} delete", dry(resource.path("", mostly_own(random))))
    if verb == "unlabel":
        return resource.write(CALLER, "patch", "", OWN, {"metadata": {"labels": None}}, is_dry=True)
    return resource.write(CALLER, verb, "", mostly_own(random), random.choice(changes), is_dry=True)


def create_pod(random: Random, catalog: Catalog) -> Step:
    """A valid mirror pod, or one with a single defect. Later steps request tokens for it."""
    owner = {"apiVersion": "v1", "kind": "Node", "name": OWN, "uid": f"{UID_OF}/api/v1/nodes/{OWN}", "controller": True}
    pod = {"metadata": {"annotations": MIRROR, "ownerReferences": [owner]}, "spec": POD | {"nodeName": OWN}}
    owners = (
        None,
        [owner | {"controller": False}],
        [owner | {"blockOwnerDeletion": True}],
        [owner | {"uid": f"{UID_OF}/api/v1/nodes/{OTHER}"}],
        [owner | {"name": OTHER}],
        [owner, owner | {"name": OTHER, "controller": False}],
    )
    defects: tuple[dict[str, Json], ...] = (
        *({}, {}),
        {"metadata": {"annotations": None}},
        {"metadata": {"ownerReferences": random.choice(owners)}},
        {"spec": {"nodeName": random.choice((OTHER, None))}},
        {"spec": {random.choice(("serviceAccountName", "serviceAccount")): ACCOUNTS[0]}},
        *({"spec": reference(random)}, {"spec": reference(random)}),
    )
    verb = random.choice(("create", "create", "create", "apply", "update"))
    return catalog["pods"].write(CALLER, verb, NAMESPACE, "mirror", merged(pod, random.choice(defects)), random.random() < 0.7)


def register_pod(random: Random, catalog: Catalog) -> Step:
    """intended.toml allows the pod named `registered` only."""
    pod = {"metadata": {"annotations": REGISTERED}, "spec": POD | {"nodeName": OWN}}
    defect = random.choice(({}, {"nodeName": OTHER}, {"serviceAccountName": ACCOUNTS[0]}, reference(random), reference(random)))
    name = "defective" if defect else "registered"
    return catalog["pods"].write(
        CALLER, random.choice(("create", "apply")), NAMESPACE, name, merged(pod, {"spec": defect}), is_dry=True
    )


def write_pod(random: Random, catalog: Catalog) -> Step:
    name = random.choice((*PODS, "mirror"))
    key = random.choice(("pods", "pods/status", "pods/status", "pods/status", "pods/eviction", "pods/binding", "delete"))
    if key == "delete":
        return Step(f"{CALLER} delete", dry(catalog["pods"].path(NAMESPACE, name)))
    if key in MESSAGES:
        return catalog[key].write(CALLER, "create", NAMESPACE, name, MESSAGES[key], is_dry=True)

    changes: tuple[dict[str, Json], ...] = (
        {"status": {"phase": "Running"}},
        {"metadata": {"labels": {"app": "b"}}},
        {"metadata": {"annotations": {"example.com/a": "b"}}},
        {"spec": {"activeDeadlineSeconds": 60}},
    )
    return catalog[key].write(CALLER, random.choice(UPDATES), NAMESPACE, name, random.choice(changes), is_dry=True)


def request_token(random: Random, catalog: Catalog) -> Step:
    pod = random.choice((PODS[0], PODS[0], *PODS, "mirror"))
    bound = {"apiVersion": "v1", "kind": "Pod", "name": pod, "uid": UID_OF + catalog["pods"].path(NAMESPACE, pod)}
    defects = (
        None,
        bound | {"uid": ""},
        bound | {"uid": UID_OF + catalog["pods"].path(NAMESPACE, PODS[1])},
        {"apiVersion": "v1", "kind": "Node", "name": OWN, "uid": f"{UID_OF}/api/v1/nodes/{OWN}"},
        {"apiVersion": "v1", "kind": "Secret", "name": NAMES[0]},
    )
    spec = {
        "boundObjectRef": bound if random.random() < 0.8 else random.choice(defects),
        "audiences": random.choice(([], [], [AUDIENCES[1]], [AUDIENCES[2]], list(AUDIENCES[1:]))),
    }
    content = merged(MESSAGES["serviceaccounts/token"], {"spec": spec})
    return catalog["serviceaccounts/token"].write(CALLER, "create", NAMESPACE, random.choice(ACCOUNTS), content, is_dry=True)


def write_named_after_node(random: Random, catalog: Catalog) -> Step:
    resource = catalog[random.choice(("leases.coordination.k8s.io", "csinodes.storage.k8s.io"))]
    namespace = "kube-node-lease" if random.random() < 0.8 else NAMESPACE
    verb = random.choice((*UPDATES, "create", "delete", "get"))
    if verb in ("delete", "get"):
        return Step(f"{CALLER} {verb}", resource.path(namespace, mostly_own(random)))
    caller = random.choice((CALLER, CALLER, CALLER, node(OTHER)))
    return resource.write(caller, verb, namespace, mostly_own(random), CONTENTS[resource.key])


def write_claim(random: Random, catalog: Catalog) -> Step:
    changes: tuple[dict[str, Json], ...] = (
        {"status": {"capacity": {"storage": "2Gi"}}},
        {"status": {"conditions": [{"type": "Resizing", "status": "True"}]}},
        {"status": {"allocatedResourceStatuses": {"storage": "NodeResizeInProgress"}}},
        {"status": {"allocatedResources": {"storage": "2Gi"}}},
        {"status": {"currentVolumeAttributesClassName": "a"}},
        {"status": {"phase": "Lost"}},
        {"metadata": {"labels": {"a": "b"}}},
    )
    resource = catalog["persistentvolumeclaims/status" if random.random() < 0.85 else "persistentvolumeclaims"]
    return resource.write(CALLER, random.choice(UPDATES), NAMESPACE, NAMES[0], random.choice(changes), is_dry=True)


def write_attachment(random: Random, catalog: Catalog) -> Step:
    resource = catalog[random.choice((ATTACHMENTS, f"{ATTACHMENTS}/status"))]
    return resource.write(CALLER, random.choice(UPDATES[:2]), "", NAMES[0], {"status": {"attached": True}}, is_dry=True)


def write_event(random: Random, catalog: Catalog) -> Step:
    about = {"kind": "Pod", "namespace": NAMESPACE, "name": PODS[0]}
    event = {"involvedObject": about, "reason": "Started", "source": {"host": mostly_own(random)}}
    return catalog["events"].write(CALLER, random.choice(("create", *UPDATES)), NAMESPACE, NAMES[0], event)


WRITES: tuple[Callable[[Random, Catalog], Step], ...] = (
    *(write_node, write_node, create_pod, create_pod, write_pod, write_pod, request_token, request_token),
    *(register_pod, write_named_after_node, write_claim, write_attachment, write_event),
)

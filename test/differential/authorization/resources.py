"""The resources in both servers' discovery, and random requests for them."""

from dataclasses import dataclass, replace
from random import Random

from ..case import Json, Step
from ..client import Client
from .request import ACCOUNTS, ANONYMOUS, NAMESPACES, dry, qualified, with_query

RBAC = "rbac.authorization.k8s.io"
VERBS = ("get", "list", "watch", "create", "update", "patch", "delete", "deletecollection")
# Cases create objects with the first name only.
NAMES = ("one", "two")
# The server would connect to a kubelet or a pod for these, so real requests name an object that does not exist.
CONNECTING = ("attach", "exec", "log", "portforward", "proxy")

POD = {"containers": [{"name": "main", "image": "busybox"}], "automountServiceAccountToken": False}
TEMPLATE = {"metadata": {"labels": {"app": "a"}}, "spec": POD}
WORKLOAD = {"spec": {"selector": {"matchLabels": {"app": "a"}}, "template": TEMPLATE}}
JOB = {"spec": {"template": {"spec": POD | {"restartPolicy": "Never"}}}}
STORAGE = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
BINDING = {"roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": "view"}}
# The smallest valid content of each resource that real requests write.
CONTENTS: dict[str, dict[str, Json]] = {
    "configmaps": {},
    "endpoints": {},
    "limitranges": {"spec": {"limits": []}},
    "namespaces": {},
    "nodes": {},
    "persistentvolumeclaims": {"spec": STORAGE | {"resources": {"requests": {"storage": "1Gi"}}}},
    "persistentvolumes": {
        "spec": STORAGE | {"capacity": {"storage": "1Gi"}, "csi": {"driver": "a.example", "volumeHandle": "a"}}
    },
    "pods": {"spec": POD},
    "podtemplates": {"template": TEMPLATE},
    "replicationcontrollers": {"spec": {"selector": {"app": "a"}, "template": TEMPLATE}},
    "resourcequotas": {},
    "secrets": {},
    "serviceaccounts": {},
    "services": {"spec": {"clusterIP": "None"}},
    "daemonsets.apps": WORKLOAD,
    "deployments.apps": WORKLOAD,
    "replicasets.apps": WORKLOAD,
    "statefulsets.apps": WORKLOAD,
    "cronjobs.batch": {"spec": {"schedule": "0 0 1 1 *", "jobTemplate": JOB}},
    "jobs.batch": JOB,
    "leases.coordination.k8s.io": {"spec": {"holderIdentity": "a"}},
    "endpointslices.discovery.k8s.io": {"addressType": "IPv4", "endpoints": []},
    "ingresses.networking.k8s.io": {"spec": {"defaultBackend": {"service": {"name": "a", "port": {"number": 80}}}}},
    "networkpolicies.networking.k8s.io": {"spec": {"podSelector": {}}},
    "runtimeclasses.node.k8s.io": {"handler": "runc"},
    "poddisruptionbudgets.policy": {"spec": {"maxUnavailable": 1}},
    f"clusterrolebindings.{RBAC}": BINDING,
    f"clusterroles.{RBAC}": {},
    f"rolebindings.{RBAC}": BINDING,
    f"roles.{RBAC}": {},
    "priorityclasses.scheduling.k8s.io": {"value": 1},
    "csidrivers.storage.k8s.io": {"spec": {}},
    "csinodes.storage.k8s.io": {"spec": {"drivers": []}},
    "csistoragecapacities.storage.k8s.io": {"storageClassName": "a"},
    "storageclasses.storage.k8s.io": {"provisioner": "a.example/b"},
    "volumeattachments.storage.k8s.io": {
        "spec": {"attacher": "a.example", "nodeName": "edge-1", "source": {"persistentVolumeName": NAMES[0]}}
    },
    "volumeattributesclasses.storage.k8s.io": {"driverName": "a.example", "parameters": {"a": "b"}},
}
REVIEW = {"spec": {"user": "bob", "resourceAttributes": {"verb": "get", "resource": "pods"}}}
# Bodies that are no stored objects.
MESSAGES: dict[str, dict[str, Json]] = {
    "pods/binding": {"apiVersion": "v1", "kind": "Binding", "target": {"kind": "Node", "name": "edge-1"}},
    "pods/eviction": {"apiVersion": "policy/v1", "kind": "Eviction"},
    "serviceaccounts/token": {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}},
    "selfsubjectreviews.authentication.k8s.io": {},
    "tokenreviews.authentication.k8s.io": {"spec": {"token": "unknown"}},
    "selfsubjectrulesreviews.authorization.k8s.io": {"spec": {"namespace": NAMESPACES[0]}},
    "subjectaccessreviews.authorization.k8s.io": REVIEW,
}


@dataclass(frozen=True, order=True)
class Resource:
    """A resource or one of its subresources."""

    group: str
    plural: str
    subresource: str = ""
    version: str = "v1"
    kind: str = ""
    namespaced: bool = True
    verbs: tuple[str, ...] = ()
    """Those that both servers serve. Only reviews can ask about the others."""

    @property
    def key(self) -> str:
        return qualified(self.group, self.plural, self.subresource)

    @property
    def parent_key(self) -> str:
        return qualified(self.group, self.plural, "")

    @property
    def in_rule(self) -> str:
        return qualified("", self.plural, self.subresource)

    @property
    def api_version(self) -> str:
        return f"{self.group}/{self.version}".lstrip("/")

    def path(self, namespace: str, name: str = "") -> str:
        words = ["/apis" if self.group else "/api", self.api_version]
        if self.namespaced and namespace:
            words += ["namespaces", namespace]
        return "/".join(word for word in (*words, self.plural, name, name and self.subresource) if word)

    def object(self, name: str, content: dict[str, Json]) -> dict[str, Json]:
        metadata = {"name": name} | content.get("metadata", {})
        return {"apiVersion": self.api_version, "kind": self.kind} | content | {"metadata": metadata}

    def write(self, caller: str, verb: str, namespace: str, name: str, content: dict[str, Json], is_dry: bool = False) -> Step:
        path = self.path(namespace, "" if verb == "create" and not self.subresource else name)
        return Step(f"{caller} {verb}", dry(path) if is_dry else path, self.object(name, content))


Catalog = dict[str, Resource]

# RBAC and kubelets check these, but no discovery lists them.
UNLISTED = (
    *(Resource("", "nodes", subresource, namespaced=False) for subresource in ("log", "metrics", "stats")),
    *(Resource("", plural, namespaced=False) for plural in ("users", "groups")),
    Resource("example.com", "widgets"),
    Resource("example.com", "widgets", "status"),
    Resource("example.com", "secrets"),
)


def catalog(reference: Client, svcnet: Client) -> Catalog:
    """Every resource of either server, so that one that svcnet adds is compared without a change here."""
    listed = discover(reference), discover(svcnet)
    found = {resource.key: resource for resource in UNLISTED}
    for key, resource in (listed[0] | listed[1]).items():
        verbs = tuple(verb for verb in VERBS if all(key in side and verb in side[key].verbs for side in listed))
        found[key] = replace(resource, verbs=verbs)
    return dict(sorted(found.items()))


def discover(client: Client) -> Catalog:
    groups = client.ask("GET", "/apis").body["groups"]
    found = {}
    for api_version in ("v1", *(group["preferredVersion"]["groupVersion"] for group in groups)):
        group, _, version = api_version.rpartition("/")
        entries = client.ask("GET", f"/apis/{api_version}" if group else "/api/v1").body["resources"]
        kinds = {entry["name"]: entry["kind"] for entry in entries}
        for entry in entries:
            plural, _, subresource = entry["name"].partition("/")
            resource = Resource(group, plural, subresource, version, kinds[plural], entry["namespaced"], tuple(entry["verbs"]))
            found[resource.key] = resource
    return found


def names(resource: Resource) -> tuple[str, ...]:
    return {"namespaces": NAMESPACES, "serviceaccounts": (*NAMES, *ACCOUNTS)}.get(resource.plural, NAMES)


def ask(random: Random, caller: str, resource: Resource, verb: str, namespace: str, name: str) -> Step:
    """A real request without effect if there is one for these attributes, or a review."""
    if verb in resource.verbs and random.random() < 0.75 and (step := real(random, caller, resource, verb, namespace, name)):
        return step
    if caller == ANONYMOUS:
        return Step(f"{caller} get", resource.path(namespace, NAMES[1]))

    attributes = {
        "verb": verb,
        "group": resource.group,
        "resource": resource.plural,
        "subresource": resource.subresource,
        "namespace": namespace if random.random() < (0.85 if resource.namespaced else 0.1) else "",
        "name": name if random.random() < 0.7 else "",
    }
    review = random.choice(("review", "review", "self-review"))
    return Step(f"{caller} {review}", "", {key: value for key, value in attributes.items() if value})


def real(random: Random, caller: str, resource: Resource, verb: str, namespace: str, name: str) -> Step | None:
    action = f"{caller} {verb}"
    if resource.subresource in CONNECTING:
        return Step(action, dry(resource.path(namespace, NAMES[1])))

    match verb:
        case "get":
            return Step(action, resource.path(namespace, name))
        case "list" | "watch":
            path = resource.path(namespace if random.random() < 0.75 else "")
            return Step(action, with_query(path, f"fieldSelector=metadata.name={name}" if random.random() < 0.4 else "limit=1"))
        case "delete":
            return Step(action, dry(resource.path(namespace, name)))
        case "deletecollection":
            return Step(action, dry(f"{resource.path(namespace)}?labelSelector=unused"))

    if resource.key in MESSAGES:
        return resource.write(caller, verb, namespace, name if resource.subresource else "", MESSAGES[resource.key], is_dry=True)
    if resource.subresource == "scale":
        scale = {"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {"replicas": 2}}
        return resource.write(caller, verb, namespace, name, scale, is_dry=True)
    if resource.parent_key in CONTENTS:
        verb = random.choice(("patch", "apply")) if verb == "patch" else verb
        return resource.write(caller, verb, namespace, name, CONTENTS[resource.parent_key], is_dry=True)
    return None

"""The objects whose writes are intercepted, and random requests for them. All requests are dry runs."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random

from ..both import Both
from ..case import Json, Step
from ..client import APPLY, MERGE, Answer, Client
from ..custom.served import Answers, Served
from ..programs import Failure

USER = "alice"
GROUP = "admission.example.com"
# Every configuration selects namespaces with this label, so that it leaves the other parts alone.
SCOPE_LABEL = "admission"
NAMESPACES = {"admission-a": {"env": "a"}, "admission-b": {"env": "b", "tier": "x"}}
STORED = {"subject-1": {"app": "a"}, "subject-2": {"app": "b", "tier": "x"}}
# By name, the labels and data of the ConfigMaps that policies take as parameters. Only one namespace has them.
PARAMETERS = {"limit-1": ({"set": "one", "all": "x"}, {"a": "a"}), "limit-2": ({"all": "x"}, {"a": "b", "n": "2"})}
TEMPLATE = {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}
RBAC = "rbac.authorization.k8s.io"


@dataclass(frozen=True)
class Resource:
    version: str
    kind: str
    plural: str
    content: dict[str, Json]
    change: dict[str, Json] = field(default_factory=dict)
    subresources: tuple[str, ...] = ()
    is_namespaced: bool = True

    def collection(self, namespace: str) -> str:
        prefix = "/api/v1" if self.version == "v1" else f"/apis/{self.version}"
        return f"{prefix}/namespaces/{namespace}/{self.plural}" if self.is_namespaced else f"{prefix}/{self.plural}"

    def object(self, name: str, labels: Json) -> Json:
        metadata = {"name": name, "labels": labels}
        return {"apiVersion": self.version, "kind": self.kind, "metadata": metadata} | self.content


def widgets(version: str) -> Resource:
    return Resource(f"{GROUP}/{version}", "Widget", "widgets", {"spec": {"replicas": 1}}, SCALED, ("status", "scale"))


SCALED = {"spec": {"replicas": 3}}
DEPLOYMENT = {"spec": {"replicas": 0, "selector": {"matchLabels": {"a": "b"}}, "template": TEMPLATE}}
RESOURCES = {
    "configmaps": Resource("v1", "ConfigMap", "configmaps", {"data": {"a": "a", "n": "1"}}, {"data": {"a": "b"}}),
    "deployments": Resource("apps/v1", "Deployment", "deployments", DEPLOYMENT, SCALED, ("status", "scale")),
    "widgets.v1": widgets("v1"),
    "widgets.v2": widgets("v2"),
    "ingressclasses": Resource(
        "networking.k8s.io/v1", "IngressClass", "ingressclasses", {"spec": {"controller": "a.b/c"}}, is_namespaced=False
    ),
    "namespaces": Resource("v1", "Namespace", "namespaces", {}, is_namespaced=False),
}


class Subjects:
    """Sends requests as a user whose name, groups and rights are the same on both sides."""

    def __init__(self, both: Both) -> None:
        if "subjects" not in both.started:
            both.started.add("subjects")
            define_widgets(both)
            for path, document in (*stored_objects(), *rights()):
                for answer in both.ask("POST", path, document):
                    if not answer.accepted:
                        raise Failure(f"cannot create an object in {path}: {answer}")

        self.clients = [Client(side.client.namespace, side.kubeconfig) for side in both.sides]
        for client in self.clients:
            client.headers["Impersonate-User"] = USER
            both.programs.until("kube-apiserver", f"{USER} has rights", lambda client=client: has_rights(client))

    def request(self, step: Step) -> Answers:
        return send(self.clients[0], step), send(self.clients[1], step)


def has_rights(client: Client) -> bool:
    return client.ask("GET", "/api/v1/namespaces").accepted


def define_widgets(both: Both) -> None:
    counted = {"type": "object", "properties": {"replicas": {"type": "integer"}}}
    schema = {"openAPIV3Schema": {"type": "object", "properties": {"spec": counted, "status": counted}}}
    scale = {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}
    version = {"served": True, "schema": schema, "subresources": {"status": {}, "scale": scale}}
    versions = [version | {"name": name, "storage": name == "v1"} for name in ("v1", "v2")]
    names = {"plural": "widgets", "kind": "Widget"}
    Served(both, GROUP).define({"scope": "Namespaced", "names": names, "versions": versions})


def stored_objects() -> Iterator[tuple[str, Json]]:
    namespaces, classes, maps = (RESOURCES[name] for name in ("namespaces", "ingressclasses", "configmaps"))
    for name, labels in (NAMESPACES | STORED).items():
        yield namespaces.collection(""), namespaces.object(name, labels | {SCOPE_LABEL: "yes"})
    for name, labels in STORED.items():
        yield classes.collection(""), classes.object(name, labels)
        for namespace in NAMESPACES:
            for resource in (maps, RESOURCES["deployments"], RESOURCES["widgets.v1"]):
                yield resource.collection(namespace), resource.object(name, labels)
    for name, (labels, data) in PARAMETERS.items():
        yield maps.collection("admission-a"), maps.object(name, labels) | {"data": data}


def rights() -> Iterator[tuple[str, Json]]:
    plurals = sorted({resource.plural for resource in RESOURCES.values()})
    rule = {"apiGroups": ["*"], "resources": [*plurals, "*/status", "*/scale"], "verbs": ["*"]}
    common = {"apiVersion": f"{RBAC}/v1", "metadata": {"name": USER}}
    yield f"/apis/{RBAC}/v1/clusterroles", common | {"kind": "ClusterRole", "rules": [rule]}

    binding = {"roleRef": {"kind": "ClusterRole", "name": USER}, "subjects": [{"kind": "User", "name": USER}]}
    yield f"/apis/{RBAC}/v1/clusterrolebindings", common | {"kind": "ClusterRoleBinding"} | binding


def request(random: Random) -> Step:
    """The target is `RESOURCE/NAMESPACE/NAME[/SUBRESOURCE]`."""
    key = random.choice(("configmaps", *RESOURCES))
    resource = RESOURCES[key]
    action = random.choice(("create", "create", "replace", "merge patch", "apply", "delete"))
    is_new = action == "create" or (action == "apply" and random.random() < 0.5)
    name = "subject-new" if is_new else random.choice(list(STORED))
    target = f"{key}/{random.choice(list(NAMESPACES))}/{name}"
    if action == "delete":
        return Step(action, target)

    if action in ("replace", "merge patch") and resource.subresources and random.random() < 0.5:
        subresource = random.choice(resource.subresources)
        part = "status" if subresource == "status" else "spec"
        return Step(action, f"{target}/{subresource}", {part: {"replicas": 2}})

    labels = random.choice(({"other": "x"}, {"app": "a"}, {"app": "b"}, {"app": "a", "tier": "x"}))
    if key == "namespaces":
        labels = labels | {SCOPE_LABEL: "yes", "env": random.choice("ab")}
    return Step(action, target, {"metadata": {"labels": labels}} | random.choice(({}, resource.change)))


def send(client: Client, step: Step) -> Answer:
    key, namespace, name, *subresource = step.target.split("/")
    resource = RESOURCES[key]
    url = "/".join((resource.collection(namespace), name, *subresource))
    query = "?dryRun=All&fieldManager=test"
    match step.action:
        case "create":
            body = merged(resource.object(name, {}), step.body)
            return client.ask("POST", resource.collection(namespace) + query, body)
        case "apply":
            body = merged(resource.object(name, {}), step.body)
            return client.ask("PATCH", f"{url}{query}&force=true", body, APPLY)
        case "replace":
            return client.ask("PUT", url + query, merged(client.ask("GET", url).body, step.body))
        case "merge patch":
            return client.ask("PATCH", url + query, step.body, MERGE)
        case _:
            return client.ask("DELETE", f"{url}?dryRun=All")


def merged(document: Json, change: Json) -> Json:
    if not isinstance(document, dict) or not isinstance(change, dict):
        return change
    return document | {key: merged(document.get(key), value) for key, value in change.items()}

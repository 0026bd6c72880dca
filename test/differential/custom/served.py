"""One definition on both sides, in a group of its own, and the requests for its objects."""

from collections.abc import Callable
from copy import deepcopy
from functools import partial
from http.client import RemoteDisconnected

from ..both import Both
from ..case import Json, Step
from ..client import APPLY, JSON, MERGE, Answer, Client
from .answers import manager
from .definitions import KIND, PLURAL

DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"
PATCHES = {"merge patch": MERGE, "JSON patch": "application/json-patch+json"}
# The fields that `write` in parts/custom.py sets.
WRITTEN_METADATA = ("labels", "finalizers")
LONG_AGO = "2001-01-01T00:00:00Z"

Answers = tuple[Answer, Answer]


class Served:
    def __init__(self, both: Both, group: str) -> None:
        self.both = both
        self.group = group
        self.url = f"{DEFINITIONS}/{PLURAL}.{group}"
        self.spec: Json = None
        """Of the stored definition, if there is one."""

    def each(self, request: Callable[[Client], Answer]) -> Answers:
        return request(self.both.kubernetes.client), request(self.both.svcnet.client)

    def until(self, what: str, probe: Callable[[Client], object]) -> None:
        for side, program in zip(self.both.sides, ("kube-apiserver", "svcnet-apiserver"), strict=True):
            self.both.programs.until(program, f"{side.name} {what}", partial(probe, side.client), pause=0.01)

    def definition(self, spec: Json, plural: str = PLURAL) -> Json:
        kind = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
        return kind | {"metadata": {"name": f"{plural}.{self.group}"}, "spec": spec | {"group": self.group}}

    def versions(self) -> list[str]:
        return [version["name"] for version in self.spec["versions"] if version.get("served")]

    def collection(self, version: str) -> str:
        namespace = "/namespaces/default" if self.spec["scope"] == "Namespaced" else ""
        return f"/apis/{self.group}/{version}{namespace}/{PLURAL}"

    def define(self, spec: Json) -> Answers:
        answers = self.both.ask("POST", DEFINITIONS, self.definition(spec))
        if all(answer.accepted for answer in answers):
            self.spec = spec
            self.until("establishes the definition", self.backdate)
            for version in self.versions():
                self.until(f"serves {version}", partial(self.is_served, version))
        return answers

    def backdate(self, client: Client) -> bool:
        """kube-apiserver delays each create by 2 s while the definition has been established for less than 5 s."""
        stored = client.ask("GET", self.url).body
        conditions = stored["status"].get("conditions") or []
        if not any(each["type"] == "Established" and each["status"] == "True" for each in conditions):
            return False
        for condition in conditions:
            condition["lastTransitionTime"] = LONG_AGO
        return client.ask("PUT", f"{self.url}/status", stored).accepted

    def is_served(self, version: str, client: Client) -> bool:
        paths = (f"/apis/{self.group}/{version}", f"/apis/{self.group}", self.collection(version))
        return all(client.ask("GET", path).accepted for path in paths)

    def attempt(self, spec: Json) -> Answers:
        """Creates or updates the definition in a dry run."""

        def request(client: Client) -> Answer:
            try:
                if self.spec is None:
                    return client.ask("POST", f"{DEFINITIONS}?dryRun=All", self.definition(spec))
                return replace(f"{self.url}?dryRun=All", self.definition(spec), client)
            except RemoteDisconnected:
                return Answer(500, {"message": "closes the connection"})

        return self.each(request)

    def redefine(self, spec: Json, marker: str) -> Answers:
        spec = with_column(spec, marker)
        answers = self.each(partial(replace, self.url, self.definition(spec)))
        if all(answer.accepted for answer in answers):
            self.spec = spec
            for version in self.versions():
                self.until("loads the new definition", partial(has_column, self.collection(version), marker))
        return answers

    def redefine_reference(self, spec: Json, marker: str) -> None:
        """Changes only kube-apiserver's definition. If it refuses, both sides keep the same one."""
        client = self.both.kubernetes.client
        if replace(self.url, self.definition(with_column(spec, marker)), client).accepted:
            for version in self.versions():
                is_loaded = partial(has_column, self.collection(version), marker, client)
                self.both.programs.until("kube-apiserver", "Kubernetes loads its own definition", is_loaded, pause=0.01)

    def rival(self, names: Json) -> Answers:
        """The status of a second definition in the group."""
        schema = {"openAPIV3Schema": {"type": "object"}}
        versions = [{"name": "v7", "served": False, "storage": True, "schema": schema}]
        spec = {"scope": "Cluster", "names": names | {"plural": "rivals"}, "versions": versions}
        url = f"{DEFINITIONS}/rivals.{self.group}"
        answers = self.both.ask("POST", DEFINITIONS, self.definition(spec, "rivals"))
        if all(answer.accepted for answer in answers):
            self.until("decides on the names", partial(is_settled, url))
            answers = self.both.ask("GET", url)
        self.both.ask("DELETE", url)
        self.until("deletes the second definition", partial(is_gone, url))
        return answers

    def openapi(self, version: str) -> Answers:
        url = f"/openapi/v3/apis/{self.group}/{version}"
        self.until("publishes the schema", lambda client: client.ask("GET", url).accepted)

        def published(client: Client) -> Answer:
            document = client.ask("GET", url).body
            own = {name: schema for name, schema in document["components"]["schemas"].items() if name.startswith("com.")}
            return Answer(200, {"schemas": own, "paths": sorted(document["paths"])})

        return self.each(published)

    def undefine(self) -> Answers:
        """Deletes the definition with its objects, and lists them."""
        self.release()
        self.both.ask("DELETE", self.url)
        self.until("deletes the definition", partial(is_gone, self.url))
        collection = self.collection("v1")
        self.until("stops serving the kind", partial(is_gone, collection))
        self.spec = None
        return self.both.ask("GET", self.url)

    def release(self) -> None:
        """Removes the finalizers. The content goes too: under a tightened schema, it can make every update invalid."""
        patch = {"metadata": {"finalizers": None}, "spec": None, "status": None}
        for version in self.versions()[:1]:
            for side in self.both.sides:
                for item in side.client.ask("GET", self.collection(version)).body.get("items", []):
                    if item["metadata"].get("finalizers"):
                        url = f"{self.collection(version)}/{item['metadata']['name']}"
                        for target in (f"{url}/status", url):
                            side.client.ask("PATCH", target, patch, MERGE)

    def close(self) -> None:
        if self.spec is not None:
            self.release()
        self.both.ask("DELETE", self.url)

    def has_split_owner(self, step: Step) -> bool:
        """Whether `ScaleHandler.ToParent` has left two entries for one manager. The next write discards one of them."""
        managers = [manager(entry) for entry in self.scaled(step)["metadata"].get("managedFields", [])]
        return len(set(managers)) < len(managers)

    def is_scaled_to_zero(self, step: Step) -> bool:
        return bool(self.scaled(step).get("spec", {}).get("replicas") == 0)

    def scaled(self, step: Step) -> Json:
        """kube-apiserver's object for a step that writes its scale."""
        version, name, *_ = step.target.split("/")
        return self.both.kubernetes.client.ask("GET", f"{self.collection(version)}/{name}").body

    def request(self, step: Step) -> Answers:
        """`step.target` is `VERSION[/NAME[/SUBRESOURCE]][?QUERY]`, and `step.action` may end in `as MANAGER`."""
        reference = self.both.kubernetes.client
        return self.ask(reference, self.without_discarded_metadata(step)), self.ask(self.both.svcnet.client, step)

    def without_discarded_metadata(self, step: Step) -> Step:
        """For a status write, the equivalent one that leaves kube-apiserver's metadata as it is.

        A status write discards metadata, but 1.34 still tracks its owners and conflicts. 1.36 does not
        (`GetResetFields` in status_strategy.go).
        """
        version, *below = step.target.partition("?")[0].split("/")
        if below[1:] != ["status"] or not isinstance(step.body, dict):
            return step

        body = {field: value for field, value in step.body.items() if field != "metadata"}
        if step.action.startswith("replace"):
            stored = self.both.kubernetes.client.ask("GET", f"{self.collection(version)}/{below[0]}").body
            metadata = stored.get("metadata", {})
            body["metadata"] = {field: metadata[field] for field in WRITTEN_METADATA if field in metadata}
        return Step(step.action, step.target, body)

    def ask(self, client: Client, step: Step) -> Answer:
        action, _, writer = step.action.partition(" as ")
        path, _, query = step.target.partition("?")
        version, *below = path.split("/")
        query = "&".join(part for part in (query, writer and f"fieldManager={writer}") if part)
        url = "/".join((self.collection(version), *([] if action == "create" else below))) + f"?{query}"

        if action in PATCHES:
            return client.ask("PATCH", url, step.body, PATCHES[action])
        if action in ("get", "table"):
            return client.ask("GET", url, accept=TABLE if action == "table" else JSON)
        if action == "delete":
            return client.ask("DELETE", url)

        body = {"apiVersion": f"{self.group}/{version}", "kind": KIND} | step.body
        if below[-1] == "scale":
            body |= {"apiVersion": "autoscaling/v1", "kind": "Scale"}
        body["metadata"] = step.body.get("metadata", {}) | {"name": below[0]}
        if action == "create":
            return client.ask("POST", url, body)
        if action == "apply":
            return client.ask("PATCH", url, body, APPLY)
        return replace(url, body, client)


def replace(url: str, body: Json, client: Client) -> Answer:
    stored = client.ask("GET", url.partition("?")[0])
    revision = {"resourceVersion": stored.body["metadata"]["resourceVersion"]} if stored.accepted else {}
    return client.ask("PUT", url, body | {"metadata": body["metadata"] | revision})


def with_column(spec: Json, name: str) -> Json:
    """A new column shows when a server has loaded the definition."""
    spec = deepcopy(spec)
    for version in spec.get("versions", []):
        version["additionalPrinterColumns"] = [{"name": name, "type": "string", "jsonPath": ".spec.a"}]
    return spec


def has_column(url: str, name: str, client: Client) -> bool:
    columns = client.ask("GET", url, accept=TABLE).body.get("columnDefinitions") or []
    return any(column["name"] == name for column in columns)


def is_settled(url: str, client: Client) -> bool:
    conditions = client.ask("GET", url).body["status"].get("conditions") or []
    return any(each["type"] == "Established" and each["reason"] != "Installing" for each in conditions)


def is_gone(url: str, client: Client) -> bool:
    return client.ask("GET", url).status == 404

"""Writes the objects of `admissionregistration.k8s.io` to both sides, and waits until they are in effect."""

from functools import partial

from ..both import Both
from ..case import Json
from ..client import APPLY, Client
from ..custom.answers import compare
from ..custom.served import Answers
from ..difference import Difference
from ..programs import Failure

VERSION = "admissionregistration.k8s.io/v1"
POLICY = "ValidatingAdmissionPolicy"
BINDING = "ValidatingAdmissionPolicyBinding"
MUTATING = "MutatingWebhookConfiguration"
VALIDATING = "ValidatingWebhookConfiguration"
PLURALS = {kind: f"{kind.lower()}s" for kind in (BINDING, MUTATING, VALIDATING)}
PLURALS[POLICY] = "validatingadmissionpolicies"

MARKER = "marker"
# Selects only the request of `has_loaded`.
MARKER_RULE = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"], "operations": ["CREATE"]}
MARKER_SELECTOR = {"objectSelector": {"matchLabels": {MARKER: "yes"}}}


class Configurations:
    """kube-apiserver loads each kind from a watch. Once it has loaded a marker, it has loaded all earlier writes."""

    def __init__(self, both: Both) -> None:
        self.both = both
        self.created: list[str] = []

    def create(self, kind: str, name: str, content: Json) -> tuple[Answers, list[Difference]]:
        answers = self.both.ask("POST", collection(kind), document(kind, name, content))
        self.created.append(f"{collection(kind)}/{name}")
        for answer in answers:
            answer.body.get("metadata", {}).pop("managedFields", None)
        return answers, compare(kind, answers)

    def clear(self) -> None:
        while self.created:
            self.both.ask("DELETE", self.created.pop())

    def load(self, markers: dict[str, Json], token: str, warnings: int) -> None:
        """Writes a marker of each kind, and waits until they cause that many warnings with the token."""
        for kind, content in markers.items():
            url = f"{collection(kind)}/{MARKER}?fieldManager=test"
            for answer in self.both.ask("PATCH", url, document(kind, MARKER, content), APPLY):
                if not answer.accepted:
                    raise Failure(f"cannot write the {kind} {MARKER}: {answer}")

        for side, program in zip(self.both.sides, ("kube-apiserver", "svcnet-apiserver"), strict=True):
            probe = partial(has_loaded, side.client, token, warnings)
            self.both.programs.until(program, f"{side.name} loads the configurations", probe, pause=0.05)


def collection(kind: str) -> str:
    return f"/apis/{VERSION}/{PLURALS[kind]}"


def document(kind: str, name: str, content: Json) -> Json:
    return {"apiVersion": VERSION, "kind": kind, "metadata": {"name": name}} | content


def has_loaded(client: Client, token: str, warnings: int) -> bool:
    body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": MARKER, "labels": {MARKER: "yes"}}}
    answer = client.ask("POST", "/api/v1/namespaces/default/configmaps?dryRun=All", body)
    return sum(token in warning for warning in answer.warnings) == warnings

"""Carries out the steps of `workloads` in a new namespace of both API servers."""

from collections import Counter

from .both import Both
from .case import Step
from .client import MERGE
from .difference import Difference, acceptance

KINDS = {"pod": "Pod", "service": "Service", "endpoints": "Endpoints"}


class Namespace:
    """Steps name their objects; this gives them a namespace, and removes them at the end."""

    def __init__(self, both: Both, name: str) -> None:
        self.both = both
        self.name = name
        self.path = f"/api/v1/namespaces/{name}"
        self.slices = f"/apis/discovery.k8s.io/v1/namespaces/{name}/endpointslices"
        both.create_namespace(name)

    def do(self, step: Step, counts: Counter[str]) -> list[Difference]:
        """A difference if only one side accepts the step."""
        *verb, noun = step.action.split()
        collection = f"{self.path}/{noun}" if noun == "endpoints" else f"{self.path}/{noun}s"
        one = f"{collection}/{step.target}"
        match " ".join(verb):
            case "create":
                answers = self.both.ask("POST", collection, self.object(noun, step))
            case "write":
                answers = self.both.ask("PUT", one, self.object(noun, step))
            case "set status of":
                answers = self.both.ask("PATCH", f"{one}/status", step.body, MERGE)
            case "patch":
                answers = self.both.ask("PATCH", one, step.body, MERGE)
            case "terminate":
                answers = self.both.ask("DELETE", one)
            case "remove" | "delete":
                answers = self.both.ask("DELETE", f"{one}?gracePeriodSeconds=0")
            case other:
                raise ValueError(other)
        counts["changes" if answers[0].accepted else "changes that Kubernetes refused"] += 1
        return acceptance(f"{KINDS[noun]}, {step.action}", *answers)

    def object(self, noun: str, step: Step) -> dict[str, object]:
        body: dict[str, object] = step.body
        metadata = (step.body.get("metadata") or {}) | {"name": step.target}
        return {"apiVersion": "v1", "kind": KINDS[noun]} | body | {"metadata": metadata}

    def clear(self) -> None:
        self.both.ask("DELETE", f"{self.path}/services")
        self.both.ask("DELETE", f"{self.path}/pods?gracePeriodSeconds=0")
        self.both.ask("DELETE", f"{self.path}/endpoints")

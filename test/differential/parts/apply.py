"""Server-side apply by several managers, mixed with patches and updates: objects, conflicts and managedFields."""

from collections import Counter
from random import Random
from typing import Any

from .. import facts
from ..both import Both
from ..case import Case, Comparisons, Step
from ..client import APPLY, MERGE, Answer
from ..difference import Difference, acceptance, fields
from ..manifests import MANIFESTS, part
from ..stored import comparable, with_facts, words

NAME = "applied"


class Apply:
    name = "apply"

    def __init__(self, both: Both) -> None:
        self.both = both

    def case(self, seed: str) -> Case:
        random = Random(seed)
        kind = random.choice(list(MANIFESTS))
        steps = []
        for _ in range(random.randint(2, 6)):
            action = random.choice(("apply",) * 4 + ("apply --force-conflicts",) * 2 + ("merge patch", "replace"))
            manifest = MANIFESTS[kind][2](random)
            body = manifest if action == "replace" else part(random, manifest)
            if random.random() < 0.5:
                body["metadata"] = {"labels": {key: random.choice("xy") for key in "pq" if random.random() < 0.6}}
            steps.append(Step(f"{action} as {random.choice('AABC')}", kind, body))
        return tuple(steps)

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        given = {NAME}
        inputs = []
        try:
            for step in case:
                counts["requests"] += 1
                given |= words(step.body)
                answers = self.send(step)
                inputs.append(filled(step.body))
                differences = with_facts(compare(step, answers, given), inputs)
                if any(not endpoint.get("conditions") for endpoint in step.body.get("endpoints", [])):
                    differences = [difference.given(facts.NO_CONDITIONS) for difference in differences]
                yield differences
                if answers[0].accepted != answers[1].accepted:
                    break
        finally:
            for path in {MANIFESTS[step.target][1] for step in case}:
                self.both.ask("DELETE", f"{path}/{NAME}")

    def send(self, step: Step) -> tuple[Answer, Answer]:
        version, path, _ = MANIFESTS[step.target]
        action, manager = step.action.split(" as ")
        url = f"{path}/{NAME}?fieldManager={manager}"
        given = filled(step.body)
        if action == "merge patch":
            return self.both.ask("PATCH", url, given, MERGE)
        metadata = given.get("metadata", {}) | {"name": NAME}
        body = {"apiVersion": version, "kind": step.target} | given | {"metadata": metadata}
        if action == "replace":
            return self.both.ask("PUT", url, body)
        force = "&force=true" if "--force-conflicts" in action else ""
        return self.both.ask("PATCH", url + force, body, APPLY)


def filled(value: Any) -> Any:
    """The input without explicitly empty fields, which svcnet stores and Kubernetes does not: `api` compares them."""
    if isinstance(value, dict):
        return {key: filled(item) for key, item in value.items() if item not in ({}, []) or key == "podSelector"}
    return [filled(item) for item in value] if isinstance(value, list) else value


def compare(step: Step, answers: tuple[Answer, Answer], given: set[str]) -> list[Difference]:
    kubernetes, svcnet = answers
    if kubernetes.accepted and svcnet.accepted:
        documents = [comparable(answer.body, given) | {"managedFields": managers(answer.body)} for answer in answers]
        return fields(step.target, *documents)
    if kubernetes.accepted or svcnet.accepted:
        return acceptance(step.target, kubernetes, svcnet)
    refusals = [{"status": answer.status, "causes": causes(answer.body)} for answer in answers]
    return fields(f"{step.target}, refused by both", *refusals)


def managers(document: dict[str, Any]) -> dict[str, Any]:
    """Who owns which fields, without times."""
    entries = document["metadata"].get("managedFields") or []
    return {f"{entry['manager']} {entry['operation']}": entry.get("fieldsV1") for entry in entries}


def causes(status: dict[str, Any]) -> list[tuple[str, str]]:
    entries = (status.get("details") or {}).get("causes") or []
    return sorted((entry.get("field", ""), entry.get("reason", "")) for entry in entries)

"""What the API accepts, stores and answers: random objects of many kinds are created and changed."""

from collections import Counter
from copy import deepcopy
from random import Random
from typing import Any

from .. import facts, kinds
from ..both import Both
from ..case import Case, Comparisons, Step
from ..client import MERGE, STRATEGIC, Answer
from ..difference import Difference, acceptance, fields
from ..stored import REMOVED, comparable, with_facts, words

PATCHES = {"merge patch": MERGE, "strategic merge patch": STRATEGIC}
ADDRESSES = "/apis/networking.k8s.io/v1/ipaddresses"


class Api:
    name = "api"

    def __init__(self, both: Both) -> None:
        self.both = both
        self.kinds = {kind.name: kind for kind in kinds.load()}

    def case(self, seed: str) -> Case:
        random = Random(seed)
        kind = random.choice(list(self.kinds.values()))
        steps = [Step("create", kind.name, kind.object(random))]
        for _ in range(random.choice((1, 1, 2))):
            action = random.choice(("edit", "merge patch", "strategic merge patch", "replace"))
            if action == "replace":
                body = kind.object(random)
            else:
                body = kind.change(random, REMOVED)
                if action in PATCHES:
                    # A merge patch cannot name an element of a list.
                    body = {field: value for field, value in body.items() if "[" not in field}
            steps.append(Step(action, kind.name, body))
        return tuple(steps)

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        if not case or case[0].action != "create":
            return
        kind = self.kinds[case[0].target]
        if not kind.is_answered(case[0].body):
            return
        name = kind.objects[0]["kind"]
        stored = created = self.both.ask("POST", kind.path, case[0].body)
        counts["objects"] += 1
        given = words(case[0].body)
        inputs = [case[0].body]
        known = []
        try:
            yield with_facts(compare(name, created, given), inputs)
            for step in case[1:]:
                if not all(answer.accepted for answer in stored):
                    break
                after = self.change(kind.path, step, stored)
                counts["changes"] += 1
                given |= words(step.body)
                inputs.append(step.body)
                if is_idle_write(stored[0], after[0], given):
                    known.append(facts.IDLE_WRITE)
                yield [found.given(*known) for found in with_facts(compare(name, after, given), inputs)]
                if any(answer.accepted for answer in after):
                    stored = after
        finally:
            self.delete(kind.path, created)
            if name == "Service":
                self.release_leaked_addresses(counts)

    def change(self, path: str, step: Step, stored: tuple[Answer, Answer]) -> tuple[Answer, Answer]:
        answers = []
        for side, answer in zip(self.both.sides, stored, strict=True):
            url = f"{path}/{answer.body['metadata']['name']}"
            if step.action in PATCHES:
                answers.append(side.client.ask("PATCH", url, patch(step.body), PATCHES[step.action]))
            elif step.action == "edit":
                answers.append(side.client.ask("PUT", url, edited(answer.body, step.body)))
            else:
                body = deepcopy(step.body)
                body.setdefault("metadata", {})["name"] = answer.body["metadata"]["name"]
                answers.append(side.client.ask("PUT", url, body))
        return answers[0], answers[1]

    def delete(self, path: str, created: tuple[Answer, Answer]) -> None:
        for side, answer in zip(self.both.sides, created, strict=True):
            if answer.accepted:
                url = f"{path}/{answer.body['metadata']['name']}"
                side.client.ask("DELETE", f"{url}?gracePeriodSeconds=0")
                left = side.client.ask("GET", url)
                if left.accepted and left.body["metadata"].get("finalizers"):
                    side.client.ask("PATCH", url, {"metadata": {"finalizers": None}}, MERGE)

    def release_leaked_addresses(self, counts: Counter[str]) -> None:
        """Deletes the IPAddresses of deleted Services, only in Kubernetes.

        kube-apiserver's repair loop allocates an address again if its cache still has the Service, and keeps it
        for a minute (`repairip.go`).
        """
        client = self.both.kubernetes.client
        for address in client.ask("GET", ADDRESSES).body["items"]:
            parent = address["spec"]["parentRef"]
            if parent["resource"] != "services":
                continue
            if client.ask("GET", f"/api/v1/namespaces/{parent['namespace']}/services/{parent['name']}").status == 404:
                client.ask("DELETE", f"{ADDRESSES}/{address['metadata']['name']}")
                counts["addresses that Kubernetes leaked"] += 1


def compare(subject: str, answers: tuple[Answer, Answer], given: set[str]) -> list[Difference]:
    if answers[0].accepted and answers[1].accepted:
        return fields(subject, *(comparable(answer.body, given) for answer in answers))
    return acceptance(subject, *answers)


def is_idle_write(before: Answer, after: Answer, given: set[str]) -> bool:
    changes = fields("", comparable(before.body, given), comparable(after.body, given))
    return [change.field for change in changes] == ["metadata.generation"]


def edited(stored: dict[str, Any], change: dict[str, Any]) -> dict[str, Any]:
    """The stored object with the change, as `kubectl edit` sends it."""
    document = deepcopy(stored)
    for field, value in change.items():
        if value == REMOVED:
            kinds.remove(document, field)
        else:
            kinds.put(document, field, deepcopy(value))
    return document


def patch(change: dict[str, Any]) -> dict[str, Any]:
    document: dict[str, Any] = {}
    for field, value in change.items():
        kinds.put(document, field, None if value == REMOVED else deepcopy(value))
    return document

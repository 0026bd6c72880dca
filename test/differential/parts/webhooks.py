"""Random webhook configurations: which webhooks are called, in which order, with which reviews, and to what effect."""

import itertools
import re
from collections import Counter
from copy import deepcopy
from random import Random

from ..admission import criteria, server, subjects, webhooks
from ..admission.answers import content, outcome, subject
from ..admission.configurations import MARKER_RULE, MARKER_SELECTOR, MUTATING, VALIDATING, Configurations
from ..both import Both
from ..case import Case, Comparisons, Json, Step
from ..custom.served import Answers
from ..difference import Difference, acceptance, fields
from ..programs import scratch

# The text after this comes from the libraries for HTTP, JSON and JSON Patch.
FAILURE = re.compile(r'(Internal error occurred: (failed calling webhook "[^"]+")?).*', re.DOTALL)
MISTYPED = re.compile(r"patch with an invalid result: .* ObjectMeta\.metadata\.labels ")
VALIDATOR = re.compile(r'webhook "(v\w+)\.example\.com"')

Reviews = list[tuple[str, Json]]


class Webhooks:
    name = "webhooks"

    def __init__(self, both: Both) -> None:
        self.subjects = subjects.Subjects(both)
        self.configurations = Configurations(both)
        self.numbers = itertools.count()

        certificates = scratch("webhooks")
        self.bundle = server.create_certificate(certificates)
        self.servers = [server.Server(side.client.namespace, certificates) for side in both.sides]

    def case(self, seed: str) -> Case:
        """The names of mutating webhooks start with `m`, and those of validating ones with `v`."""
        random = Random(seed)
        steps = []
        # Configurations are called in the order of their names, not of their creation.
        for name in random.sample(("m0", "m1", "m2", "v0", "v1"), 4):
            is_mutating = name.startswith("m")
            hooks = [webhooks.webhook(random, name + suffix, is_mutating) for suffix in "ba"[: random.randint(1, 2)]]
            steps.append(Step(MUTATING if is_mutating else VALIDATING, name, {"webhooks": hooks}))
        return (*steps, *(subjects.request(random) for _ in range(25)))

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        configured = [step for step in case if step.action in (MUTATING, VALIDATING)]
        if not all(criteria.is_scoped(webhook) for step in configured for webhook in step.body.get("webhooks", [])):
            return

        try:
            for step in configured:
                answers, differences = self.configurations.create(step.action, step.target, self.trusting(step.body))
                counts[f"{'valid' if answers[0].accepted else 'invalid'} configurations"] += 1
                yield differences
            self.load()

            for step in case[len(configured) :]:
                for each in self.servers:
                    each.reviews.clear()
                answers = self.subjects.request(step)
                reviews = [own_reviews(each.reviews) for each in self.servers]
                counts["allowed requests" if answers[0].accepted else "denied requests"] += 1
                counts["reviews"] += len(reviews[0])
                found = mistyped_metadata(step, answers, *reviews) or compare_reviews(step, *reviews)
                yield found or compare(step, answers)
        finally:
            self.configurations.clear()

    def trusting(self, configuration: Json) -> Json:
        configuration = deepcopy(configuration)
        for webhook in configuration.get("webhooks", []):
            if webhook.get("clientConfig"):
                webhook["clientConfig"]["caBundle"] = self.bundle
        return configuration

    def load(self) -> None:
        token = f"load-{next(self.numbers)}-done"
        markers = {}
        for kind in (MUTATING, VALIDATING):
            webhook = MARKER_SELECTOR | {
                "name": "marker.example.com",
                "clientConfig": {"url": f"{webhooks.URL}/{kind}-{token}/warn-name"},
                "rules": [MARKER_RULE],
                "sideEffects": "None",
                "admissionReviewVersions": ["v1"],
            }
            markers[kind] = self.trusting({"webhooks": [webhook]})
        self.configurations.load(markers, token, warnings=2)

    def close(self) -> None:
        self.load()


def own_reviews(reviews: Reviews) -> Reviews:
    """Without the servers' own writes. Validating webhooks are called concurrently, so they are sorted."""
    own = [(name, review) for name, review in reviews if review["request"]["userInfo"]["username"] == subjects.USER]
    mutating = [entry for entry in own if entry[0].startswith("m")]
    return mutating + sorted((entry for entry in own if entry[0].startswith("v")), key=lambda entry: entry[0])


def mistyped_metadata(step: Step, answers: Answers, kubernetes: Reviews, svcnet: Reviews) -> list[Difference]:
    """One difference if svcnet stops at such a patch of a custom resource, so that a row of the table can name it."""
    if not svcnet or (svcnet[-1][1]["request"].get("object") or {}).get("kind") != "Widget":
        return []
    if not MISTYPED.search(answers[1].body.get("message", "")):
        return []

    found = compare_reviews(step, kubernetes[: len(svcnet)], svcnet)
    return [*found, Difference(subject(step), "", "stops at a patch", str(answers[0]), str(answers[1]))]


def compare_reviews(step: Step, kubernetes: Reviews, svcnet: Reviews) -> list[Difference]:
    calls = [{"calls": " ".join(name for name, _ in reviews)} for reviews in (kubernetes, svcnet)]
    if found := fields(subject(step), *calls):
        return found
    return fields(subject(step), *({"reviews": [shown(review) for _, review in side]} for side in (kubernetes, svcnet)))


def shown(review: Json) -> Json:
    request = review["request"]
    objects = {key: content(request.get(key)) for key in ("object", "oldObject")}
    return review | {"request": request | objects | {"uid": "(any)"}}


def compare(step: Step, answers: Answers) -> list[Difference]:
    if found := acceptance(subject(step), *answers):
        return found

    outcomes = [outcome(answer) for answer in answers]
    if not answers[0].accepted:
        for each in outcomes:
            each["message"] = FAILURE.sub(r"\1", each["message"])
        deniers = [VALIDATOR.search(each["message"]) for each in outcomes]
        if deniers[0] and deniers[1] and deniers[0][1] != deniers[1][1]:
            # kube-apiserver reports the validating webhook that fails first.
            outcomes = [{"warnings": each["warnings"]} for each in outcomes]
    return fields(subject(step), *outcomes)

"""Random ValidatingAdmissionPolicies with bindings and parameters: their validation, denials and warnings."""

import itertools
import re
from collections import Counter
from random import Random

from ..admission import criteria, policies, subjects
from ..admission.answers import outcome, subject
from ..admission.configurations import BINDING, MARKER, MARKER_RULE, MARKER_SELECTOR, POLICY, Configurations
from ..both import Both
from ..case import Case, Comparisons, Step
from ..custom.served import Answers
from ..difference import Difference, acceptance, fields

DENIER = re.compile(r"ValidatingAdmissionPolicy '[^']+'( with binding '(?P<binding>[^']+)')? denied request")


class Admission:
    name = "admission"

    def __init__(self, both: Both) -> None:
        self.subjects = subjects.Subjects(both)
        self.configurations = Configurations(both)
        self.numbers = itertools.count()

    def case(self, seed: str) -> Case:
        random = Random(seed)
        steps = []
        for name in ("p0", "p1", "p2"):
            policy = policies.policy(random)
            steps.append(Step(POLICY, name, policy))
            for suffix in "ab"[: random.choice((1, 1, 2))]:
                steps.append(Step(BINDING, name + suffix, policies.binding(random, name, policy)))
        return (*steps, *(subjects.request(random) for _ in range(30)))

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        configured = [step for step in case if step.action in (POLICY, BINDING)]
        constraints = [step.body.get("matchConstraints", {}) for step in configured if step.action == POLICY]
        if not all(criteria.is_scoped(each) for each in constraints):
            return

        with_many_parameters = {step.target for step in configured if "selector" in step.body.get("paramRef", {})}
        try:
            for step in configured:
                answers, differences = self.configurations.create(step.action, step.target, {"spec": step.body})
                counts[f"{'valid' if answers[0].accepted else 'invalid'} policies and bindings"] += 1
                yield differences
            self.load()

            for step in case[len(configured) :]:
                answers = self.subjects.request(step)
                counts["allowed requests" if answers[0].accepted else "denied requests"] += 1
                counts["warnings"] += len(answers[0].warnings)
                yield compare(step, answers, with_many_parameters)
        finally:
            self.configurations.clear()

    def load(self) -> None:
        """The marker's parameters keep kube-apiserver's informer for ConfigMaps running, which cannot restart."""
        token = f"load-{next(self.numbers)}-done"
        policy = {
            "paramKind": policies.CONFIG_MAP,
            "matchConstraints": MARKER_SELECTOR | {"resourceRules": [MARKER_RULE]},
            "validations": [{"expression": "false", "message": token}],
        }
        reference = {"name": "limit-1", "namespace": "admission-a", "parameterNotFoundAction": "Deny"}
        binding = {"policyName": MARKER, "validationActions": ["Warn"], "paramRef": reference}
        self.configurations.create(BINDING, token, {"spec": binding})
        self.configurations.load({POLICY: {"spec": policy}}, f"'{token}': {token}", warnings=1)

    def close(self) -> None:
        self.load()
        self.configurations.clear()


def compare(step: Step, answers: Answers, with_many_parameters: set[str]) -> list[Difference]:
    if found := acceptance(subject(step), *answers):
        return found

    outcomes = [outcome(answer) for answer in answers]
    deniers = [DENIER.search(shown.get("message", "")) for shown in outcomes]
    if deniers[0] and deniers[1] and (deniers[0][0] != deniers[1][0] or deniers[0]["binding"] in with_many_parameters):
        # kube-apiserver reports one denial, and visits policies, bindings and parameters in the order of Go's maps.
        outcomes = [{"warnings": shown["warnings"]} for shown in outcomes]
    return fields(subject(step), *outcomes)

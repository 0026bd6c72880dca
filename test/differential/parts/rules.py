"""Random validation rules at any depth of a random schema: transition rules, messages, paths and ratcheting."""

import itertools
import json
from collections import Counter
from copy import deepcopy
from dataclasses import replace
from random import Random

from ..both import Both
from ..case import Case, Comparisons, Json, Step
from ..cel import fields, optional_old_self, unknown_fields
from ..cel.expressions import Generator
from ..custom import circumstances, schemas
from ..custom.answers import compare
from ..custom.served import Answers, Served

REASONS = ("FieldValueInvalid", "FieldValueForbidden", "FieldValueRequired", "FieldValueDuplicate")
# Without them, most rules would exceed the cost limit, and few values would reach the rules.
BOUNDS = {"string": {"maxLength": 30}, "array": {"maxItems": 9}}
CONSTRAINTS = ("enum", "pattern", "anyOf", "not", "minLength", "minimum", "maximum", "minItems", "minProperties")


class Rules:
    name = "rules"

    def __init__(self, both: Both) -> None:
        self.both = both
        self.numbers = itertools.count(3 * 10**6)

    def case(self, seed: str) -> Case:
        """The objects exist before the rules, so that updates find values which violate them."""
        random = Random(seed)
        spec = schema(random)
        steps = [Step("define", "", spec)]
        steps += [Step("create", f"v1/{name}", {"spec": schemas.fields(random, spec, 0)}) for name in ("one", "two")]

        nodes = places(spec, "spec")
        for _ in range(8):
            path = random.choice(["spec", *nodes])
            steps.append(Step("add rule", path, rule(random, nodes[path])))
        steps.append(Step("redefine", ""))

        for _ in range(16):
            action = random.choice(("create", "replace", "merge patch", "merge patch"))
            name = "new?dryRun=All" if action == "create" else random.choice(("one", "two"))
            value = schemas.fields(random, spec, 0.005)
            if action == "merge patch":
                value = dict(random.sample(list(value.items()), min(len(value), 1)))
            steps.append(Step(action, f"v1/{name}", {"spec": value}))
        return tuple(steps)

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        if not case or case[0].action != "define":
            return
        served = Served(self.both, f"g{next(self.numbers)}.example.com")
        spec = case[0].body
        try:
            for step in case:
                if step.action == "define":
                    answers = served.define(fields.definition(spec))
                elif step.action == "add rule":
                    extended = with_rule(spec, step)
                    answers = served.attempt(fields.definition(extended))
                    if all(answer.accepted for answer in answers):
                        spec = extended
                elif step.action == "redefine":
                    answers = served.redefine(fields.definition(spec), "With rules")
                    if (equivalent := optional_old_self.rewritten(spec)) != spec:
                        served.redefine_reference(fields.definition(equivalent), "With equivalent rules")
                else:
                    answers = write(served, step, counts)

                noun = "writes" if step.target.startswith("v1/") else "definitions"
                counts[f"{'accepted' if answers[0].accepted else 'refused'} {noun}"] += 1
                yield compare(step.action, answers, served.group)
                if served.spec is None or answers[0].accepted != answers[1].accepted:
                    return
        finally:
            served.close()


def write(served: Served, step: Step, counts: Counter[str]) -> Answers:
    """If a dry run differs, kube-apiserver compares objects with unknown fields in both directions for this write."""
    usual = optional_old_self.rewritten(circumstances.schema(served, "v1")["properties"]["spec"])
    symmetric = unknown_fields.rewritten(usual)
    if step.action == "create" or symmetric == usual:
        return request(served, step)
    if not compare(step.action, request(served, replace(step, target=f"{step.target}?dryRun=All"))):
        return request(served, step)

    counts["writes with comparisons in both directions"] += 1
    served.redefine_reference(fields.definition(symmetric), "In both directions")
    reference, svcnet = request(served, step)
    served.redefine_reference(fields.definition(usual), "In one direction")
    return replace(reference, body=json.loads(unknown_fields.original(json.dumps(reference.body)))), svcnet


def request(served: Served, step: Step) -> Answers:
    reference, svcnet = served.request(step)
    for answer in (reference, svcnet):
        # The part `custom` compares the owners.
        answer.body.get("metadata", {}).pop("managedFields", None)
    return optional_old_self.with_original_rules(reference), svcnet


def schema(random: Random) -> Json:
    spec = schemas.structure(random, 2)
    spec["properties"][random.choice(("x-y", "x.y", "namespace", "x__y"))] = schemas.schema(random, 0)
    for node in schemas.nested(spec):
        for keyword in (*CONSTRAINTS, "exclusiveMaximum", schemas.RULES):
            node.pop(keyword, None)
        if random.random() < 0.9:
            node |= BOUNDS.get(node.get("type", ""), {})
    return spec


def places(node: Json, path: str) -> dict[str, Json]:
    """The schema and all schemas in it, by their paths."""
    found = {path: node}
    for name, field in node.get("properties", {}).items():
        found |= places(field, f"{path}/{name}")
    for keyword in ("items", "additionalProperties"):
        if keyword in node:
            found |= places(node[keyword], f"{path}/{keyword}")
    return found


def with_rule(spec: Json, step: Step) -> Json:
    spec = deepcopy(spec)
    if node := places(spec, "spec").get(step.target):
        node.setdefault(schemas.RULES, []).append(step.body)
    return spec


def rule(random: Random, node: Json) -> Json:
    result: Json = {}
    variables = ["self"]
    choice = random.random()
    if choice < 0.3:
        variables.append("oldSelf")
    elif choice < 0.45 and not any(each.get(schemas.PRESERVE) for each in schemas.nested(node)):
        # kube-apiserver 1.34 cannot compare unknown fields with those of an optional `oldSelf`.
        variables.append(fields.OLD_OR_NEW)
        result["optionalOldSelf"] = True

    generator = Generator(random, fields.scope(node, *variables), mistakes=0.005)
    result["rule"] = generator.condition()
    if len(variables) > 1 and random.random() < 0.5:
        result["rule"] = f"self == {variables[1]} || {result['rule']}"

    if "optionalOldSelf" in result:
        # kube-apiserver does not make `oldSelf` optional when it evaluates the message.
        generator = Generator(random, fields.scope(node, "self"))
    if random.random() < 0.4:
        result["message"] = random.choice(("is wrong", " padded "))
    if random.random() < 0.4:
        result["messageExpression"] = random.choice((generator.message(), generator.expression("string", 1)))
    if random.random() < 0.3:
        result["reason"] = random.choice(REASONS)
    if random.random() < 0.3:
        name = random.choice(list(node.get("properties", ())) or ["x"])
        result["fieldPath"] = random.choice((f".{name}", f"['{name}']", f".{name}.a"))
    return result

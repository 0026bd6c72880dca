"""Random CEL expressions: their compile errors, cost estimates, values and run-time errors.

Each expression becomes a validation rule that always fails, and whose message is the expression's value.
"""

import itertools
import re
from collections import Counter
from collections.abc import Iterator
from random import Random

from .. import facts
from ..both import Both
from ..case import Case, Comparisons, Json, Step
from ..cel import fields, optionals
from ..cel.expressions import Generator, printed
from ..cel.grammar import OPERATIONS
from ..client import Answer
from ..custom.answers import without_go_names
from ..custom.schemas import LIST_TYPE, RULES
from ..custom.served import Answers, Served
from ..difference import MISSING, Difference, acceptance

# svcnet reports up to 100 errors, and an expression can cause two.
EXPRESSIONS = 40
KINDS = (*OPERATIONS, *("bool", "int", "string") * 5)

TEXT = {"type": "string", "maxLength": 20}
INTEGER = {"type": "integer"}
SCHEMA: Json = {
    "type": "object",
    "properties": {
        "i": INTEGER,
        "d": {"type": "number"},
        "b": {"type": "boolean"},
        "s": TEXT,
        "namespace": TEXT,
        "a-b.c": INTEGER | {"nullable": True},
        "raw": TEXT | {"format": "byte"},
        "wait": TEXT | {"format": "duration"},
        "time": {"type": "string", "format": "date-time"},
        "day": {"type": "string", "format": "date"},
        "port": {"x-kubernetes-int-or-string": True, "maxLength": 20},
        "ints": {"type": "array", "items": INTEGER, "maxItems": 4},
        "set": {"type": "array", "items": INTEGER, "maxItems": 4, LIST_TYPE: "set"},
        "doubles": {"type": "array", "items": {"type": "number"}, "maxItems": 4},
        "words": {"type": "array", "items": TEXT, "maxItems": 4},
        "counts": {"type": "object", "additionalProperties": INTEGER, "maxProperties": 4},
        "labels": {"type": "object", "additionalProperties": TEXT, "maxProperties": 4},
    },
}
OBJECTS: dict[str, Json] = {
    "usual": {"i": 2, "d": 1.5, "b": True, "s": "ab", "namespace": "a,b", "a-b.c": 1, "raw": "YQ==", "wait": "1h"}
    | {"time": "2001-02-03T04:05:06Z", "day": "2001-02-03", "port": 1, "ints": [1, 2, 3], "set": [3, 1]}
    | {"doubles": [0.5, 2], "words": ["a", "b"], "counts": {"a": 1, "x": 2}, "labels": {"a": "b", "x": "a"}},
    "extreme": {"i": 2**63 - 1, "d": 3, "b": False, "s": "é 日", "namespace": "", "a-b.c": None, "raw": "gA=="}
    | {"wait": "2d", "time": "1969-12-31T23:59:59.5+01:00", "day": "9999-12-31", "port": "50%", "ints": [], "set": [1]}
    | {"doubles": [], "words": [""], "counts": {}, "labels": {"": ""}},
    "empty": {},
}
# An error states the factor by which a rule exceeds 10 million. On a list of this length, that is a tenth of the
# rule's estimate, so estimates from 11 to 1,000 are compared exactly.
REPETITIONS = 1_000_000

RULE_FIELD = re.compile(r"validations\[(\d+)\]\.(\w+)$")
# What surrounds the reason in an error: the rule, the quoted source line and advice.
CONTEXT = re.compile(r"^.*?(compilation failed: |(?=program instantiation failed: ))|\n \| .*| \(try simplifying.*")
TAG = re.compile(r"#(\d+)#")
# The four most expensive rules are blamed for the total, in no fixed order among equals.
TOTAL = "contributed to estimated rule"

Outcomes = dict[int, str]
"""By the index of the expression."""


class Cel:
    name = "cel"

    def __init__(self, both: Both) -> None:
        self.both = both
        self.numbers = itertools.count(2 * 10**6)

    def case(self, seed: str) -> Case:
        """The operands of an expression are steps too, so that a difference is reported for the innermost one."""
        random = Random(seed)
        generator = Generator(random, fields.scope(SCHEMA, "self"), mistakes=0.01)
        while len(generator.made) < EXPRESSIONS:
            generator.expression(random.choice(KINDS), random.randint(1, 4))
        return tuple(Step(f"{made.kind} {made.template}:", made.source) for made in generator.made[:EXPRESSIONS])

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        served = Served(self.both, f"g{next(self.numbers)}.example.com")
        try:
            differences = innermost(list(compare_all(served, dict(enumerate(case)), counts)))
            yield [explained(difference, served) for difference in differences]
        finally:
            served.close()


def compare_all(served: Served, steps: dict[int, Step], counts: Counter[str]) -> Iterator[Difference]:
    counts["expressions"] += len(steps)
    errors = [schema_errors(answer, steps) for answer in served.attempt(fields.definition(with_rules(steps)))]
    yield from compare("compilation", steps, *errors)

    valid = {index: step for index, step in steps.items() if all(index not in side for side in errors)}
    repeated = {"type": "array", "maxItems": REPETITIONS, "items": with_rules(valid, messages=False)}
    estimates = [schema_errors(answer, valid) for answer in served.attempt(fields.definition(repeated))]
    counts["cost estimates"] += len(estimates[0])
    yield from compare("estimate", valid, *estimates)

    answers: Answers = served.define(fields.definition(with_rules(valid)))
    if served.spec is None:
        yield from acceptance("definition", *answers)
        return
    for name, spec in OBJECTS.items():
        answers = served.request(Step("create", f"v1/{name}?dryRun=All", {"spec": spec}))
        values = [results(answer) for answer in answers]
        counts["values"] += sum(" = " in value for value in values[0].values())
        counts["run-time errors"] += sum(" = " not in value for value in values[0].values())
        yield from compare("result", valid, *values, note=f" (for the {name} object)")


def explained(difference: Difference, served: Served) -> Difference:
    if optionals.formats_optional_item(difference.target):
        difference = difference.given(facts.OPTIONAL_ITEM)
    if difference.field == "result":
        probe = {"rule": optionals.type_probe(difference.target)}
        reference, _ = served.attempt(fields.definition(SCHEMA | {RULES: [probe]}))
        if optionals.is_nested(str(reference)):
            difference = difference.given(facts.NESTED_OPTIONAL)
    return difference


def with_rules(steps: dict[int, Step], messages: bool = True) -> Json:
    rules = []
    for index, step in steps.items():
        rule = {"rule": f"[{step.target}].size() == 0", "message": f"#{index}#"}
        if messages:
            rule["messageExpression"] = printed(f"#{index}# = ", step.action.split()[0], step.target)
        rules.append(rule)
    return SCHEMA | {RULES: rules}


def causes(answer: Answer) -> list[Json]:
    return (answer.body.get("details") or {}).get("causes") or []


def schema_errors(answer: Answer, steps: dict[int, Step]) -> Outcomes:
    """The error of each rule, or else that of its message."""
    indices = list(steps)
    if not answer.accepted and not causes(answer):
        return dict.fromkeys(indices, str(answer))

    errors: Outcomes = {}
    for cause in causes(answer):
        field = RULE_FIELD.search(cause.get("field", ""))
        if field and TOTAL not in cause["message"]:
            index = indices[int(field[1])]
            if field[2] == "rule" or index not in errors:
                errors[index] = f"{field[2]}: {reason(cause['message'])}"
    return errors


def reason(message: str) -> str:
    """Without the rule that the error repeats. svcnet stops at the first syntax error."""
    if "Syntax error" in message:
        return "a syntax error"
    return without_go_names(CONTEXT.sub("", message))


def results(answer: Answer) -> Outcomes:
    found: Outcomes = {}
    for cause in causes(answer):
        if tag := TAG.search(cause["message"]):
            found[int(tag[1])] = without_go_names(TAG.sub("", cause["message"]))
    return found


def compare(field: str, steps: dict[int, Step], left: Outcomes, right: Outcomes, note: str = "") -> list[Difference]:
    found = []
    for index, step in steps.items():
        expected, actual = left.get(index, MISSING), right.get(index, MISSING)
        if expected != actual:
            template = step.action.partition(" ")[2].removesuffix(":")
            found.append(Difference(template, field, "differs", expected, actual + note, step.target))
    return found


def innermost(differences: list[Difference]) -> list[Difference]:
    """Without the expressions that contain another one which differs."""
    sources = {difference.target for difference in differences}
    return [one for one in differences if not any(source in one.target for source in sources - {one.target})]

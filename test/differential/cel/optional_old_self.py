"""Rewrites rules with an optional `oldSelf` to equivalent ones that kube-apiserver evaluates correctly.

cel-go unwraps an optional variable to plain JSON (`applyQualifiers` in interpreter/attributes.go). Its timestamps,
durations and bytes become strings, so an unchanged value differs from `self`. svcnet gets the original rules, and must
answer as kube-apiserver does for the rewritten ones.
"""

import json
from copy import deepcopy

from ..case import Json
from ..client import Answer
from ..custom import schemas
from .fields import FORMATS, OLD_OR_NEW

# The generator produces neither spelling, so both can be undone in messages.
OLD = "( oldSelf )"
UNLESS_OLD = "oldSelf.hasValue() ? true : "


def rewritten(spec: Json) -> Json:
    spec = deepcopy(spec)
    for node in schemas.nested(spec):
        if schemas.RULES in node and any(each.get("format") in FORMATS for each in schemas.nested(node)):
            node[schemas.RULES] = [part for rule in node[schemas.RULES] for part in split(rule)]
    return spec


def split(rule: Json) -> list[Json]:
    """A transition rule, which applies only if there is an old value, and a rule that applies only if there is none."""
    if not rule.get("optionalOldSelf"):
        return [rule]

    transition = rule | {"rule": rule["rule"].replace(OLD_OR_NEW, OLD)}
    del transition["optionalOldSelf"]
    return [transition, rule | {"rule": UNLESS_OLD + rule["rule"]}]


def with_original_rules(answer: Answer) -> Answer:
    text = json.dumps(answer.body).replace(UNLESS_OLD, "").replace(OLD, OLD_OR_NEW)
    return Answer(answer.status, json.loads(text), answer.warnings)

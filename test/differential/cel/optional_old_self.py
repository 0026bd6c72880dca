"""Rewrites rules with an optional `oldSelf` to equivalent ones that kube-apiserver evaluates correctly.

cel-go unwraps an optional variable to plain JSON (`applyQualifiers` in interpreter/attributes.go). Its timestamps,
durations and bytes become strings, so an unchanged value differs from `self`, and fields with escaped names are not
found. svcnet gets the original rules, and must answer as kube-apiserver does for the rewritten ones.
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
        if schemas.RULES in node:
            node[schemas.RULES] = [part for rule in node[schemas.RULES] for part in split(rule, node)]
    return spec


def is_affected(rule: Json, node: Json) -> bool:
    has_formats = any(each.get("format") in FORMATS for each in schemas.nested(node))
    # Each escaped name contains two underscores.
    return bool(rule.get("optionalOldSelf")) and (has_formats or "__" in rule["rule"])


def split(rule: Json, node: Json) -> list[Json]:
    """A transition rule, which applies only if there is an old value, and a rule that applies only if there is none."""
    if not is_affected(rule, node):
        return [rule]

    transition = rule | {"rule": rule["rule"].replace(OLD_OR_NEW, OLD)}
    del transition["optionalOldSelf"]
    return [transition, rule | {"rule": UNLESS_OLD + rule["rule"]}]


def with_original_rules(answer: Answer) -> Answer:
    text = json.dumps(answer.body).replace(UNLESS_OLD, "").replace(OLD, OLD_OR_NEW)
    return Answer(answer.status, json.loads(text), answer.warnings)

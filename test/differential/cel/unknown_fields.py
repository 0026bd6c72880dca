"""Rewrites comparisons of objects with unknown fields to equivalent ones that kube-apiserver evaluates correctly.

It compares the sizes and then the fields of the left object, but skips an unknown field that the right one lacks
(`unstructuredMap.Equal` in apiserver/pkg/cel/common). A comparison in the other direction finds the declared field
that the right object has instead. If that field is unknown too, kube-apiserver is wrong in both directions, and the
difference is reported. That is rare, because the generator gives nearly all unknown fields the same name.
"""

import re
from collections.abc import Iterator
from copy import deepcopy

from ..case import Json
from ..custom import schemas
from .fields import escaped

# The generator does not produce this spelling, so it can be undone in messages.
BOTH_DIRECTIONS = re.compile(r"\( (\S+) == (\S+) \? \2 == \1 : false \)")


def rewritten(spec: Json) -> Json:
    spec = deepcopy(spec)
    for node in schemas.nested(spec):
        for rule in node.get(schemas.RULES, ()):
            for key in rule.keys() & {"rule", "messageExpression"}:
                rule[key] = in_both_directions(rule[key], node)
    return spec


def in_both_directions(source: str, node: Json) -> str:
    for path in map(re.escape, paths(node)):
        comparison = rf"\b((?:self|oldSelf){path}) == (?!\1)((?:self|oldSelf){path})(?![\w.\[])"
        source = re.sub(comparison, r"( \1 == \2 ? \2 == \1 : false )", source)
    return source


def paths(node: Json, path: str = "") -> Iterator[str]:
    """The values that can contain unknown fields, as `fields.collect` selects them."""
    if not any(each.get(schemas.PRESERVE) for each in schemas.nested(node)):
        return

    yield path
    for name, field in node.get("properties", {}).items():
        yield from paths(field, f"{path}.{escaped(name)}")
    for keyword, index in (("items", "[0]"), ("additionalProperties", "['x']")):
        if keyword in node:
            yield from paths(node[keyword], path + index)


def original(text: str) -> str:
    return BOTH_DIRECTIONS.sub(r"\1 == \2", text)

"""Recognizes the expressions with optional values that Kubernetes handles differently."""

import re

# The grammar puts `?` only before the first item of a literal.
FORMATTED_ITEM = re.compile(r"'%s'\.format\(\[[\[{]\?")
NESTED = re.compile(r"found no matching overload for '!_' applied to '\(optional_type\(optional_type\(")


def formats_optional_item(source: str) -> bool:
    return bool(FORMATTED_ITEM.search(source))


def type_probe(source: str) -> str:
    """A rule whose compile error states the type of the expression."""
    return f"!({source})"


def is_nested(probe_error: str) -> bool:
    return bool(NESTED.search(probe_error))

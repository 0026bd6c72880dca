"""Where the answers of both sides differ."""

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

# The tests in test/runner run without the packages that the client needs.
if TYPE_CHECKING:
    from .client import Answer


@dataclass(frozen=True)
class Difference:
    """Differences of one sort (`subject`, `field`, `what`) are reported once, with the smallest input."""

    subject: str
    field: str
    what: str
    reference: str
    svcnet: str
    target: str = ""
    """Of the steps that probably cause it."""
    facts: frozenset[str] = frozenset()
    """What the part has established about the input or about Kubernetes. A row of intended.toml can require one."""

    def given(self, *facts: str) -> "Difference":
        return replace(self, facts=self.facts.union(facts))

    @property
    def sort(self) -> tuple[str, str, str]:
        return self.subject, self.field, self.what


MISSING = "nothing"


def leaves(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Every value in a JSON document with its path. Empty objects and lists count as values."""
    if isinstance(value, dict) and value:
        for key, item in value.items():
            yield from leaves(item, f"{path}.{key}" if path else key)
    elif isinstance(value, list) and value:
        for index, item in enumerate(value):
            yield from leaves(item, f"{path}[{index}]")
    else:
        yield path, value


def fields(subject: str, reference: Any, svcnet: Any, *, target: str = "") -> list[Difference]:
    """One difference for each field that the documents do not share."""
    found: dict[tuple[str, str, str], Difference] = {}
    for path, *sides in unequal(reference, svcnet):
        texts = [MISSING if side is MISSING else repr(side) for side in sides]
        difference = Difference(subject, without_indices(path), "differs", texts[0], texts[1], target)
        found.setdefault(difference.sort, difference)
    return list(found.values())


def unequal(left: Any, right: Any, path: str = "") -> Iterator[tuple[str, Any, Any]]:
    """The highest fields that differ."""
    if isinstance(left, dict) and isinstance(right, dict):
        for key in sorted(left.keys() | right.keys()):
            below = f"{path}.{key}" if path else key
            yield from unequal(left.get(key, MISSING), right.get(key, MISSING), below)
    elif isinstance(left, list) and isinstance(right, list) and len(left) == len(right):
        for index, pair in enumerate(zip(left, right, strict=True)):
            yield from unequal(*pair, f"{path}[{index}]")
    elif left != right or type(left) is not type(right):
        yield path, left, right


def acceptance(subject: str, reference: "Answer", svcnet: "Answer") -> list[Difference]:
    """A difference if only one side accepts the request. The other one's error names the field."""
    if reference.accepted == svcnet.accepted:
        return []
    refusal, what = (svcnet, "is refused by svcnet only") if reference.accepted else (reference, "is accepted by svcnet only")
    causes = (refusal.body.get("details") or {}).get("causes") or [{}]
    return [Difference(subject, without_indices(causes[0].get("field", "")), what, str(reference), str(svcnet))]


def without_indices(field: str) -> str:
    """`spec.ports[].port` for `spec.ports[3].port`."""
    return re.sub(r"\[[^\]]*\]", "[]", field)

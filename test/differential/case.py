"""A case: the random steps that both sides are given."""

import json
from collections import Counter
from collections.abc import Generator
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable

from .difference import Difference

Json = Any


@dataclass(frozen=True)
class Step:
    """One request, such as `create service {…}`. A smaller body is still a valid step."""

    action: str
    target: str
    body: Json = None

    def __str__(self) -> str:
        text = f"{self.action} {self.target}".strip()
        return text if self.body is None else f"{text} {json.dumps(self.body, ensure_ascii=False)}"


COMPARE = Step("compare", "")
"""Both sides must agree here. Every case ends with a comparison."""

Case = tuple[Step, ...]


Comparisons = Generator[list[Difference], None, None]
"""The differences after each comparison of a case."""


class Part(Protocol):
    """One subject to compare. Its cases are independent of each other, so that each can be repeated alone."""

    name: str

    def case(self, seed: str) -> Case:
        """The random case of this seed."""

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        """Gives the steps to both sides, and counts what it compares."""


# Keys of the counts of a part that cuts slow cases short.
COMPLETE = "cases to their end"
PARTIAL = "cases in part"

WIDTH_MAX = 16


@runtime_checkable
class Concurrent(Protocol):
    """A part whose cases mostly wait, and can be played from several threads."""

    width: int
    """The number of cases at a time, up to WIDTH_MAX. It may change during a run."""


@runtime_checkable
class Closing(Protocol):
    """A part whose last case could affect the next part."""

    def close(self) -> None:
        """Waits until that case has no effect any more."""

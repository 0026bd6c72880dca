"""The table of intended differences, `intended.toml`."""

import re
import tomllib
from dataclasses import dataclass, field
from pathlib import Path

from .difference import Difference

FILE = Path(__file__).parent / "intended.toml"
# Differences that a row keeps for `--intended`.
EXAMPLES = 200


def lines(difference: Difference) -> tuple[str, str]:
    """What `where` and `what` of a row are matched against."""
    what = f"{difference.what}: {difference.reference} | {difference.svcnet}"
    # `repr` escapes single quotes only in a text that also has double quotes, so one phrase could have two spellings.
    return f"{difference.subject}: {difference.field}", what.replace("\\'", "'")


@dataclass
class Row:
    part: str
    where: str
    what: str
    reason: str
    given: str = ""
    """A fact that the difference must have."""
    times: int = 0
    """How often it has matched in this run."""
    examples: set[str] = field(default_factory=set)

    def record(self, difference: Difference) -> None:
        self.times += 1
        if len(self.examples) < EXAMPLES:
            self.examples.add(" ".join(lines(difference)))

    def matches(self, part: str, difference: Difference) -> bool:
        if self.given and self.given not in difference.facts:
            return False
        where, what = lines(difference)
        return bool(re.fullmatch(self.part, part) and re.search(self.where, where) and re.search(self.what, what, re.DOTALL))


class Table:
    def __init__(self) -> None:
        self.rows = [Row(**row) for row in tomllib.loads(FILE.read_text())["difference"]]

    def row(self, part: str, difference: Difference) -> Row | None:
        return next((row for row in self.rows if row.matches(part, difference)), None)

    @property
    def times(self) -> int:
        return sum(row.times for row in self.rows)

    def explains(self, part: str, differences: list[Difference]) -> bool:
        return all(self.row(part, difference) for difference in differences)

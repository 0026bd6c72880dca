"""Plays random cases of one part until its time is over, and shrinks what differs."""

import time
from collections import Counter
from contextlib import closing
from dataclasses import dataclass, field

from .case import Case, Part
from .difference import Difference
from .intended import Table
from .shrink import shrink

# Seconds for the smallest input of one sort of difference, at least, and as a share of the part's time.
SHRINKING = 30.0
SHRINKING_SHARE = 0.2


@dataclass
class Finding:
    differences: list[Difference]
    """Everything that the case shows."""
    case: Case
    number: int
    """Of the case, for `--case`."""
    repeats: bool
    """Whether the same input showed it again."""
    times: int = 0
    """The number of cases that showed it."""


@dataclass
class Result:
    part: str
    seconds: float = 0
    intended: int = 0
    """The number of differences that the table explains."""
    counts: Counter[str] = field(default_factory=Counter)
    findings: dict[tuple[str, str, str], Finding] = field(default_factory=dict)


def run(part: Part, seconds: float, seed: int, only: int | None, table: Table) -> Result:
    """Plays cases 0, 1, 2, …, or `only` that one."""
    result = Result(part.name)
    begin, explained = time.monotonic(), table.times
    number = only or 0
    while time.monotonic() < begin + seconds:
        case = part.case(f"{seed} {part.name} {number}")
        known: dict[int, Finding] = {}
        for difference in new(part, case, table, result.counts):
            if finding := result.findings.get(difference.sort):
                known[id(finding)] = finding
            else:
                is_late = time.monotonic() > begin + 2 * seconds
                timeout = 0 if is_late else max(SHRINKING, seconds * SHRINKING_SHARE)
                finding = smallest(part, case, difference, number, table, timeout)
                result.findings |= {shown.sort: finding for shown in finding.differences if shown.sort not in result.findings}
                known[id(finding)] = finding
        for finding in known.values():
            finding.times += 1
        if only is not None:
            break
        number += 1
    result.seconds, result.intended = time.monotonic() - begin, table.times - explained
    return result


def new(part: Part, case: Case, table: Table, counts: Counter[str]) -> list[Difference]:
    """The first differences that no row of the table explains."""
    with closing(part.play(case, counts)) as comparisons:
        for differences in comparisons:
            found = []
            for difference in differences:
                row = table.row(part.name, difference)
                if row:
                    row.times += 1
                else:
                    found.append(difference)
            if found:
                return found
    return []


def smallest(part: Part, case: Case, difference: Difference, number: int, table: Table, seconds: float) -> Finding:
    shown = [difference]

    def differs(candidate: Case) -> bool:
        nonlocal shown
        found = new(part, candidate, table, Counter())
        if all(one.sort != difference.sort for one in found):
            return False
        shown = found
        return True

    if not differs(case):
        return Finding([difference], case, number, repeats=False)
    small = shrink(case, differs, difference.target, seconds)
    return Finding(shown, small, number, repeats=True)

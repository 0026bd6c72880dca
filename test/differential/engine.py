"""Plays random cases of one part until its time is over, and shrinks what differs."""

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import closing
from dataclasses import dataclass, field
from itertools import count, islice, takewhile

from .case import WIDTH_MAX, Case, Concurrent, Part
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
    unrepeated: int = 0
    """The number of cases with a difference that the same input did not show again."""


def run(part: Part, seconds: float, seed: int, only: Sequence[int] | None, table: Table) -> Result:
    """Plays cases 0, 1, 2, … until the time is over, or `only` those, however long they take."""
    result = Result(part.name)
    begin, explained = time.monotonic(), table.times
    numbers = takewhile(lambda _: time.monotonic() <= begin + seconds, count()) if only is None else only
    for number, case, differences, counts in played(part, seed, numbers, table):
        result.counts.update(counts)
        known: dict[int, Finding] = {}
        for difference in differences:
            finding = result.findings.get(difference.sort)
            # A difference that did not repeat must not hide a later one of its sort that does.
            if finding and (finding.repeats or id(finding) in known):
                known[id(finding)] = finding
            else:
                is_late = time.monotonic() > begin + 2 * seconds
                timeout = 0 if is_late else max(SHRINKING, seconds * SHRINKING_SHARE)
                finding = smallest(part, case, difference, number, table, timeout)
                for shown in finding.differences:
                    earlier = result.findings.get(shown.sort)
                    if earlier is None or not earlier.repeats:
                        result.findings[shown.sort] = finding
                known[id(finding)] = finding
        for finding in known.values():
            finding.times += 1
        if any(not finding.repeats for finding in known.values()):
            result.unrepeated += 1
    result.seconds, result.intended = time.monotonic() - begin, table.times - explained
    return result


Played = tuple[int, Case, list[Difference], Counter[str]]


def played(part: Part, seed: int, numbers: Iterable[int], table: Table) -> Iterator[Played]:
    """The cases with their numbers, differences and counts, as they finish."""

    def play(number: int) -> Played:
        case = part.case(f"{seed} {part.name} {number}")
        counts: Counter[str] = Counter()
        return number, case, new(part, case, table, counts), counts

    if not isinstance(part, Concurrent):
        yield from map(play, numbers)
        return

    waiting = iter(numbers)
    running: set[Future[Played]] = set()
    with ThreadPoolExecutor(WIDTH_MAX) as pool:
        while True:
            free = max(part.width - len(running), 0)
            running |= {pool.submit(play, number) for number in islice(waiting, free)}
            if not running:
                return
            done, running = wait(running, return_when=FIRST_COMPLETED)
            yield from (future.result() for future in done)


def new(part: Part, case: Case, table: Table, counts: Counter[str]) -> list[Difference]:
    """The first differences that no row of the table explains."""
    with closing(part.play(case, counts)) as comparisons:
        for differences in comparisons:
            found = []
            for difference in differences:
                row = table.row(part.name, difference)
                if row:
                    row.record(difference)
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

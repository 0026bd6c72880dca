"""Whether a run has passed.

A difference that the same input does not show again is a race in svcnet, or a stall of the machine. A stall is rare and
hits any part, so a few such cases are tolerated. More of them fail the run.
"""

from dataclasses import dataclass

from .case import COMPLETE, PARTIAL
from .engine import Result


@dataclass(frozen=True)
class Budget:
    """Numbers of cases with a difference that did not repeat."""

    per_part: int
    per_run: int


LONG = Budget(per_part=1, per_run=3)
# The gate shares the machine with a VM, and one stall can hit two consecutive cases.
SHORT = Budget(per_part=2, per_run=3)
# The share of cases that a part may cut short, besides one that is long by chance.
PARTIAL_SHARE = 0.1


def failures(results: list[Result], budget: Budget) -> list[str]:
    """The reasons for which the run fails."""
    reasons = []
    for result in results:
        if any(finding.repeats for finding in result.findings.values()):
            reasons.append(f"{result.part}: svcnet differs. Fix it, or add a row to intended.toml if that is intended.")
        if result.unrepeated > budget.per_part:
            reasons.append(f"{result.part}: {over_budget(result.unrepeated, budget.per_part)}")
        partial, cases = result.counts[PARTIAL], result.counts[PARTIAL] + result.counts[COMPLETE]
        if partial > 1 + PARTIAL_SHARE * cases:
            reasons.append(f"{result.part}: {partial} of {cases} cases were cut short. Use a machine with less load.")

    total = sum(result.unrepeated for result in results)
    if total > budget.per_run:
        reasons.append(f"all parts: {over_budget(total, budget.per_run)}")
    return reasons


def over_budget(cases: int, limit: int) -> str:
    return f"{cases} cases differed without repeating, and the budget is {limit}. Look for a race."

"""What the developer reads at the end."""

import re

from .engine import Finding, Result
from .intended import FILE, Row

# Seconds after which every row of the table should have matched something.
LONG = 240
# Differences that are printed for one input.
SHOWN = 4


def show(result: Result, seed: int, rows: list[Row]) -> None:
    counts = ", ".join(f"{count:,} {what}" for what, count in result.counts.items())
    print(f"\n== {result.part}: compared {counts} in {result.seconds:.0f} s")
    for finding in {id(finding): finding for finding in result.findings.values()}.values():
        show_finding(finding, result.part, seed)
    if result.intended:
        print(f"\n{result.intended:,} more differences are intended: {FILE.name} gives the reasons.")
    if result.seconds >= LONG:
        for row in rows:
            if re.fullmatch(row.part, result.part) and not row.times:
                print(f"\nThis row of {FILE.name} matched nothing. If svcnet has changed, delete it:\n  {row.where}: {row.what}")


def show_intended(rows: list[Row]) -> None:
    for row in rows:
        if row.times:
            print(f"\n{row.times:,} times: {row.reason}")
            for example in sorted(row.examples):
                print(f"  {example}")


def show_finding(finding: Finding, part: str, seed: int) -> None:
    times = f", in {finding.times} cases" if finding.times > 1 else ""
    for difference in finding.differences[:SHOWN]:
        where = f"{difference.subject}: {difference.field} " if difference.field else f"{difference.subject}: "
        print(
            f"\n{where}{difference.what}{times}\n  {'expected:':<10}{difference.reference}\n  {'svcnet:':<10}{difference.svcnet}"
        )
        for fact in sorted(difference.facts):
            print(f"  {'given:':<10}{fact}")
    if len(finding.differences) > SHOWN:
        print(f"  and {len(finding.differences) - SHOWN} more differences with this input")
    if finding.repeats:
        print("  smallest input:")
    else:
        print("  The same input did not show it a second time, so it may depend on timing:")
    for step in finding.case:
        print(f"    {step}")
    print(f"  repeat it: test/differential/run {part} --seed {seed} --case {finding.number}")

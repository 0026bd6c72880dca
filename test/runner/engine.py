"""Runs suites, stores their results, and prints the table."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path

# The exit status of a suite that lacks a prerequisite. Its last line of output is the reason.
CANNOT_RUN = 77
# A row of the summary of test/run, or a line `NOT RUN: part: reason`.
OMITTED_PART = re.compile(r"^(?:(\S.{0,27}?) +NOT RUN +\d+:\d\d|NOT RUN: ([^:\n]+))", re.MULTILINE)
POLL_SECONDS = 0.05
# The time between SIGTERM and SIGKILL.
GRACE_SECONDS = 20


class Outcome(StrEnum):
    PASSED = "passed"
    FAILED = "FAILED"
    NOT_RUN = "NOT RUN"


@dataclass(frozen=True)
class Suite:
    name: str
    command: Sequence[str]
    timeout_minutes: float
    # Whether it mostly waits, and so may run beside other such suites.
    is_concurrent: bool = False
    # Programs that must be on the PATH.
    programs: Sequence[str] = ()
    # Prefixes of the variables that change what it tests, such as its length.
    settings: tuple[str, ...] = ()
    # Whether it runs test programs of the debug build, and whether it runs the core binary.
    needs_tests: bool = False
    needs_core: bool = False


@dataclass(frozen=True)
class Result:
    outcome: Outcome
    seconds: float = 0
    note: str = ""
    settings: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Running:
    suite: Suite
    process: subprocess.Popen[bytes]
    started: float


class Runner:
    """Runs suites in `root`. `folder` holds the results and logs for one binary. `known` lists all suites."""

    def __init__(self, root: Path, folder: Path, environment: Mapping[str, str], known: Sequence[Suite] = ()) -> None:
        self.root = root
        self.folder = folder
        self.environment = dict(environment)
        self.all_settings = tuple(prefix for suite in known for prefix in suite.settings)
        folder.mkdir(parents=True, exist_ok=True)

    def log(self, suite: Suite) -> Path:
        return self.folder / f"{suite.name}.log"

    def settings(self, suite: Suite) -> dict[str, str]:
        return {name: value for name, value in sorted(self.environment.items()) if name.startswith(suite.settings)}

    def environment_of(self, suite: Suite) -> dict[str, str]:
        """Omits the settings of other suites: a soak's length would also lengthen its short version in `all`."""
        common = {name: value for name, value in self.environment.items() if not name.startswith(self.all_settings)}
        return {**common, **self.settings(suite)}

    def result(self, suite: Suite) -> Result:
        try:
            stored = json.loads((self.folder / f"{suite.name}.json").read_text())
            return Result(Outcome(stored["outcome"]), stored["seconds"], stored["note"], stored["settings"])
        except FileNotFoundError:
            return Result(Outcome.NOT_RUN, note="not started")
        except (ValueError, KeyError, TypeError):
            return Result(Outcome.NOT_RUN, note="its result is unreadable")

    def has_passed(self, suite: Suite) -> bool:
        """A pass with other settings does not count: a shortened run must not stand in for a full one."""
        result = self.result(suite)
        return result.outcome == Outcome.PASSED and result.settings == self.settings(suite)

    def has_passed_completely(self, suite: Suite) -> bool:
        """The note of a pass lists the parts that the suite has omitted."""
        return self.has_passed(suite) and not self.result(suite).note

    def record(self, suite: Suite, outcome: Outcome, note: str, seconds: float = 0) -> None:
        scratch = self.folder / f"{suite.name}.new"
        scratch.write_text(json.dumps(asdict(Result(outcome, seconds, note, self.settings(suite)))))
        scratch.replace(self.folder / f"{suite.name}.json")

    def run(self, suites: Sequence[Suite], jobs: int) -> None:
        """Runs the suites in order; up to `jobs` concurrent ones at a time, and every other one alone."""
        waiting = list(suites)
        running: list[Running] = []
        try:
            while waiting or running:
                while waiting and may_start(waiting[0], running, jobs):
                    if started := self.start(waiting.pop(0)):
                        running.append(started)
                time.sleep(POLL_SECONDS)
                running = [each for each in running if not self.finish(each)]
        finally:
            for each in running:
                terminate(each.process)

    def start(self, suite: Suite) -> Running | None:
        if missing := [name for name in suite.programs if not shutil.which(name, path=self.environment.get("PATH"))]:
            self.record(suite, Outcome.NOT_RUN, f"not on the PATH: {', '.join(missing)}")
            return None

        # Replaces an earlier result, also if this process is killed.
        self.record(suite, Outcome.NOT_RUN, "started, but not finished")
        print(f"{time.strftime('%T')} {suite.name}: started, log in {self.log(suite)}", flush=True)
        try:
            with self.log(suite).open("wb") as log:
                process = subprocess.Popen(
                    suite.command,
                    cwd=self.root,
                    env=self.environment_of(suite),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
        except OSError as error:
            self.record(suite, Outcome.NOT_RUN, f"cannot start {suite.command[0]}: {error.strerror}")
            return None
        return Running(suite, process, time.monotonic())

    def finish(self, running: Running) -> bool:
        """Records the result if the suite has exited or timed out, and returns whether it has."""
        suite, status = running.suite, running.process.poll()
        seconds = time.monotonic() - running.started
        if status is None and seconds < suite.timeout_minutes * 60:
            return False
        terminate(running.process)

        output = self.log(suite).read_text(errors="replace")
        if status is None:
            outcome, note = Outcome.FAILED, f"timed out after {suite.timeout_minutes:g} minutes"
        elif status == CANNOT_RUN:
            outcome, note = Outcome.NOT_RUN, output.strip().rpartition("\n")[2]
        elif status != 0:
            outcome, note = Outcome.FAILED, f"exit status {status}"
        else:
            omitted = dict.fromkeys(row or line for row, line in OMITTED_PART.findall(output))
            outcome, note = Outcome.PASSED, f"without: {', '.join(omitted)}" if omitted else ""

        self.record(suite, outcome, note, seconds)
        print(f"{time.strftime('%T')} {suite.name}: {outcome} {note}".rstrip(), flush=True)
        return True

    def table(self, suites: Sequence[Suite]) -> str:
        width = max(len(name) for name in ["suite", *(suite.name for suite in suites)])
        lines = [f"{'suite':{width}}  result   duration  note"]
        counts = dict.fromkeys(Outcome, 0)
        for suite in suites:
            result = self.result(suite)
            outcome, notes = result.outcome, [result.note]
            if outcome == Outcome.PASSED and not self.has_passed(suite):
                outcome, notes = Outcome.NOT_RUN, ["passed only with other settings"]
            notes += [f"{name}={value}" for name, value in result.settings.items()]

            counts[outcome] += 1
            minutes, seconds = divmod(round(result.seconds), 60)
            note = "; ".join(filter(None, notes))
            lines.append(f"{suite.name:{width}}  {outcome:7}  {minutes:5}:{seconds:02}  {note}".rstrip())
        lines.append(", ".join(f"{count} {outcome.lower()}" for outcome, count in counts.items()))
        return "\n".join(lines)


def may_start(suite: Suite, running: Sequence[Running], jobs: int) -> bool:
    if not running:
        return True
    return suite.is_concurrent and len(running) < jobs and all(each.suite.is_concurrent for each in running)


def terminate(process: subprocess.Popen[bytes]) -> None:
    """Stops a suite's process group, including what the suite has left in it."""
    deadline = time.monotonic() + GRACE_SECONDS
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGTERM)
        # The leader is often a shell that exits at once, while its children still clean up.
        while time.monotonic() < deadline:
            process.poll()
            os.killpg(process.pid, 0)
            time.sleep(POLL_SECONDS)
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()

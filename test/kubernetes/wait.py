"""Waiting for conditions."""

import time
from collections.abc import Callable


class Timeout(Exception):
    """What did not become true in time."""


def until(
    what: str,
    holds: Callable[[], object],
    seconds: float = 60,
    explain: Callable[[], object] = lambda: "",
    interval: float = 0.2,
) -> None:
    """Polls a condition. A RuntimeError of its commands counts as false, and is reported if it is the last one."""
    deadline = time.monotonic() + seconds
    while True:
        failure = ""
        try:
            if holds():
                return
        except (RuntimeError, OSError) as error:
            failure = str(error)
        if time.monotonic() > deadline:
            details = "\n".join(text for text in (failure, str(explain())) if text)
            raise Timeout(f"not within {seconds:g} s: {what}\n{details}".strip())
        time.sleep(interval)

"""When kube-controller-manager will next retry to write the EndpointSlices of a namespace.

Its controllers often fail on a stale cache, and then back off. Only their log shows that a retry is pending.
"""

import re
import threading
import time
from collections import Counter
from pathlib import Path

RETRY = re.compile(r'"(?P<message>Error [^"]*, retrying)".* key="(?P<namespace>[^/"]+)/(?P<name>[^"]+)"')
# `defaultSyncBackOff` of the EndpointSlice and mirroring controllers, in seconds. It doubles with each failure.
FIRST_BACKOFF = 1.0


class Retries:
    def __init__(self, log: Path) -> None:
        self.log = log
        self.lock = threading.Lock()
        self.offset = 0
        self.failures: Counter[tuple[str, ...]] = Counter()
        self.deadlines: dict[str, float] = {}

    def deadline(self, namespace: str) -> float:
        """The monotonic time by which all pending retries have started.

        It errs on the late side: a success, which resets the backoff, is not logged.
        """
        with self.lock:
            self.read()
            return self.deadlines.get(namespace, 0.0)

    def read(self) -> None:
        with self.log.open("rb") as file:
            file.seek(self.offset)
            complete, newline, _ = file.read().rpartition(b"\n")
        self.offset += len(complete + newline)

        for retry in RETRY.finditer(complete.decode(errors="replace")):
            due = time.monotonic() + FIRST_BACKOFF * 2 ** self.failures[retry.groups()]
            self.failures[retry.groups()] += 1
            self.deadlines[retry["namespace"]] = max(due, self.deadlines.get(retry["namespace"], 0.0))

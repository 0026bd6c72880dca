"""The model of which numbered records must exist."""

import threading


class Ledger:
    """Each acknowledged record is owed until a step erases or rolls back its disk."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.acknowledged = 0
        self._lock = threading.Lock()
        self._owed: set[int] = set()
        self._last = 0
        self._last_before_rollback = 0

    def next_number(self) -> int:
        with self._lock:
            self._last += 1
            return self._last

    def acknowledge(self, number: int) -> None:
        with self._lock:
            if number > self._last_before_rollback:
                self._owed.add(number)
                self.acknowledged += 1

    def owed(self) -> frozenset[int]:
        with self._lock:
            return frozenset(self._owed)

    def roll_back(self, owed: frozenset[int]) -> None:
        """The disk was replaced by a copy. `owed` is what was owed before the copy was begun."""
        with self._lock:
            self._owed = set(owed)
            self._last_before_rollback = self._last

    def check(self, owed: frozenset[int], found: set[int], place: str) -> None:
        """`owed` must have been read before `found`."""
        missing = owed - found
        assert not missing, f"LOST: {len(missing)} of {len(owed)} {self.name} are not {place}: {ranges(missing)}"


def ranges(numbers: frozenset[int]) -> str:
    firsts = sorted(number for number in numbers if number - 1 not in numbers)
    lasts = sorted(number for number in numbers if number + 1 not in numbers)
    return ", ".join(f"{first}-{last}" for first, last in zip(firsts, lasts, strict=True))

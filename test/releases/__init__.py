"""The releases, oldest first. Each line of list.txt has a commit, and the version that its binary reports."""

from pathlib import Path
from typing import NamedTuple

FOLDER = Path(__file__).resolve().parent


class Release(NamedTuple):
    commit: str
    version: str

    @property
    def name(self) -> str:
        """The name of the release in commands and in target/released."""
        return self.commit[:7]


RELEASES = tuple(Release(*line.split()) for line in (FOLDER / "list.txt").read_text().splitlines())
LAST_RELEASE = RELEASES[-1]

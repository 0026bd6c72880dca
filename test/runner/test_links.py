"""Tests that local links in Markdown files resolve, and that the manual's index is complete."""

import functools
import os
import re
import unittest
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[2]
GENERATED = {".git", "target", "corpus", "artifacts", "node_modules"}


def pages() -> Iterator[Path]:
    """Walks the tree instead of asking git, so that it also works in an archive."""
    for folder, folders, names in os.walk(ROOT):
        folders[:] = sorted(set(folders) - GENERATED)
        yield from (Path(folder, name) for name in sorted(names) if name.endswith(".md"))


def without_code_blocks(text: str) -> str:
    return re.sub(r"(?ms)^ *```.*?^ *```$", "", text)


def local_links(text: str) -> list[str]:
    prose = re.sub(r"`[^`\n]*(?:\n[^`\n]+)?`", "", without_code_blocks(text))
    targets = re.findall(r"(?m)(?:\]\(|^\[[^]^]+\]: +)([^)\s]+)", prose)
    return [target for target in targets if not urlsplit(target).scheme]


@functools.cache
def anchors(text: str) -> set[str]:
    """Returns the anchors that GitHub generates for the headings."""
    headings = re.findall(r"(?m)^#+ +(.*\S)", without_code_blocks(text))
    counts = Counter(re.sub(r"\]\(.*?\)|[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings)
    return set(counts) | {f"{name}-{number}" for name, count in counts.items() for number in range(1, count)}


def resolves(page: Path, link: str) -> bool:
    name, _, anchor = unquote(link).partition("#")
    target = page.parent / name if name else page
    if not target.exists():
        return False
    return not anchor or target.suffix != ".md" or anchor in anchors(target.read_text())


class LinksTest(unittest.TestCase):
    def test_local_links_and_anchors_resolve(self) -> None:
        broken = [
            f"{page.relative_to(ROOT)}: {link}"
            for page in pages()
            for link in local_links(page.read_text())
            if not resolves(page, link)
        ]
        self.assertFalse(broken)

    def test_the_index_lists_every_page(self) -> None:
        index = ROOT / "docs/README.md"
        listed = {link.partition("#")[0] for link in local_links(index.read_text())}
        names = {str(page.relative_to(index.parent)) for page in index.parent.rglob("*.md") if page != index}
        self.assertFalse(names - listed, "add these pages to docs/README.md")

    def test_a_missing_file_or_anchor_does_not_resolve(self) -> None:
        for link in ("missing.md", "#missing", "docs/README.md#missing"):
            self.assertFalse(resolves(ROOT / "README.md", link), link)

    def test_code_has_neither_links_nor_headings(self) -> None:
        text = "# A `b`, c\n# A b c\n[`d`](d.md#e) `[f](g)` [h](https://h.test)\n```sh\n# [i](j)\n```\n[k]: k.md"
        self.assertEqual(local_links(text), ["d.md#e", "k.md"])
        self.assertEqual(anchors(text), {"a-b-c", "a-b-c-1"})

"""Tests that the version, the changelog and test/releases agree."""

import re
import tomllib
import unittest

from releases import FOLDER, RELEASES

ROOT = FOLDER.parent.parent
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]


def numbers(version):
    return [int(part) for part in version.partition("-")[0].split(".")]


class ReleasesTest(unittest.TestCase):
    def test_the_version_is_above_that_of_every_release(self):
        for release in RELEASES:
            self.assertGreater(numbers(VERSION), numbers(release.version), "raise `version` in Cargo.toml")

    def test_the_changelog_has_a_section_for_the_version_and_for_each_release(self):
        headings = re.findall(r"^## ([^(\n]*[^(\s])", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
        released = [f"{release.version}, commit {release.commit}" for release in reversed(RELEASES)]
        self.assertEqual(headings, [VERSION, *released])

    def test_the_list_names_the_recorded_releases(self):
        recorded = [path.parent.name for path in FOLDER.glob("*/snapshot")]
        self.assertCountEqual([release.commit for release in RELEASES], recorded)

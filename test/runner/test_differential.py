"""Tests when the comparison with Kubernetes fails, with fake parts."""

import os
import subprocess
import tempfile
import threading
import unittest
from pathlib import Path
from unittest import mock

from differential import budget, engine
from differential.case import COMPLETE, PARTIAL, Step
from differential.difference import Difference
from differential.intended import Table
from differential.programs import claim
from differential.retries import Retries

ROOT = Path(__file__).resolve().parent.parent.parent


class Fake:
    """The `racy` cases differ only when they are first played, and the `wrong` ones always."""

    name = "fake"

    def __init__(self, racy=(), wrong=()):
        self.racy = set(racy)
        self.wrong = set(wrong)

    def case(self, seed):
        return (Step("play", seed.split()[-1]),)

    def play(self, case, counts):
        number = int(case[0].target)
        differs = number in self.racy | self.wrong
        self.racy.discard(number)
        yield [Difference("Service", "spec", "differs", "1", "2")] if differs else []


def failures(*parts, limits=budget.LONG):
    return budget.failures([engine.run(part, 60, 1, range(10), Table()) for part in parts], limits)


class Budget(unittest.TestCase):
    def test_a_difference_that_repeats_fails_the_run(self):
        self.assertEqual(failures(Fake()), [])
        self.assertRegex(failures(Fake(wrong=[3]))[0], "fake: svcnet differs")

    def test_one_stall_is_tolerated_but_a_race_is_not(self):
        self.assertEqual(failures(Fake(racy=[3])), [])
        self.assertRegex(failures(Fake(racy=[3, 7]))[0], "fake: 2 cases differed without repeating")

    def test_the_short_run_tolerates_one_more(self):
        self.assertEqual(failures(Fake(racy=[3, 4]), limits=budget.SHORT), [])
        self.assertRegex(failures(Fake(racy=[3, 4, 5]), limits=budget.SHORT)[0], "fake: 3 cases")

    def test_the_parts_share_a_budget(self):
        self.assertEqual(failures(*(Fake(racy=[1]) for _ in range(3))), [])
        self.assertRegex(failures(*(Fake(racy=[1]) for _ in range(4)))[0], "all parts: 4 cases")

    def test_few_cases_may_be_cut_short(self):
        result = engine.Result("fake")
        result.counts.update({COMPLETE: 20, PARTIAL: 3})
        self.assertEqual(budget.failures([result], budget.LONG), [])
        result.counts[PARTIAL] += 1
        self.assertRegex(budget.failures([result], budget.LONG)[0], "4 of 24 cases were cut short")

    def test_a_stall_does_not_hide_a_later_difference_of_its_sort(self):
        self.assertRegex(failures(Fake(racy=[1], wrong=[5]))[0], "fake: svcnet differs")


class Paired(Fake):
    """A case finishes only while another one is running."""

    width = 2
    barrier = threading.Barrier(width, timeout=60)

    def play(self, case, counts):
        self.barrier.wait()
        counts[case[0].target] += 1
        yield []


class Concurrency(unittest.TestCase):
    def test_cases_overlap_and_each_is_played_once(self):
        result = engine.run(Paired(), 60, 1, range(6), Table())
        self.assertEqual(result.counts, dict.fromkeys("012345", 1))

    def test_a_difference_in_a_concurrent_case_fails_the_run(self):
        part = Fake(wrong=[9])
        part.width = 4
        self.assertRegex(failures(part)[0], "fake: svcnet differs")

    def test_each_run_has_its_own_logs(self):
        logs = Path(self.enterContext(tempfile.TemporaryDirectory()), "logs")
        self.assertEqual([claim(logs).name for _ in range(3)], ["logs", "logs-2", "logs-3"])


class PendingRetries(unittest.TestCase):
    # As kube-controller-manager 1.34 logs it.
    LINE = (
        'I0101 00:00:00.000000 1 endpointslicemirroring_controller.go:278] "Error mirroring EndpointSlices for '
        'Endpoints, retrying" logger="endpointslice-mirroring-controller" key="a/m0" err="the cache is out of date"\n'
    )

    def test_the_deadline_follows_the_backoff_of_the_namespace(self):
        log = Path(self.enterContext(tempfile.TemporaryDirectory()), "log")
        self.enterContext(mock.patch("time.monotonic", return_value=100.0))
        retries = Retries(log)

        log.write_text(self.LINE[:150])
        self.assertEqual(retries.deadline("a"), 0)
        log.write_text(self.LINE)
        self.assertEqual(retries.deadline("a"), 101)
        log.write_text(self.LINE * 4)
        self.assertEqual(retries.deadline("a"), 108)
        self.assertEqual(retries.deadline("b"), 0)


class Help(unittest.TestCase):
    def test_help_installs_and_builds_nothing(self):
        programs = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name in ("cargo", "micromamba", "unshare"):
            (programs / name).symlink_to("/bin/false")
        environment = {"PATH": f"{programs}:{os.environ['PATH']}"}

        output = subprocess.check_output((ROOT / "test/differential/run", "--help"), env=environment, text=True)
        self.assertIn("usage: test/differential/run", output)

"""Tests the engine of test/release, and the steps of test/run, with fake suites."""

import contextlib
import io
import os
import re
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path

from runner.engine import Outcome, Runner, Suite
from runner.suites import SUITES

ROOT = Path(__file__).resolve().parent.parent.parent


def fake(name, script, minutes=2, **options):
    return Suite(name, ["sh", "-c", script], minutes, **options)


class Engine(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(contextlib.redirect_stdout(io.StringIO()))

    def runner(self, binary="a", **environment):
        return Runner(self.root, self.root / binary, {"PATH": os.environ["PATH"], **environment})

    def test_only_status_zero_passes(self):
        expected = [
            (fake("good", "echo fine"), Outcome.PASSED, ""),
            (fake("bad", "exit 3"), Outcome.FAILED, "exit status 3"),
            (fake("killed", "kill -9 $$"), Outcome.FAILED, "exit status -9"),
            (fake("unable", "echo first; echo no qemu; exit 77"), Outcome.NOT_RUN, "no qemu"),
            (fake("tool", "true", programs=["no-such-tool"]), Outcome.NOT_RUN, "not on the PATH: no-such-tool"),
            (Suite("absent", ["./absent"], 1), Outcome.NOT_RUN, "cannot start ./absent: No such file or directory"),
        ]
        suites = [suite for suite, _, _ in expected]
        runner = self.runner()
        runner.run(suites, 1)

        self.assertEqual([(s, runner.result(s).outcome, runner.result(s).note) for s in suites], expected)
        self.assertEqual([suite.name for suite in suites if runner.has_passed(suite)], ["good"])
        self.assertEqual(runner.log(suites[0]).read_text(), "fine\n")
        self.assertTrue(runner.table(suites).endswith("1 passed, 2 failed, 3 not run"))

    def test_a_pass_holds_for_one_binary_and_its_settings(self):
        suite = fake("soak", 'test "$SOAK_MINUTES" = 1', settings=("SOAK_",))
        self.runner(SOAK_MINUTES="1").run([suite], 1)

        self.assertTrue(self.runner(SOAK_MINUTES="1", UNRELATED="x").has_passed(suite))
        self.assertFalse(self.runner("b", SOAK_MINUTES="1").has_passed(suite))
        self.assertFalse(self.runner().has_passed(suite))
        self.assertRegex(self.runner().table([suite]), "NOT RUN .* other settings; SOAK_MINUTES=1")

    def test_a_suite_gets_no_settings_of_other_suites(self):
        script = 'echo "$SOAK_MINUTES,$UNRELATED"'
        suites = [fake("soak", script, settings=("SOAK_",)), fake("all", script)]
        environment = {"PATH": os.environ["PATH"], "SOAK_MINUTES": "1", "UNRELATED": "x"}
        runner = Runner(self.root, self.root / "a", environment, suites)
        runner.run(suites, 1)
        self.assertEqual([runner.log(suite).read_text() for suite in suites], ["1,x\n", ",x\n"])

    def test_a_damaged_result_is_no_pass(self):
        (self.runner().folder / "good.json").write_text('{"outcome": "passed"')
        self.assertFalse(self.runner().has_passed(fake("good", "true")))

    def test_a_timeout_fails_and_the_next_suite_runs(self):
        suites = [fake("hung", "exec sleep 600", minutes=0.002), fake("next", "true")]
        runner = self.runner()
        runner.run(suites, 1)
        self.assertEqual([runner.result(suite).outcome for suite in suites], [Outcome.FAILED, Outcome.PASSED])
        self.assertIn("timed out", runner.result(suites[0]).note)

    def test_an_interruption_stops_the_suite_and_replaces_its_pass(self):
        runner = self.runner()
        runner.run([fake("soak", "true")], 1)
        suite = fake("soak", "echo $$ >pid; sleep 1; kill -INT $PPID; exec sleep 600")
        # A script that runs in the background starts with this signal ignored.
        self.addCleanup(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))
        with self.assertRaises(KeyboardInterrupt):
            runner.run([suite], 1)

        self.assertFalse(runner.has_passed(suite))
        self.assertFalse(Path("/proc", (self.root / "pid").read_text().strip()).exists())

    def test_concurrent_suites_overlap_and_others_do_not(self):
        # Each of the pair finishes only if the other has started.
        meet = "touch {0}; until [ -e {1} ]; do sleep 0.05; done; sleep 0.2; touch {0}.done"
        suites = [
            fake("x", meet.format("x", "y"), is_concurrent=True),
            fake("y", meet.format("y", "x"), is_concurrent=True),
            fake("alone", "test -e x.done && test -e y.done && sleep 0.2 && touch alone.done"),
            fake("later", "test -e alone.done", is_concurrent=True),
        ]
        runner = self.runner()
        runner.run(suites, 3)
        self.assertTrue(all(map(runner.has_passed_completely, suites)), runner.table(suites))

    def test_the_gate_reports_each_step_and_the_table_names_omitted_ones(self):
        steps = f"set -euo pipefail; . {ROOT}/test/steps.sh; begin_steps; step good true;"
        steps += "prepare vm sh -c 'echo no mirror; false'; step 'in a VM' with vm true;"
        suite = Suite("gate", ["bash", "-c", steps + "summarize_steps"], 2)
        runner = self.runner()
        runner.run([suite], 1)
        self.assertEqual((runner.result(suite).outcome, runner.result(suite).note), (Outcome.PASSED, "without: in a VM"))
        self.assertRegex(runner.log(suite).read_text(), "in a VM +NOT RUN .* no mirror")
        self.assertFalse(runner.has_passed_completely(suite))

        failing = steps + "step bad false; step later true; summarize_steps"
        gate = subprocess.run(["bash", "-c", failing], capture_output=True, text=True, check=False)
        self.assertEqual(gate.returncode, 1)
        self.assertRegex(gate.stdout, "bad +FAILED .*\nlater +passed")

    def test_every_part_of_the_soak_is_a_suite(self):
        parts = re.findall(r"^#   ([a-z-]+) ", (ROOT / "test/soak").read_text(), re.MULTILINE)
        self.assertCountEqual([suite.command[1] for suite in SUITES if suite.command[0] == "test/soak"], parts)

"""Tests the check of published binaries, with small C programs and with svcnet."""

import os
import runpy
import subprocess
import tempfile
import unittest
from pathlib import Path

BINARY = runpy.run_path(str(Path(__file__).resolve().parents[2] / "release/binary.py"))
ARCHITECTURE = BINARY["ARCHITECTURES"][BINARY["this_machine"]()]
HARDENED = "-Wl,-z,relro,-z,now,-z,noexecstack"


class Hardening(unittest.TestCase):
    def check(self, flags, length=None):
        with tempfile.TemporaryDirectory() as scratch:
            program = Path(scratch, "program")
            command = ["cc", "-xc", "-", "-fPIE", "-o", program, HARDENED, *flags.split()]
            subprocess.run(command, input=b"int main(void) { return 0; }", check=True)
            if length:
                os.truncate(program, length)
            BINARY["check"](program, ARCHITECTURE)

    def test_a_static_pie_passes(self):
        self.check("-static-pie")

    def test_each_defect_is_named(self):
        for flags, defect in {
            "-pie": "needs shared libraries",
            "-static -no-pie": "is not position-independent",
            "-static-pie -Wl,-z,norelro": "lacks full RELRO",
            "-static-pie -Wl,-z,lazy": "lacks full RELRO",
            "-static-pie -Wl,-z,execstack": "has an executable stack",
        }.items():
            with self.subTest(flags), self.assertRaisesRegex(BINARY["Failure"], defect):
                self.check(flags)

    def test_a_truncated_file_is_refused(self):
        for length in (30, 100, 5000):
            with self.subTest(length), self.assertRaisesRegex(BINARY["Failure"], "is truncated"):
                self.check("-static-pie", length)

    @unittest.skipUnless(os.environ.get("SVCNET_BIN"), "test/run sets SVCNET_BIN")
    def test_svcnet_is_a_hardened_static_pie(self):
        BINARY["check"](BINARY["given"](), ARCHITECTURE)

"""Tests the linker script of the arm64 binary, with this machine's GNU ld."""

import subprocess
import tempfile
import unittest
from pathlib import Path

SCRIPT = Path(__file__).resolve().parents[2] / "cmd/svcnet/link/constants.ld"
SOURCE = b"""
const char constant_a __attribute__((section(".rodata.a"))) = 1;
const long constant_c __attribute__((section(".rodata.c"))) = 1;
const long constant_b __attribute__((section(".rodata.b"))) = 1;
int main(void) { return 0; }
"""


class Constants(unittest.TestCase):
    def test_they_are_sorted_by_alignment_and_then_by_name(self):
        with tempfile.TemporaryDirectory() as scratch:
            program = Path(scratch, "program")
            flags = ["-fPIE", "-fno-toplevel-reorder", "-static-pie", "-fuse-ld=bfd", f"-T{SCRIPT}"]
            subprocess.run(["cc", "-xc", "-", "-o", program, *flags], input=SOURCE, check=True)
            symbols = subprocess.check_output(["nm", "--numeric-sort", program], text=True).split()

        order = [name for name in symbols if name.startswith("constant_")]
        self.assertEqual(order, ["constant_b", "constant_c", "constant_a"])

"""A machine that survives several boots and runs commands from its second serial line (through box/console)."""

import os
import select
import subprocess
import time
from pathlib import Path

KERNEL_LOG_LINES = 40


class Failed(Exception):
    """The machine did not behave as expected."""


class Console:
    def __init__(self, command: list[str], log: Path, timeout: int, verbose: bool) -> None:
        self.command, self.log, self.timeout, self.verbose = command, log, timeout, verbose
        self.process: subprocess.Popen[bytes] | None = None
        self.pending = b""

    def power_on(self) -> None:
        """Starts the machine and waits for its system."""
        serial = ["-serial", f"file:{self.log}", "-serial", "stdio"]
        self.pending = b""
        self.process = subprocess.Popen([*self.command, *serial], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._read("up", "to boot")

    def cut_power(self) -> None:
        """Loses everything that the machine has not written to its disk."""
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None

    def reboot(self) -> None:
        self._write("systemctl reboot")
        self._read("up", "to reboot")

    def run(self, command: str) -> None:
        """Runs a command that must succeed."""
        status, output = self.ask(command)
        if status != 0:
            said = "".join(f"\n     {line}" for line in output)
            raise Failed(f"`{command}` ended with status {status}{said}")

    def until(self, command: str, wanted: str) -> None:
        """Repeats a command until its output is as expected."""
        deadline = time.monotonic() + self.timeout
        while True:
            _, output = self.ask(command)
            if output == [wanted]:
                return
            if time.monotonic() > deadline:
                raise Failed(f"`{command}` printed {' / '.join(output)!r} after {self.timeout} s, not {wanted!r}")
            time.sleep(0.5)

    def ask(self, command: str) -> tuple[int, list[str]]:
        """Exit status and output of a command."""
        self._write(command)
        lines = self._read("end ", f"to run `{command}`")
        return int(lines[-1].split()[1]), [line[2:] for line in lines if line.startswith("| ")]

    def kernel_log(self) -> list[str]:
        return self.log.read_text(errors="replace").splitlines()[-KERNEL_LOG_LINES:]

    def _write(self, command: str) -> None:
        if not self.process or not self.process.stdin:
            raise Failed("the machine is off")
        if self.verbose:
            print(f"$ {command}", flush=True)
        try:
            self.process.stdin.write(command.encode() + b"\n")
            self.process.stdin.flush()
        except BrokenPipeError:
            raise Failed("the machine is off") from None

    def _read(self, last: str, task: str) -> list[str]:
        """The lines up to the first that begins with `last`."""
        deadline = time.monotonic() + self.timeout
        if not self.process or not self.process.stdout:
            raise Failed("the machine is off")
        lines: list[str] = []
        while True:
            line, found, rest = self.pending.partition(b"\n")
            if found:
                self.pending = rest
                lines.append(line.decode(errors="replace").rstrip("\r"))
                if self.verbose and lines[-1]:
                    print(lines[-1], flush=True)
                if lines[-1].startswith(last):
                    return lines
                continue
            ready, _, _ = select.select([self.process.stdout], [], [], max(0.0, deadline - time.monotonic()))
            if not ready:
                raise Failed(f"the machine took longer than {self.timeout} s {task}")
            piece = os.read(self.process.stdout.fileno(), 65536)
            if not piece:
                raise Failed(f"the machine ended, with status {self.process.wait()}")
            self.pending += piece

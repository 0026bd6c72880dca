"""Starts the programs under comparison. They end with this process, because `run` gives it a process namespace of its own."""

import fcntl
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

# Seconds for a program to start on a busy machine.
TIMEOUT = 120


class Failure(Exception):
    """The comparison cannot go on. The text tells the user why."""


class Programs:
    def __init__(self, kubernetes: Path, svcnet: Path, logs: Path) -> None:
        self.kubernetes = kubernetes
        self.svcnet = svcnet
        self.logs = logs
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, namespace: str, program: Path, *flags: str) -> None:
        """Starts the program in the network namespace, with its output in `logs/NAME.log`."""
        with (self.logs / f"{name}.log").open("wb") as log:
            words = ("nsenter", f"--net=/run/netns/{namespace}", str(program), *flags)
            self.running[name] = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def stop(self, name: str) -> None:
        process = self.running.pop(name)
        process.kill()
        process.wait()

    def check(self) -> None:
        """Fails if a program has ended: what follows would compare nothing."""
        for name, process in self.running.items():
            if process.poll() is not None:
                raise Failure(f"{name} has ended with code {process.returncode}:\n{self.tail(name)}")

    def tail(self, name: str) -> str:
        lines = (self.logs / f"{name}.log").read_text(errors="replace").splitlines()
        return "\n".join(["  " + line for line in lines[-8:]])

    def until(self, name: str, what: str, probe: Callable[[], object], pause: float = 0.1) -> None:
        """Waits until the probe returns a true value. An error of the network means: not yet."""
        end = time.monotonic() + TIMEOUT
        while time.monotonic() < end:
            self.check()
            try:
                if probe():
                    return
            except OSError:
                pass
            time.sleep(pause)
        raise Failure(f"after {TIMEOUT} s, {what} is still not so:\n{self.tail(name)}")


def listening(namespace: str, port: int) -> bool:
    """Whether a program listens on the TCP port."""
    words = ("nsenter", f"--net=/run/netns/{namespace}", "ss", "-Hltn", f"sport = :{port}")
    return bool(subprocess.run(words, check=True, capture_output=True).stdout)


def claim(folder: Path) -> Path:
    """The first of FOLDER, FOLDER-2, … that no other run uses. It stays locked until this process exits."""
    candidate, number = folder, 1
    while True:
        candidate.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(candidate, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return candidate
        except BlockingIOError:
            os.close(descriptor)
        number += 1
        candidate = folder.with_name(f"{folder.name}-{number}")


def scratch(name: str) -> Path:
    """A new folder below /run, which is in memory and belongs to this run alone."""
    path = Path("/run/differential") / name
    os.makedirs(path)
    return path

"""A virtual machine: boots it, reads its output, and stops it after a timeout."""

import os
import select
import subprocess
import time

from packages import AMD64, Architecture

# On a busy host, the kernel could mistake a late interrupt for a broken timer and panic.
BUSY_HOST = "no_timer_check"


def kernel_arguments(architecture: Architecture = AMD64) -> str:
    # ramfs, because a tmpfs is limited to half of the memory. Self-tests and mitigations are slow in an emulator.
    common = f"panic=-1 loglevel=4 random.trust_cpu=on {BUSY_HOST} rootfstype=ramfs cryptomgr.notests=1 mitigations=off"
    return f"console={architecture.console} {common}"


def command(root, initramfs, memory_mb, accelerator):
    return [
        *root.qemu(),
        *root.architecture.board,
        *("-accel", accelerator, "-cpu", "host" if accelerator == "kvm" else root.flavor.cpu),
        *("-m", str(memory_mb), "-nodefaults", "-display", "none", "-no-reboot"),
        *("-kernel", str(root.kernel), "-initrd", str(initramfs)),
    ]


def shell(machine, architecture, arguments):
    """Runs an interactive machine in this terminal until it is turned off."""
    command_line = f"{kernel_arguments(architecture)} {arguments} vm.shell"
    return subprocess.call([*machine, "-serial", "mon:stdio", "-append", command_line])


RUNNING: set[subprocess.Popen[bytes]] = set()


def end_all():
    """Stops all running machines; their readers get an error."""
    for process in list(RUNNING):
        process.kill()


class Silent(Exception):
    """The machine stopped before it had finished."""


def lines(machine, console, seconds, architecture=AMD64, arguments=""):
    """The lines from the machine's second serial line, until `done`."""
    deadline = time.monotonic() + seconds
    serial = ["-serial", f"file:{console}", "-chardev", "stdio,id=report"]
    serial += ["-device", f"{architecture.report_device},chardev=report"]
    process = subprocess.Popen(
        [*machine, *serial, "-append", f"{kernel_arguments(architecture)} {arguments}"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    RUNNING.add(process)
    try:
        pending = b""
        while True:
            ready, _, _ = select.select([process.stdout], [], [], max(0, deadline - time.monotonic()))
            if not ready:
                raise Silent(f"not done after {seconds} s, and stopped")
            piece = os.read(process.stdout.fileno(), 65536)
            if not piece:
                said = process.stderr.read().decode(errors="replace").strip()
                raise Silent(f"ended before it was done (status {process.wait()}) {said}")
            *whole, pending = (pending + piece).split(b"\n")
            for line in whole:
                text = line.decode(errors="replace").rstrip("\r")
                if text == "done":
                    return
                yield text
    finally:
        process.kill()
        process.wait()
        RUNNING.discard(process)

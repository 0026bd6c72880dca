"""A minimal Debian host, with systemd as process 1 of its own namespaces and control groups.

Its state is in files, so that any process of the sandbox can control it.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import time
import uuid
from pathlib import Path

import cgroups
import downloads
import lan
import loop_disk
import pki
from shared import HERE
from wait import until

NAMES = ("box", "two", "three")
# The last byte of each address. The guide for three servers has names of its own.
NUMBERS = {"box": 11, "two": 12, "three": 13, "s1": 11, "s2": 12, "s3": 13}
# The name of the sandbox's control group.
GROUP_FILE = lan.STATE / "cgroup"
ENVIRONMENT = ("HOME=/root", "USER=root", "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
NAMESPACES = ("--mount", "--uts", "--ipc", "--pid")
COMMAND_TIMEOUT_SECONDS = 900
WAIT_SECONDS = float(os.environ.get("SVCNET_HOSTS_TIMEOUT", "300"))
# systemd powers off when it receives this signal.
POWER_OFF = signal.SIGRTMIN + 4
# Debian's other scripts would change what a host shares with this machine, such as /sys, controllers and swap.
INIT_SCRIPTS = ("halt", "hostname.sh", "rc", "rcS")


class Host:
    is_verbose = False

    def __init__(self, name: str) -> None:
        self.name = name
        self.port = lan.Port(name, NUMBERS[name])
        self.directory = lan.STATE / name
        self.root = self.directory / "root"

    @classmethod
    def create(cls, name: str) -> "Host":
        """A host with a fresh system, which is running and offline."""
        host = cls(name)
        host.root.mkdir(parents=True)
        (host.directory / "disk").symlink_to(loop_disk.attach(downloads.CACHE))
        host.install_system()
        host.power_on()
        return host

    @property
    def address(self) -> str:
        return self.port.address

    # Commands and files

    def command(self, *words: str) -> list[str]:
        """The command that runs another one on this host, as root in root's home directory."""
        scopes = [group / "init.scope" if (group / "init.scope").exists() else group for group in self._groups()]
        enter = ["nsenter", f"--target={self._pid()}", "--net", "--cgroup", *NAMESPACES]
        return joining(scopes, [*enter, "env", "--ignore-environment", "--chdir=/root", *ENVIRONMENT, *words])

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Runs a shell script. The result's `stdout` also contains its standard error."""
        return self._execute(script, subprocess.STDOUT)

    def run(self, script: str) -> str:
        """Runs a shell script that must succeed, and returns its standard output."""
        done = self._execute(script, subprocess.PIPE)
        if done.returncode:
            raise RuntimeError(f"{self.name}: `{script}` exited with {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stdout.strip()

    def until(self, script: str, expected: str = "", seconds: float = WAIT_SECONDS) -> None:
        """Repeats a script until it succeeds and its output contains `expected`."""

        def holds() -> bool:
            output = self.run(script)
            if expected not in output:
                raise RuntimeError(f"it prints: {output}")
            return True

        until(f"{self.name}: `{script}` prints {expected!r}", holds, seconds, interval=1)

    def fails(self, script: str, *expected: str) -> None:
        """Runs a script that must fail, with output that matches each regular expression."""
        done = self.attempt(script)
        assert done.returncode != 0, f"{self.name}: `{script}` succeeded:\n{done.stdout}"
        for pattern in expected:
            assert re.search(pattern, done.stdout), (
                f"{self.name}: `{script}` does not print {pattern!r}:\n{done.stdout}"
            )

    def path(self, place: str) -> Path:
        """Where the sandbox sees a file on the host's disk."""
        return self.root / place.lstrip("/")

    def write(self, place: str, text: str) -> None:
        self.path(place).parent.mkdir(parents=True, exist_ok=True)
        self.path(place).write_text(text)

    def copy(self, source: Path, place: str) -> None:
        self.path(place).parent.mkdir(parents=True, exist_ok=True)
        self.path(place).unlink(missing_ok=True)
        shutil.copy(source, self.path(place))

    def install_package(self, name: str) -> None:
        for file in downloads.package_files(name):
            self.copy(file, f"/root/packages/{file.name}")
        self.run("DEBIAN_FRONTEND=noninteractive dpkg --force-unsafe-io --install packages/*.deb && rm -r packages")

    def _execute(self, script: str, stderr: int) -> subprocess.CompletedProcess[str]:
        began = time.monotonic()
        if self.is_verbose:
            print(f"{self.name}# {script}", file=sys.stderr)
        done = subprocess.run(
            self.command("bash", "-e", "-o", "pipefail", "-c", script),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
            errors="replace",
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )
        if self.is_verbose:
            output = done.stdout[-4000:] + (done.stderr or "")
            print(f"{output}[status {done.returncode}, {time.monotonic() - began:.1f} s]", file=sys.stderr)
        return done

    # Power

    @property
    def is_on(self) -> bool:
        return (self.directory / "pid").exists()

    def power_on(self) -> None:
        self.disk().mount()
        self.port.connect()
        cgroups.create_below(GROUP_FILE.read_text(), self.name)

        # Only process 1 joins the groups: with cgroup v2, a group that has children may have no process.
        init = joining(self._groups(), ["unshare", "--cgroup", str(HERE / "host-init"), str(self.directory)])
        boot = [*self.port.enter, "unshare", *NAMESPACES, "--fork", *init]
        log = self.directory / "init.log"
        with log.open("w") as file:
            subprocess.Popen(boot, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
        until(f"{self.name} has booted", self._has_booted, 120, log.read_text)

    def shut_down(self) -> None:
        if self.runs_openrc:
            self.attempt("telinit 0")
        else:
            os.kill(self._pid(), POWER_OFF)
        self._release()

    def cut_power(self) -> None:
        """Kills all processes, and loses what they have not synced to the disk."""
        self.disk().lose_unsynced_writes()
        os.kill(self._pid(), signal.SIGKILL)
        self._release()

    def reboot(self) -> None:
        self.shut_down()
        self.power_on()

    def wipe(self) -> None:
        """Replaces the system with a fresh one. The name and address stay."""
        if self.is_on:
            self.cut_power()
        self.install_system()
        self.power_on()

    @property
    def runs_openrc(self) -> bool:
        return Path(f"/proc/{self._pid()}/root/run/openrc/softlevel").exists()

    def switch_to_openrc(self) -> None:
        """Replaces systemd with sysvinit and OpenRC, until the next wipe."""
        self.run("dpkg --remove systemd-sysv")
        self.install_package(downloads.OPENRC_PACKAGES)
        for script in (*self.root.glob("etc/init.d/*"), *self.root.glob("etc/runlevels/*/*")):
            if script.name not in INIT_SCRIPTS:
                script.unlink()
        self.run("sed -i /getty/d /etc/inittab")
        self.reboot()
        self.run("dpkg --remove systemd")
        # The first shutdown creates files of its own.
        self.reboot()

    def disk(self) -> loop_disk.Disk:
        return loop_disk.Disk((self.directory / "disk").resolve(), self.root)

    def replace_disk(self, device: Path) -> None:
        """The host must be off."""
        loop_disk.detach(self.disk().device)
        (self.directory / "disk").unlink()
        (self.directory / "disk").symlink_to(device)

    def install_system(self) -> None:
        """The host must be off."""
        (self.directory / "fstab").unlink(missing_ok=True)
        disk = self.disk()
        disk.format(downloads.debian())
        disk.mount()
        self.write("/etc/hostname", f"{self.name}\n")
        self.write("/etc/hosts", f"127.0.0.1 localhost\n127.0.1.1 {self.name}\n::1 localhost\n")
        self.write("/etc/resolv.conf", f"nameserver {lan.ROUTER}\n")
        self.write("/etc/machine-id", f"{uuid.uuid4().hex}\n")
        self.copy(pki.PUBLIC.certificate, "/etc/ssl/certs/ca-certificates.crt")
        disk.unmount()

    def _has_booted(self) -> bool:
        if self.runs_openrc:
            state_dir = Path(f"/proc/{self._pid()}/root/run/openrc")
            return (state_dir / "softlevel").read_text() == "default" and not (state_dir / "rc.starting").exists()
        if not Path(f"/proc/{self._pid()}/root/run/systemd/private").exists():
            return False
        state = subprocess.run(
            self.command("systemctl", "is-system-running"), capture_output=True, text=True, check=False
        )
        return state.stdout.strip() in ("running", "degraded")

    def _release(self) -> None:
        """Waits until the last process has exited, and frees what a real machine forgets without power."""
        init = Path(f"/proc/{self._pid()}")
        until(f"{self.name} is off", lambda: not init.exists(), 300)
        (self.directory / "pid").unlink()

        until(f"the control groups of {self.name} are removed", self._remove_groups)
        self.port.disconnect()
        self.disk().unmount()

    def _remove_groups(self) -> bool:
        for group in self._groups():
            for folder, _, _ in os.walk(group, topdown=False):
                os.rmdir(folder)
        return True

    def _groups(self) -> list[Path]:
        """The host's control group in each hierarchy."""
        own = f"{GROUP_FILE.read_text()}/{self.name}"
        hierarchies = [cgroups.ROOT, *(path for path in cgroups.ROOT.iterdir() if not path.is_symlink())]
        return [hierarchy / own for hierarchy in hierarchies if os.path.isdir(hierarchy / own)]

    def _pid(self) -> int:
        return int((self.directory / "pid").read_text())


def set_cpu_weight(processes: int) -> None:
    """Lets the sandbox compete like this many processes. By default, all its hosts together count as one."""
    group = GROUP_FILE.read_text()
    for file, default in ((f"cpu/{group}/cpu.shares", 1024), (f"{group}/cpu.weight", 100)):
        if (cgroups.ROOT / file).exists():
            (cgroups.ROOT / file).write_text(str(default * processes))


def joining(groups: list[Path], words: list[str]) -> list[str]:
    """The command that runs another one in these control groups."""
    script = "".join(f"echo $$ >{group}/cgroup.procs\n" for group in groups)
    return ["sh", "-ec", f'{script}exec "$@"', "sh", *words]

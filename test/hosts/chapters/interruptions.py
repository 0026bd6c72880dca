"""The installer is killed, or the power fails, at several points. The same command then finishes the work."""

import os
import signal
import subprocess
from collections.abc import Callable

import actions
import downloads
import internet
import recording
import versions
from host import WAIT_SECONDS, Host
from wait import until
from world import DOWNLOADS, World

UNITS = "/etc/systemd/system"
UNINSTALL = f"cd {DOWNLOADS} && ./install.sh uninstall"
# Files that appear during an installation.
MILESTONES = (
    actions.INSTALLED,
    actions.RUNTIME,
    f"{UNITS}/svcnet-server.service",
    "/var/lib/kubelet",
)


def tell(world: World) -> None:
    box = world.fresh_host("box", is_online=True)
    before = recording.of(box)
    world.download(box)
    box.run(f"sync --file-system {DOWNLOADS}")

    for ending in (".sha256", ".tar.gz"):
        with world.step(f"uninstall after a kill during the download of a {ending} file"):
            internet.LOG.write_text("")
            kill(box, actions.INSTALL, is_requested(ending))
            box.run(UNINSTALL)
            recording.assert_unchanged(box, before)

    for place in MILESTONES:
        with world.step(f"install after a kill at {place}"):
            kill(box, actions.INSTALL, exists(box, place))
            actions.install(box)
            box.run(UNINSTALL)
            recording.assert_unchanged(box, before)

    with world.step("install after a power cut"):
        kill(box, actions.INSTALL, exists(box, f"{UNITS}/svcnet-server.service"))
        box.cut_power()
        box.power_on()
        actions.install(box)
        actions.run_web(box, replicas=5)

    with world.step("upgrade after a kill"):
        upgrade(world, box)

    with world.step("uninstall after kills"):
        kill(box, UNINSTALL, lambda: len(list(box.path("/var/lib/kubelet/pods").glob("*"))) < 5)
        kill(box, UNINSTALL, lambda: not exists(box, f"{UNITS}/svcnet-kubelet.service")(), may_finish=True)
        box.run(UNINSTALL)
        recording.assert_unchanged(box, before)


def upgrade(world: World, box: Host) -> None:
    binary = versions.variant(box, world.svcnet, "next")
    kubelet = versions.variant(box, downloads.node_programs()["kubelet"], "next")
    script = f"svcnet upgrade --binary {binary} --bundle {versions.bundle(box, 'next', kubelet)}"

    # The files are then in place, and the old programs still run.
    size = box.path(binary).stat().st_size
    kill(box, script, lambda: box.path(actions.INSTALLED).stat().st_size == size)
    actions.check_web(box)

    box.run(script)
    actions.assert_running(box, "svcnet-server", binary)
    actions.assert_running(box, "svcnet-kubelet", kubelet)
    actions.check_web(box)


def is_requested(ending: str) -> Callable[[], bool]:
    return lambda: f"{ending}\n" in internet.LOG.read_text()


def exists(host: Host, place: str) -> Callable[[], bool]:
    return lambda: os.path.lexists(host.path(place))


def kill(host: Host, script: str, is_time: Callable[[], bool], may_finish: bool = False) -> None:
    """Starts a script, and kills it with its children as soon as a condition holds."""
    assert not is_time(), f"the condition holds before `{script}` starts"
    with subprocess.Popen(
        host.command("bash", "-c", script),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        until("the moment for the kill", lambda: is_time() or process.poll() is not None, WAIT_SECONDS, interval=0.005)
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
        output, _ = process.communicate()

    allowed = (-signal.SIGKILL, 0) if may_finish else (-signal.SIGKILL,)
    assert process.returncode in allowed, f"`{script}` exited with {process.returncode} before the kill:\n{output}"

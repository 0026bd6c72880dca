"""Bad input gives an error with its cause, and leaves the host as it was. So does a dry run, without the error."""

import os

import actions
import downloads
import internet
import recording
from host import Host
from world import DOWNLOADS, World

REGISTRIES = "/etc/svcnet/registries.yaml"
MALFORMED_REGISTRIES = "mirrors:\n  docker.io:\n    endpoint: [unclosed\n"
FILLER = f"{DOWNLOADS}/filler"


def tell(world: World) -> None:
    box = world.fresh_host("box", is_online=True)
    world.download(box)
    before = recording.of(box)

    def refused(script: str, *expected: str) -> None:
        box.fails(script, *expected)
        recording.assert_unchanged(box, before)

    with world.step("a dry run"):
        plan = box.run(f"{actions.INSTALL} --dry-run")
        assert "svcnet-server" in plan and "kubelet" in plan, plan
        recording.assert_unchanged(box, before)

    with world.step("a wrong checksum"), internet.failing(internet.Fault.CORRUPT):
        refused(actions.INSTALL, "kubelet", "checksum")

    with world.step("a truncated download"), internet.failing(internet.Fault.TRUNCATED):
        box.fails(actions.INSTALL, "kubelet", "was cut off", "continues with the files in /opt/svcnet/")
        box.run(f"{DOWNLOADS}/svcnet uninstall")
        recording.assert_unchanged(box, before)

    with world.step("no glibc"):
        install = f"{DOWNLOADS}/svcnet install server --with-kubelet"
        refused(f"unshare --mount sh -c 'mount --no-mtab -t tmpfs tmpfs /lib64 && {install}'", "needs glibc")

    with world.step("no internet"):
        box.port.set_online(False)
        refused(actions.INSTALL, "dl.k8s.io", "bundle")
        box.port.set_online(True)

    runtime_bytes = sum(path.stat().st_size for path in downloads.node_programs().values())
    for what, free_bytes in (("runtime", runtime_bytes // 2), ("binary", runtime_bytes + (20 << 20))):
        with world.step(f"a disk too full for the {what}"):
            fill_disk(box, free_bytes)
            refused(actions.INSTALL, "(?i)space|disk is full")
            box.path(FILLER).unlink()

    with world.step("a file that is no backup"):
        refused(f"{actions.INSTALL} --restore {DOWNLOADS}/install.sh", "install.sh", "backup")

    with world.step("a malformed registries file"):
        box.write(REGISTRIES, MALFORMED_REGISTRIES)
        before = recording.of(box)
        refused(actions.INSTALL, REGISTRIES, "line")
        box.path(REGISTRIES).unlink()

    with world.step("a bad token"):
        actions.install(box)
        bad_tokens(world, box)

    with world.step("a malformed registries file on a running host"):
        services = "systemctl show --property MainPID svcnet-server svcnet-kubelet svcnet-containerd"
        running = box.run(services)
        box.write(REGISTRIES, MALFORMED_REGISTRIES)
        box.fails(actions.INSTALL, REGISTRIES)
        assert box.run(services) == running
        actions.run_web(box)


def fill_disk(host: Host, free_bytes: int) -> None:
    disk = os.statvfs(host.root)
    host.run(f"fallocate --length {disk.f_bavail * disk.f_frsize - free_bytes} {FILLER}")


def bad_tokens(world: World, server: Host) -> None:
    two = world.fresh_host("two")
    before = recording.of(two)

    said = server.run("svcnet token create --role join 2>&1")
    (token,) = (line for line in said.splitlines() if line and " " not in line)
    wrong = token[:-4] + ("aaaa" if token[-4:] != "aaaa" else "bbbb")
    line = actions.line_in(said)
    assert token in line, said

    two.fails(line.replace(token, wrong), "token")
    recording.assert_unchanged(two, before)

    world.download(two)
    variables = f"SVCNET_SERVER=https://{server.address}:6443 SVCNET_TOKEN={wrong}"
    two.fails(f"cd {DOWNLOADS} && {variables} ./install.sh agent --with-kubelet", "token")
    recording.assert_unchanged(two, before)

"""A host without internet installs from a bundle, which another host has made from a mirror."""

import actions
import internet
import lan
import recording
from world import DOWNLOADS, World

import images

BUNDLE = f"{DOWNLOADS}/svcnet-runtime-amd64.tar.gz"


def tell(world: World) -> None:
    box = world.fresh_host("box", is_online=True)
    two = world.fresh_host("two")
    before = recording.of(two)
    for host in (box, two):
        world.download(host)

    with world.step("make a bundle from a mirror"):
        internet.LOG.write_text("")
        box.run(f"{DOWNLOADS}/svcnet bundle {BUNDLE} --runtime-mirror {internet.MIRROR}")
        requests = internet.LOG.read_text().splitlines()
        assert requests and all(f" {internet.MIRROR_NAME}/" in line for line in requests), requests

    with world.step("refuse a truncated bundle"):
        content = box.path(BUNDLE).read_bytes()
        two.path(BUNDLE).write_bytes(content[: len(content) // 2])
        two.fails(actions.INSTALL, "svcnet-runtime-amd64.tar.gz")
        recording.assert_unchanged(two, before)

    with world.step("install from the bundle"):
        two.copy(box.path(BUNDLE), BUNDLE)
        archive = lan.STATE / "offline.tar"
        images.write(archive, {"docker.io/library/nginx:offline": images.WEB})
        two.copy(archive, "/var/lib/svcnet/images/nginx.tar")
        actions.install(two)
        actions.run_web(two, image="nginx:offline")
        two.run(f"test ! -e {actions.RUNTIME}/etcd")

    with world.step("change a setting without the bundle"):
        two.path(BUNDLE).unlink()
        actions.install(two, f"cd {DOWNLOADS} && ./install.sh server --service-node-port-range 30000-40000")

    with world.step("stop, and start again"):
        two.run("svcnet stop")
        assert "/var/lib/kubelet" not in two.run("cat /proc/1/mounts")
        actions.install(two, "svcnet install server")
        actions.check_web(two)

    with world.step("uninstall"):
        two.run("svcnet uninstall")
        actions.remove_user_files(two, "/var/lib/svcnet/images/nginx.tar")
        recording.assert_unchanged(two, before)

"""The README's installation, by the script that CI runs directly on its runners."""

import recording
from shared import REPOSITORY
from world import DOWNLOADS, World

SCRIPT = f"{DOWNLOADS}/test/install"


def tell(world: World) -> None:
    box = world.fresh_host("box", is_online=True)
    before = recording.of(box)
    world.download(box)
    box.copy(REPOSITORY / "test/install", SCRIPT)

    with world.step("refuse a host that may be in use"):
        box.fails(SCRIPT, "--on-this-host")
        box.fails(f"mkdir /var/lib/svcnet && {SCRIPT} --on-this-host", "an existing installation")
        box.run("rmdir /var/lib/svcnet")

    with world.step("install, serve a pod, and uninstall"):
        box.run(f"{SCRIPT} --on-this-host")
        recording.assert_unchanged(box, before)

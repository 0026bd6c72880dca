"""The part of the story that the gate runs: one host, from the installation to the removal."""

import actions
import notes
import recording
from world import World


def tell(world: World) -> None:
    box = world.fresh_host("box", is_online=True)
    before = recording.of(box)
    world.download(box)

    with world.step("install"):
        notes.configure_registry(box)
        actions.install(box, f"{actions.INSTALL} --node-load-balancer")

    with world.step("serve an application"):
        application = notes.Notes(box)
        application.add("installed")

    with world.step("cut the power"):
        actions.sync_pulled_images(box)
        # The files of the new pod are not on the disk yet.
        application.restart()
        application.add("acknowledged")
        box.cut_power()
        box.power_on()
        application.check()

    with world.step("uninstall"):
        box.run("svcnet uninstall")
        actions.remove_user_files(box, *notes.REGISTRY_FILES)
        recording.assert_unchanged(box, before)

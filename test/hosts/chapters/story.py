"""The life of a cluster on two bare hosts. The application's data survives to the last step."""

import actions
import downloads
import greeter
import internet
import notes
import private_registry
import recording
import traffic
import versions
from host import Host
from world import DOWNLOADS, World

PODS_AT_REMOVAL = 30
BACKUP = f"{DOWNLOADS}/cluster.backup"


def tell(world: World) -> None:
    story = Story(world)
    for name, step in (
        ("install", story.install),
        ("serve an application", story.serve),
        ("join a host without internet", story.join),
        ("install an operator", story.install_operator),
        ("reboot", story.reboot),
        ("cut the power", story.cut_power),
        ("roll back a binary that does not start", story.upgrade_to_broken_binary),
        ("roll back a runtime that starts no pod", story.upgrade_to_broken_runtime),
        ("upgrade both hosts", story.upgrade),
        ("back up, wipe and restore", story.restore),
        (f"uninstall with {PODS_AT_REMOVAL} pods", story.uninstall),
    ):
        with world.step(name):
            step()


class Story:
    application: notes.Notes

    def __init__(self, world: World) -> None:
        self.world = world
        self.box = world.fresh_host("box", is_online=True)
        self.two = world.fresh_host("two")
        self.before = {host: recording.of(host) for host in (self.box, self.two)}

    def install(self) -> None:
        self.world.download(self.box)
        actions.install(self.box)
        self.box.run("kubectl wait --for=condition=Ready node/box --timeout=0")

    def serve(self) -> None:
        notes.configure_registry(self.box)
        actions.install(self.box, f"cd {DOWNLOADS} && ./install.sh server --node-load-balancer")
        self.application = notes.Notes(self.box)
        self.application.add("installed")
        self.box.fails(
            "setpriv --reuid 1000 --regid 1000 --clear-groups ls /var/lib/svcnet-volumes", "Permission denied"
        )

    def join(self) -> None:
        self.two.fails(f"curl -sS --max-time 5 {internet.MIRROR}", "Couldn't connect")
        notes.configure_registry(self.two)
        actions.install(self.two, actions.line_to_paste(self.box))

        assert actions.checksums(self.two) == actions.checksums(self.box)
        self.application.check(through=self.two)

    def install_operator(self) -> None:
        greeter.install(self.box, self.two)
        self.check_cluster("operator")

    def reboot(self) -> None:
        for host in (self.box, self.two):
            host.shut_down()
        # The agent comes back before its server.
        for host in (self.two, self.box):
            host.power_on()
        self.check_cluster("rebooted")

    def cut_power(self) -> None:
        # The files of the new pod are not on the disk yet.
        self.application.restart()
        self.application.add("acknowledged")
        self.box.run("kubectl create configmap acknowledged")
        for host in (self.box, self.two):
            host.cut_power()
        for host in (self.box, self.two):
            host.power_on()
        self.check_cluster("power-cut")
        self.box.run("kubectl get configmap acknowledged")

    def upgrade_to_broken_binary(self) -> None:
        command = self.box.run("systemctl cat svcnet-kubelet | sed -n 's/^ExecStart=//p'")
        drop_ins = {
            "/run/systemd/system/svcnet-server.service.d": versions.FAILING_START,
            "/run/systemd/system/svcnet-kubelet.service.d": versions.LATE_KUBELET.format(command=command),
        }
        for folder, content in drop_ins.items():
            self.box.write(f"{DOWNLOADS}/failing.conf", content)
            self.box.run(f"install -D {DOWNLOADS}/failing.conf {folder}/failing.conf && systemctl daemon-reload")
        binary = versions.variant(self.box, self.world.svcnet, versions.BROKEN_MARK)
        kubelet = versions.variant(self.box, downloads.node_programs()["kubelet"], "unused")

        self.fail_to_upgrade(binary, versions.bundle(self.box, "unused", kubelet))
        self.box.run(f"rm -r {' '.join(drop_ins)} && systemctl daemon-reload")

    def upgrade_to_broken_runtime(self) -> None:
        binary = versions.variant(self.box, self.world.svcnet, "good")
        self.fail_to_upgrade(binary, versions.bundle(self.box, "broken", versions.broken_runc(self.box)))

    def fail_to_upgrade(self, binary: str, bundle: str) -> None:
        before = actions.checksums(self.box)
        container = self.application.container()
        with traffic.uninterrupted("the application", self.application.read):
            upgrade = f"SVCNET_READY_TIMEOUT=45s svcnet upgrade --binary {binary} --bundle {bundle}"
            self.box.fails(upgrade, "previous version")

        assert actions.checksums(self.box) == before
        self.assert_running_installed(self.box, "svcnet-server")
        assert self.application.container() == container, "the rollback restarted the application"
        self.box.run(f"rm {binary} {bundle} && svcnet wait --with-pod")

    def upgrade(self) -> None:
        binary = versions.variant(self.box, self.world.svcnet, "next")
        names = ("kubelet", "containerd", "runc")
        programs = [versions.variant(self.box, downloads.node_programs()[name], "next") for name in names]
        upgrade = f"svcnet upgrade --binary {binary} --bundle {versions.bundle(self.box, 'next', *programs)}"
        before = actions.checksums(self.box)
        container = self.application.container()

        self.box.run(f"{upgrade} --dry-run")
        assert actions.checksums(self.box) == before
        with traffic.uninterrupted("the application", self.application.read):
            self.box.run(upgrade)
            assert actions.checksums(self.two) == before, "the agent upgraded by itself"
            self.two.run("svcnet upgrade")

        self.box.run(f"cmp {binary} {actions.INSTALLED}")
        for name, program in zip(names, programs, strict=True):
            self.box.run(f"cmp {program} {actions.RUNTIME}/{name}")
        assert actions.checksums(self.two) == actions.checksums(self.box)
        self.assert_running_installed(self.box, "svcnet-server")
        self.assert_running_installed(self.two, "svcnet-agent")
        assert self.application.container() == container, "the upgrade restarted the application"
        self.check_cluster("upgraded")

    def restore(self) -> None:
        self.box.run(f"svcnet backup {BACKUP} --volumes")
        self.two.copy(self.box.path(BACKUP), BACKUP)

        self.box.wipe()
        self.before[self.box] = recording.of(self.box)
        self.world.download(self.box)
        self.box.copy(self.two.path(BACKUP), BACKUP)
        actions.install(self.box, f"{actions.INSTALL} --restore {BACKUP}")

        # The other host is still a member, without any command there.
        self.check_cluster("restored")

    def uninstall(self) -> None:
        actions.run_web(self.box, "everywhere", 4, private_registry.WEB_IMAGE)
        self.box.run("kubectl cordon two")
        actions.run_web(self.box, "many", PODS_AT_REMOVAL, private_registry.WEB_IMAGE)
        self.application.check()

        manifests = [f"/var/lib/svcnet/manifests/{name}" for name in greeter.MANIFESTS]
        for host, files in ((self.two, ["/var/lib/svcnet/images/greeter.tar"]), (self.box, manifests)):
            host.run("svcnet uninstall --dry-run")
            self.application.check(through=host)
            host.run("svcnet uninstall")
            actions.remove_user_files(host, *notes.REGISTRY_FILES, *files)
            recording.assert_unchanged(host, self.before[host])

            self.world.download(host)
            host.run(f"cd {DOWNLOADS} && ./install.sh uninstall")
            recording.assert_unchanged(host, self.before[host])

    def check_cluster(self, event: str) -> None:
        """The application has its data and answers through both hosts, and the operator works."""
        self.application.add(event)
        self.application.check(through=self.two)
        greeter.check(self.box, event)

    @staticmethod
    def assert_running_installed(host: Host, unit: str) -> None:
        actions.assert_running(host, unit, actions.INSTALLED)
        actions.assert_running(host, "svcnet-kubelet", f"{actions.RUNTIME}/kubelet")
        actions.assert_running(host, "svcnet-containerd", f"{actions.RUNTIME}/containerd")

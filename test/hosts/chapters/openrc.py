"""The life of a server on Debian with OpenRC and sysvinit instead of systemd."""

import actions
import recording
import termination
import versions
from host import Host
from world import World

from chapters import shutdown

SERVICES = ("svcnet-containerd", "svcnet-etcd", "svcnet-server", "svcnet-kubelet")


def tell(world: World) -> None:
    box = world.fresh_host("box", is_online=True)
    with world.step("install, and serve a pod"):
        box.switch_to_openrc()
        before = recording.of(box)
        world.download(box)
        actions.install(box, f"{actions.INSTALL} --cluster-init")
        box.run("svcnet etcd members | true")
        actions.run_web(box)
        termination.create(box)

    with world.step("restart after crashes"):
        for service in SERVICES:
            crashed = box.run(f"echo {pid(service)}")
            box.run(f"kill -KILL {crashed}")
            box.until(f"test {pid(service)} != {crashed}")
        termination.assert_undisturbed(box)

    with world.step("upgrade"):
        box.until("svcnet wait --with-kubelet")
        binary = versions.variant(box, world.svcnet, "next")
        actions.install(box, f"svcnet upgrade --binary {binary}")
        box.run(f"cmp /proc/{pid('svcnet-server')}/exe {binary}")
        termination.assert_undisturbed(box)

    with world.step("reboot"):
        shutdown.reboot(box)
        actions.check_web(box)

    with world.step("stop and start"):
        shutdown.stop_and_start(box)
        actions.check_web(box)

    with world.step("apply new settings of the kubelet"):
        box.write("/etc/svcnet/kubelet.yaml", "maxPods: 77\n")
        box.until("kubectl get node box --output 'jsonpath={.status.capacity.pods}'", "77")

    with world.step("report a stopped and a crashing service"):
        report_services(box)

    with world.step("uninstall"):
        box.run("svcnet uninstall")
        termination.assert_terminated(box)
        actions.remove_user_files(box, "/etc/svcnet/kubelet.yaml")
        box.run(f"rm -r {termination.FOLDER}")
        recording.assert_unchanged(box, before)


def pid(service: str) -> str:
    return f"$(cat /run/openrc/options/{service}/child_pid)"


def report_services(box: Host) -> None:
    box.run("rc-service svcnet-kubelet stop")
    box.until("! svcnet status", "KubeletDown")
    box.run("svcnet start")

    settings = box.path(shutdown.CONFIG).read_text()
    box.write(shutdown.CONFIG, f"{settings}audit-log-path: /etc/hostname/audit\n")
    box.run("rc-service svcnet-server restart")
    box.until("! svcnet status", "/etc/hostname")
    box.write(shutdown.CONFIG, settings)
    box.until("svcnet wait --with-kubelet && svcnet status")

"""A shutdown and `svcnet stop` terminate pods gracefully, and the pods return. Restarts leave them running."""

import actions
import draining
import termination
from host import Host
from world import World

from chapters import upgrade

CONFIG = "/etc/svcnet/config.yaml"
KUBECONFIG = "/etc/svcnet/kubeconfig.yaml"
AS_USER = "setpriv --reuid=1000 --regid=users --clear-groups env --chdir=/tmp HOME=/tmp"


def tell(world: World) -> None:
    box = world.fresh_host("box", is_online=True)
    with world.step("install with a strict umask"):
        world.download(box)
        box.fails("downloads/svcnet start", "svcnet install server")
        actions.install(box, "umask 077; downloads/svcnet install server --with-kubelet")
        assert box.run("find /usr/local /opt /etc/svcnet -type d ! -perm -755") == ""
        termination.create(box)

    with world.step("give a group access, which restarts all services"):
        share_kubeconfig(box)
        termination.assert_undisturbed(box)

    with world.step("reboot"):
        box.run("kubectl run once --image=busybox --restart=Never")
        box.until("kubectl wait --for=condition=Ready pod once")
        reboot(box)
        box.until("kubectl get pod once --output 'jsonpath={.status.phase}'", "Failed")
        draining.await_output(box, "pods", f"{{.items[*]{draining.DISRUPTION}}}", "TerminationByKubelet")

    with world.step("reboot with invalid settings and without the API, and correct them"):
        settings = box.path(CONFIG).read_text()
        box.write(CONFIG, f"{settings}cluster-cidr: [\n")
        box.run("systemctl restart svcnet-server")
        box.reboot()
        termination.assert_terminated(box, had_api=False)
        box.write(CONFIG, settings)
        termination.await_running(box)

    with world.step("stop and start"):
        stop_and_start(box)

    two = world.fresh_host("two", is_online=True)
    with world.step("Services and Jobs while an agent stops"):
        actions.install(two, actions.line_to_paste(box))
        draining.create(box, two)
        draining.assert_drains(box, two, lambda: two.run("svcnet stop"), draining.BEYOND_LEASE_SECONDS)
        two.run("svcnet start")
        draining.assert_returned(box, two)

    with world.step("Services and Jobs while an agent shuts down"):
        draining.assert_drains(box, two, two.shut_down)
        two.power_on()
        draining.assert_returned(box, two)
        two.cut_power()

    box = world.fresh_host("box", is_online=True)
    with world.step("with the host's containerd, reboot while the kubelet is stopped"):
        upgrade.set_up_runtime(box)
        world.download(box)
        actions.install(box)
        termination.create(box)
        # Otherwise, the failure of the only node suspends evictions.
        box.run("kubectl label node box node.kubernetes.io/exclude-disruption=")
        box.run("systemctl stop svcnet-kubelet")
        # The next kubelet fails the pods that do not tolerate this taint.
        box.until("kubectl get node box --output 'jsonpath={.spec.taints}'", "NoExecute")
        reboot(box)

    with world.step("stop and start with the host's containerd"):
        stop_and_start(box)


def share_kubeconfig(box: Host) -> None:
    box.fails(f"{AS_USER} svcnet token list", "sudo")
    box.fails("svcnet install server --write-kubeconfig-mode 666", "all users write")
    box.fails("svcnet install server --write-kubeconfig-group nobodies", 'no group "nobodies"')
    actions.install(box, "svcnet install server --write-kubeconfig-group users")
    assert box.run(f"stat -c '%a %G' {KUBECONFIG}") == "640 users"
    box.run(f"{AS_USER} KUBECONFIG={KUBECONFIG} kubectl get nodes")
    box.until(f"{AS_USER} svcnet status")


def reboot(box: Host) -> None:
    box.reboot()
    termination.assert_terminated(box)
    termination.await_running(box)


def stop_and_start(box: Host) -> None:
    said = box.run("svcnet stop 2>&1")
    assert said.count("warning") == 1 and "default/hung exceeded the grace period" in said, said
    assert "control group" not in said and "nftables" not in said, said
    termination.assert_terminated(box)
    box.run("svcnet start")
    box.run("curl -fsS http://127.0.0.1:10248/healthz")
    termination.await_running(box)
    assert "start svcnet" not in box.run("svcnet start")
